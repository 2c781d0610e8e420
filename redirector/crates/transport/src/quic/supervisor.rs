//! TLS credentials of a supervisor.
//!
//! A supervisor uses its node's certificate, but its own ALPN protocol name. The receiving agent recognizes it by that
//! name, and passes the connection to [`Transport::supervisors`](super::Transport::supervisors).

use std::io;

use parking_lot::RwLock;
use quinn::Connection;
use redirector_types::node::NodeId;

use super::member_keys::{AcceptedKeys, identify};
use super::tls::{self, Configs};
use super::{Identity, StartError};
use crate::pki::NodeName;

/// The TLS settings of a supervisor.
pub struct SupervisorCredentials {
    cluster: u32,
    configs: RwLock<Configs>,
    keys: AcceptedKeys,
}

impl SupervisorCredentials {
    /// Creates the credentials from the node's identity.
    pub fn new(identity: &Identity) -> Result<Self, StartError> {
        Ok(Self {
            cluster: identity.name.cluster,
            configs: RwLock::new(tls::supervisor_configs(identity)?),
            keys: AcceptedKeys::new(identity.member_keys.clone()),
        })
    }

    /// Uses a renewed identity for new connections, and its list of accepted keys for open ones too.
    ///
    /// # Errors
    /// TLS rejects the identity. The old certificate then stays in use, but the new list of keys applies.
    pub fn renew(&self, identity: &Identity) -> Result<(), StartError> {
        // A missing file reads as a list that accepts every certificate of the CA.
        if !identity.member_keys.is_unused() {
            self.keys.set(identity.member_keys.clone());
        }
        *self.configs.write() = tls::supervisor_configs(identity)?;
        Ok(())
    }

    /// Returns the settings for a connection to a node, and the name in that node's certificate.
    pub fn client(&self, node: NodeId) -> (quinn::ClientConfig, String) {
        (self.configs.read().client.clone(), NodeName { node, cluster: self.cluster }.to_string())
    }

    /// Returns the settings for a connection from a node.
    pub fn server(&self) -> quinn::ServerConfig {
        self.configs.read().server.clone()
    }

    /// Returns the member at the other end of a connection.
    pub fn peer(&self, connection: &Connection) -> io::Result<NodeId> {
        self.keys.check(connection).map_err(io::Error::other)?;
        let (name, _) = identify(connection).map_err(io::Error::other)?;
        if name.cluster != self.cluster {
            return Err(io::Error::other(format!("{name} is in another cluster")));
        }
        Ok(name.node)
    }

    /// Waits until the peer's key is revoked, closes the connection, and returns why.
    pub async fn close_when_revoked(&self, connection: &Connection) -> io::Error {
        io::Error::other(self.keys.close_when_revoked(connection).await)
    }
}
