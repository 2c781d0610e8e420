//! Renews the certificate of a node or witness after half of its lifetime.
//!
//! A node with the CA's key signs its own certificate. A witness asks a node, which signs only the name and key proved
//! by TLS, or the witness's committed next key. Only a CA rotation replaces the private key.
//!
//! A node signs only while most members confirm its clock.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use redirector_config::{ClusterConfig, IdentityFiles};
use redirector_policy::event::Event;
use redirector_transport::pki;
use redirector_transport::pki::{Authority, NodeName};
use redirector_transport::quic::Transport;
use redirector_types::node::{NodeId, name};
use tokio::task::spawn_blocking;

use super::{Credentials, REPLY_TIMEOUT, replace_checked};
use crate::request::clocks::Clocks;
use crate::request::peer::{Caller, SigningRequest, call};

/// Checks per certificate lifetime. A renewal gets five attempts before `status` warns, and five more before expiry.
const CHECKS_PER_LIFETIME: u32 = 20;

/// Longest time between two checks.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Starts a task that responds to a peer's signing request.
pub(crate) fn serve_signing_request(
    cluster: &ClusterConfig,
    transport: &Transport,
    request: SigningRequest,
    caller: Caller,
) {
    let cluster = cluster.clone();
    let transport = transport.clone();
    tokio::spawn(async move {
        let signed = sign(cluster, request.0.clone(), caller.id, transport).await;
        if signed.is_ok() {
            tracing::info!(peer = name(caller.id), "certificate signed");
        }
        caller.responder(&request).send(&signed.map_err(|error| format!("{error:#}")));
    });
}

/// Returns a new certificate for a key that a member may use, unless this node's clock may be wrong.
async fn sign(cluster: ClusterConfig, request: String, node: NodeId, transport: Transport) -> Result<String> {
    let clocks = Clocks::compare(&transport).await;
    let is_confirmed = clocks.agreeing > 0 || !transport.has_peers();
    clocks.check_majority()?;
    // A node whose certificate is rejected can ask nobody, and has nothing to lose.
    ensure!(is_confirmed || transport.is_found_expired(), "no other member is connected that could confirm the time");
    spawn_blocking(move || sign_request(&cluster, &request, node, &transport)).await?
}

/// Checks the requested key, and signs it. It reads the disk.
fn sign_request(cluster: &ClusterConfig, request: &str, node: NodeId, transport: &Transport) -> Result<String> {
    let (Some(files), Some(ca_key), Some(lifetime)) =
        (&cluster.identity, &cluster.ca_key, cluster.certificate_lifetime)
    else {
        bail!("it has no `ca_key`");
    };
    let key = pki::requested_key(request)?;
    ensure!(
        transport.key_of(node) == Some(key) || transport.member_keys().accepts(node, key),
        "a renewal must keep the key: `redirector join` accepts a new one"
    );
    Ok(Authority::read(&files.ca, ca_key)?.sign(request, NodeName { node, cluster: cluster.id }, lifetime)?)
}

impl Credentials {
    /// Returns the time between two calls of [`Self::renew_if_due`].
    pub(super) fn renewal_interval(&self) -> Duration {
        self.cluster
            .certificate_lifetime
            .map_or(CHECK_INTERVAL_MAX, |lifetime| CHECK_INTERVAL_MAX.min(lifetime / CHECKS_PER_LIFETIME))
    }

    pub(super) async fn renew_if_due(&self) -> Result<()> {
        match self.cluster.certificate_lifetime {
            Some(lifetime) if pki::is_renewal_due(self.transport.validity(), lifetime) => {
                self.renew(self.files.private_key.clone()).await
            }
            _ => Ok(()),
        }
    }

    pub(super) fn next_key(&self) -> pki::NextKey {
        pki::NextKey::of(&self.files.private_key)
    }

    /// Gets a certificate for the next key. A member that has started too late to report one keeps its present key.
    pub(super) async fn replace_key(&self) -> Result<()> {
        let committed = self.consensus.state().borrow().member_keys.clone();
        let next = self.on_disk(|this| Ok(this.next_key().hash())).await?;
        if !next.is_some_and(|key| committed.accepts(self.transport.own_id(), key)) {
            return self.renew(self.files.private_key.clone()).await;
        }
        self.renew(self.next_key().path().to_owned()).await?;
        self.on_disk(|this| Ok(this.next_key().adopt(&this.files.certificate).map(drop)?)).await
    }

    async fn renew(&self, key: PathBuf) -> Result<()> {
        let request = self.on_disk(move |_| Ok(pki::signing_request(&key)?)).await?;
        if self.cluster.ca_key.is_some() {
            let me = self.transport.own_id();
            let certificate = sign(self.cluster.clone(), request, me, self.transport.clone()).await?;
            return self.on_disk(move |this| this.install(&certificate)).await;
        }
        let mut error = anyhow!("no node is connected. After the certificate's end, run `redirector join` again");
        for peer in self.transport.connected_nodes() {
            match self.renew_via_peer(peer, &request).await {
                Ok(()) => return Ok(()),
                Err(failure) => error = failure.context(format!("asked {}", name(peer))),
            }
        }
        Err(error)
    }

    async fn renew_via_peer(&self, peer: NodeId, request: &str) -> Result<()> {
        let signed = call(&self.transport, peer, SigningRequest(request.to_owned()), REPLY_TIMEOUT).await?;
        let certificate = signed.map_err(anyhow::Error::msg)?;
        self.on_disk(move |this| this.install(&certificate)).await
    }

    /// Saves a certificate and uses it for new connections, unless it fails validation for this member.
    fn install(&self, certificate: &str) -> Result<()> {
        replace_checked(&self.files.certificate, certificate, |copy| {
            self.load_identity(IdentityFiles { certificate: copy.to_owned(), ..self.files.clone() })
        })?;
        let until = humantime::format_rfc3339_seconds(self.transport.validity().1);
        tracing::info!(%until, "certificate renewed");
        self.event_log.record(Event::CertificateRenewed { until: until.to_string() });
        Ok(())
    }
}
