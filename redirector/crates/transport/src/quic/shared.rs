//! State that the tasks of the transport share.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use quinn::{ClientConfig, Connection, Endpoint};
use redirector_policy::access::KeyHash;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::runtime::Handle;
use tokio::sync::{broadcast, mpsc, watch};

use super::clock::Validity;
use super::log_limiter::LogLimiter;
use super::member_keys::AcceptedKeys;
use super::peer::Peer;
use super::socket::DrillSocket;
use super::{Channel, Incoming, code};
use crate::pki::NodeName;

pub(super) struct Shared {
    pub(super) own: NodeName,
    /// The key that new connections use.
    pub(super) own_key: Mutex<KeyHash>,
    pub(super) keys: AcceptedKeys,
    pub(super) endpoint: Endpoint,
    pub(super) socket: Arc<DrillSocket>,
    pub(super) runtime: Handle,
    /// Local port of the socket.
    pub(super) port: u16,
    pub(super) client: RwLock<ClientConfig>,
    /// Validity of the certificate that new connections use.
    pub(super) validity: Mutex<Validity>,
    /// When a peer last rejected that certificate for its dates.
    pub(super) found_expired_at: Mutex<Option<Time>>,
    /// The configured lifetime of that certificate, if the agent renews it.
    pub(super) lifetime: Option<Duration>,
    pub(super) peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    /// How often a connection for sending has changed.
    pub(super) connection_changes: watch::Sender<u64>,
    pub(super) inboxes: [mpsc::Sender<Incoming>; 3],
    /// New connections of supervisors.
    pub(super) supervisors: broadcast::Sender<(NodeId, Connection)>,
    pub(super) unknown_senders: AtomicU64,
    pub(super) over_limit: AtomicU64,
    /// Nodes of this cluster that are not members here, and when they last tried to connect.
    pub(super) unlisted: Mutex<BTreeMap<NodeId, Time>>,
    /// Limits log lines about connections from unknown nodes.
    pub(super) log_limiter: LogLimiter,
}

impl Shared {
    pub(super) fn peer(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.peers.read().get(&id).cloned()
    }

    /// Returns whether a member has an address. This node's supervisors dial from the loopback address.
    pub(super) fn is_member_address(&self, address: IpAddr) -> bool {
        let peers = self.peers.read();
        address.is_loopback() || peers.values().any(|peer| peer.address().ip() == address)
    }

    pub(super) fn client(&self) -> ClientConfig {
        self.client.read().clone()
    }

    pub(super) fn inbox(&self, channel: Channel) -> &mpsc::Sender<Incoming> {
        &self.inboxes[usize::from(channel.byte())]
    }

    pub(super) fn end(&self) {
        let peers = std::mem::take(&mut *self.peers.write());
        peers.into_values().for_each(|peer| peer.retire(code::ENDED, b"the agent stops"));
        self.endpoint.close(code::ENDED, b"the agent stops");
    }
}
