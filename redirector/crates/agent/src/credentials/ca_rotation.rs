//! Replaces the cluster's CA on this member, following the steps of the committed [`CaRotation`]: trust the new CA,
//! sign with it, renew the certificate, distrust the old CA. Steps are idempotent, so a restart repeats the current
//! one.

use anyhow::{Context as _, Result, bail};
use redirector_config::{ClusterConfig, IdentityFiles, named_file};
use redirector_policy::access::KeyHash;
use redirector_policy::event::Event;
use redirector_policy::state::{CaRotation, CaStep, ClusterState, LogIndex};
use redirector_transport::pki::CaKeys;
use tokio::task::spawn_blocking;

use super::{Credentials, REPLY_TIMEOUT, replace_checked};
use crate::request::peer::{CaKeyRequest, Caller, call};

/// Starts a task that sends the key of the new CA to another node.
pub(crate) fn serve_ca_key(cluster: &ClusterConfig, state: &ClusterState, request: CaKeyRequest, caller: Caller) {
    // Check the committed state, not the transport: that may still list a node that was removed before this rotation.
    let is_new_ca = state.ca_rotation.as_ref().is_some_and(|rotation| rotation.ca.key == request.0);
    let is_node = state.is_node(caller.id) && state.config.content.objects.lists_member(caller.id);
    let keys = cluster.ca_key.as_deref().map(CaKeys::at).filter(|_| is_new_ca && is_node);
    spawn_blocking(move || caller.responder(&request).send(&keys.and_then(|keys| keys.find(request.0))));
}

impl Credentials {
    /// Performs the current step, or reports it to the leader. `done_step` is the log index of the last step performed.
    ///
    /// The report comes one call later, so that the supervisors of this host have read the files.
    pub(super) async fn follow_ca_rotation(&self, done_step: &mut LogIndex) -> Result<()> {
        // A member that replays its log must not repeat the steps of an earlier rotation.
        if !self.is_caught_up() {
            return Ok(());
        }
        let Some(rotation) = self.consensus.state().borrow().ca_rotation.clone() else { return Ok(()) };
        if rotation.since == *done_step {
            let next_key = self.on_disk(|this| Ok(this.next_key().hash())).await?;
            self.consensus.report_ca_step(*done_step, next_key);
            return Ok(());
        }
        self.apply_ca_step(&rotation).await?;
        *done_step = rotation.since;
        Ok(())
    }

    /// Performs the current step, and the earlier ones too, since a new member has missed them.
    async fn apply_ca_step(&self, rotation: &CaRotation) -> Result<()> {
        let key = rotation.ca.key;
        let certificate = rotation.ca.certificate.clone();
        self.on_disk(move |this| this.add_trusted_ca(&certificate)).await?;

        if !self.is_witness {
            self.fetch_ca_key(key).await?;
            if rotation.step >= CaStep::SignWithNew {
                self.on_disk(move |this| Ok(this.ca_keys()?.sign_with(key)?)).await?;
            }
        }
        if rotation.step == CaStep::Renew {
            self.replace_key().await?;
        }
        if rotation.step == CaStep::DistrustOld {
            let certificate = rotation.ca.certificate.clone();
            if let Err(error) = self.on_disk(move |this| this.trust(&certificate)).await {
                // This member's certificate may still be from the old CA. Replace it, so that the retry succeeds.
                return self.replace_key().await.and(Err(error));
            }
            tracing::info!("CA replaced");
            self.event_log.record(Event::CaReplaced);
        }
        Ok(())
    }

    fn ca_keys(&self) -> Result<CaKeys> {
        Ok(CaKeys::at(self.cluster.ca_key.as_deref().context("this node has no `ca_key` in [cluster]")?))
    }

    async fn fetch_ca_key(&self, ca: KeyHash) -> Result<()> {
        if self.on_disk(move |this| Ok(this.ca_keys()?.find(ca).is_some())).await? {
            return Ok(());
        }
        for node in self.transport.connected_nodes() {
            if let Ok(Some(key)) = call(&self.transport, node, CaKeyRequest(ca), REPLY_TIMEOUT).await {
                return self.on_disk(move |this| Ok(this.ca_keys()?.store_next(ca, &key)?)).await;
            }
        }
        bail!("no connected node has its key. If that node is lost, remove it, and run `redirector pki rotate` again")
    }

    /// Adds a CA to the trusted ones, and generates this member's next private key.
    fn add_trusted_ca(&self, certificate: &str) -> Result<()> {
        let path = &self.files.ca;
        let trusted = named_file::read_text(path).with_context(|| format!("cannot read {}", path.display()))?;
        if trusted.contains(certificate) {
            return Ok(());
        }
        // Only once for each CA: a restart must not replace a key whose hash is committed.
        self.next_key().adopt(&self.files.certificate)?;
        self.next_key().create()?;
        self.trust(&format!("{certificate}{trusted}"))
    }

    /// Trusts exactly these CAs. It fails if none of them has issued this member's own certificate.
    fn trust(&self, certificates: &str) -> Result<()> {
        replace_checked(&self.files.ca, certificates, |copy| {
            self.load_identity(IdentityFiles { ca: copy.to_owned(), ..self.files.clone() })
        })
    }
}
