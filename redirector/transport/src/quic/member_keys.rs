//! Checks the key of each connection against the keys that the cluster has committed.

use quinn::Connection;
use redirector_policy::access::{KeyHash, MemberKeys};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use super::code;
use crate::pki::{Certificate, NodeName};

/// The keys that an agent or a supervisor accepts.
pub(super) struct AcceptedKeys(watch::Sender<MemberKeys>);

impl AcceptedKeys {
    pub(super) fn new(keys: MemberKeys) -> Self {
        Self(watch::Sender::new(keys))
    }

    pub(super) fn get(&self) -> MemberKeys {
        self.0.borrow().clone()
    }

    pub(super) fn set(&self, keys: MemberKeys) {
        self.0.send_replace(keys);
    }

    /// Returns why the peer of a connection is not accepted, and closes the connection then.
    pub(super) fn check(&self, connection: &Connection) -> Result<(), String> {
        let why = match identify(connection) {
            Ok((name, key)) if self.0.borrow().accepts(name.node, key) => return Ok(()),
            Ok((name, _)) => format!("the key of {name} is not that of a member: run `redirector join` on that host"),
            Err(why) => why,
        };
        connection.close(code::NOT_A_MEMBER, why.as_bytes());
        Err(why)
    }

    /// Waits until the key of a connection is revoked, closes the connection, and returns why.
    pub(super) async fn close_when_revoked(&self, connection: &Connection) -> String {
        let mut keys = self.0.subscribe();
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
