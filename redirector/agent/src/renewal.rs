//! Renews the certificate of a node or witness after half of its lifetime.
//!
//! A node with the CA's key signs its own. A witness asks its peers, which sign only the name that it has proved by TLS.
//! The private key stays the same. So one file changes, and no crash can leave a certificate without its key.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use redirector_base::event_log::{EventLog, Kind};
use redirector_base::file::{self, PUBLIC};
use redirector_base::node::{NodeId, name};
use redirector_config::{ClusterConfig, IdentityFiles};
use redirector_policy::codec;
use redirector_transport::pki;
use redirector_transport::pki::{Authority, NodeName};
use redirector_transport::quic::{Channel, Identity, Incoming, Transport};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Checks during a lifetime. So a renewal has five attempts before `status` warns, and five more before the end.
const CHECKS: u32 = 20;

/// Longest time between two checks.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// How long a peer may take to sign.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The certificate, or why a peer has not signed it.
type SigningAnswer = Result<String, String>;

/// Starts the task that renews the certificate, if the configuration has a lifetime for it.
pub(super) fn start(cluster: &ClusterConfig, transport: &Transport, event_log: &EventLog) {
    let (Some(lifetime), Some(files)) = (cluster.certificate_lifetime, cluster.identity.clone()) else { return };
    let renewal = Renewal { cluster: cluster.clone(), files, transport: transport.clone() };
    tokio::spawn(renewal.run(lifetime, event_log.clone()));
}

/// Starts a task that answers a peer's signing request. Returns any other message.
pub(super) fn answer(cluster: &ClusterConfig, incoming: Incoming) -> Option<Incoming> {
    if !codec::says(&incoming.payload, codec::Kind::SigningRequest) {
        return Some(incoming);
    }
    let request: String = codec::open(codec::Kind::SigningRequest, cluster.id.into(), &incoming.payload).ok()?;
    let (cluster, from, reply) = (cluster.clone(), incoming.from, incoming.reply?);
    spawn_blocking(move || {
        let answer: SigningAnswer = sign(&cluster, &request, from).map_err(|error| format!("{error:#}"));
        if answer.is_ok() {
            tracing::info!(peer = name(from), "certificate signed");
        }
        // The peer may have given up.
        let _ = reply.send(codec::seal(codec::Kind::SigningAnswer, cluster.id.into(), &answer));
    });
    None
}

/// Returns the certificate of a member. It reads the disk.
fn sign(cluster: &ClusterConfig, request: &str, node: NodeId) -> Result<String> {
    let (Some(files), Some(key), Some(lifetime)) = (&cluster.identity, &cluster.ca_key, cluster.certificate_lifetime)
    else {
        bail!("it has no `ca_key`");
    };
    Ok(Authority::read(&files.ca, key)?.sign(request, NodeName { node, cluster: cluster.id }, lifetime)?)
}

#[derive(Clone)]
struct Renewal {
    cluster: ClusterConfig,
    files: IdentityFiles,
    transport: Transport,
}

impl Renewal {
    async fn run(self, lifetime: Duration, event_log: EventLog) {
        let mut last_error = None;
        loop {
            if pki::is_renewal_due(self.transport.validity(), lifetime) {
                let error = self.renew().await.err().map(|error| format!("{error:#}"));
                match &error {
                    None => {
                        let until = humantime::format_rfc3339_seconds(self.transport.validity().1);
                        tracing::info!(%until, "certificate renewed");
                        event_log.note(
                            Kind::Agent,
                            None,
                            format!("the certificate is renewed, and valid until {until}"),
                        );
                    }
                    Some(_) if error == last_error => {}
                    Some(error) => {
                        let what = format!("cannot renew the certificate, will retry: {error}");
                        tracing::warn!("{what}");
                        event_log.note(Kind::Agent, None, what);
                    }
                }
                last_error = error;
            }
            sleep(CHECK_INTERVAL_MAX.min(lifetime / CHECKS)).await;
        }
    }

    async fn renew(&self) -> Result<()> {
        let request = self.on_disk(|this| Ok(pki::signing_request(&this.files.private_key)?)).await?;
        if self.cluster.ca_key.is_some() {
            return self
                .on_disk(move |this| this.install(&sign(&this.cluster, &request, this.transport.own_id())?))
                .await;
        }
        let mut error = anyhow!("no node is connected. After the certificate's end, run `redirector join` again");
        for peer in self.transport.connected() {
            match self.renew_by(peer, &request).await {
                Ok(()) => return Ok(()),
                Err(failure) => error = failure.context(format!("asked {}", name(peer))),
            }
        }
        Err(error)
    }

    async fn renew_by(&self, peer: NodeId, request: &str) -> Result<()> {
        let cluster = self.cluster.id.into();
        let question = codec::seal(codec::Kind::SigningRequest, cluster, &request);
        let answer = self.transport.request(peer, Channel::Control, question, ANSWER_TIMEOUT).await?;
        let answer: SigningAnswer = codec::open(codec::Kind::SigningAnswer, cluster, &answer)?;
        let certificate = answer.map_err(anyhow::Error::msg)?;
        self.on_disk(move |this| this.install(&certificate)).await
    }

    /// Uses a certificate for new connections, and keeps it. One that does not fit this member replaces nothing.
    fn install(&self, certificate: &str) -> Result<()> {
        let (path, new) = (&self.files.certificate, self.files.certificate.with_extension("renewed"));
        let cannot_write = || format!("cannot write {}", path.display());
        file::replace(&new, certificate.as_bytes(), PUBLIC).with_context(cannot_write)?;
        // The agent's umask has reduced the mode.
        fs::set_permissions(&new, fs::Permissions::from_mode(PUBLIC)).with_context(cannot_write)?;
        let files = IdentityFiles { certificate: new.clone(), ..self.files.clone() };
        let identity = Identity::load(&ClusterConfig { identity: Some(files), ..self.cluster.clone() })?;
        self.transport.set_identity(identity.context("no certificate is configured")?)?;
        fs::rename(new, path).with_context(cannot_write)
    }

    /// Runs work on another thread, since the agent's loop runs on this one.
    async fn on_disk<T: Send + 'static>(&self, work: impl FnOnce(&Self) -> Result<T> + Send + 'static) -> Result<T> {
        let this = self.clone();
        spawn_blocking(move || work(&this)).await?
    }
}
