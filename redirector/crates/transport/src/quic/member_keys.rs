//! Checks the key of each connection against the keys that the cluster has committed.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use quinn::{Connection, ConnectionError};
use redirector_config::ConfigVersion;
use redirector_policy::access::{KeyHash, MemberKeys};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use super::code;
use crate::pki::{Certificate, NodeName};

/// Separates the reason of a refusal from the version of the configuration that it is based on.
const AS_OF_VERSION: &str = ", as of version ";

/// The keys that an agent or a supervisor accepts.
pub(super) struct AcceptedKeys {
    keys: watch::Sender<MemberKeys>,
    /// The committed version of the configuration. 0 if it is unknown.
    version: AtomicU64,
}

impl AcceptedKeys {
    pub(super) fn new(keys: MemberKeys) -> Self {
        Self { keys: watch::Sender::new(keys), version: AtomicU64::new(0) }
    }

    pub(super) fn get(&self) -> MemberKeys {
        self.keys.borrow().clone()
    }

    pub(super) fn set(&self, keys: MemberKeys) {
        self.keys.send_replace(keys);
    }

    pub(super) fn set_version(&self, version: ConfigVersion) {
        self.version.store(version.0, Relaxed);
    }

    /// Closes a non-member's connection. The configuration version in the reason shows the peer which side is stale.
    pub(super) fn refuse(&self, connection: &Connection, why: &str) {
        let reason = format!("{why}{AS_OF_VERSION}{}", self.version.load(Relaxed));
        connection.close(code::NOT_A_MEMBER, reason.as_bytes());
    }

    /// Returns the version with which a member has refused a connection.
    pub(super) fn version_of_refusal(&self, connection: &Connection) -> Option<ConfigVersion> {
        let ConnectionError::ApplicationClosed(close) = connection.close_reason()? else { return None };
        // A host with a revoked key must not make this node give up its VIPs.
        let (name, key) = identify(connection).ok()?;
        if !self.keys.borrow().accepts(name.node, key) {
            return None;
        }
        let (_, version) = str::from_utf8(&close.reason).ok()?.rsplit_once(AS_OF_VERSION)?;
        version.parse().ok().map(ConfigVersion)
    }

    /// Returns why the peer of a connection is not accepted, and closes the connection then.
    pub(super) fn check(&self, connection: &Connection) -> Result<(), String> {
        let why = match identify(connection) {
            Ok((name, key)) if self.keys.borrow().accepts(name.node, key) => return Ok(()),
            Ok((name, _)) => format!("the key of {name} is not that of a member: run `redirector join` on that host"),
            Err(why) => why,
        };
        self.refuse(connection, &why);
        Err(why)
    }

    /// Waits until the key of a connection is revoked, closes the connection, and returns why.
    pub(super) async fn close_when_revoked(&self, connection: &Connection) -> String {
        let mut keys = self.keys.subscribe();
        loop {
            if let Err(why) = self.check(connection) {
                return why;
            }
            // It cannot fail while the sender is borrowed.
            let _ = keys.changed().await;
        }
    }
}

/// Returns the name and the key in the peer's certificate. TLS has already verified the signature.
pub(super) fn identify(connection: &Connection) -> Result<(NodeName, KeyHash), String> {
    let chain = connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    let leaf = chain.as_ref().and_then(|chain| chain.first()).ok_or("no certificate")?;
    let certificate = Certificate::from_der(leaf)?;
    let name = certificate.node.ok_or_else(|| format!("the certificate of {} names no node", certificate.subject))?;
    Ok((name, certificate.key))
}
