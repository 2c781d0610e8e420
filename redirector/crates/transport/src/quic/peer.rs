//! State of one peer: its connections, send queues and counters.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, VarInt};
use redirector_policy::access::PeerRole;
use redirector_types::node::NodeId;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

use super::counters::PeerCounters;
use super::frame::Kind;
use super::log_limiter::LogLimiter;
use super::queue::SendQueue;
use super::stream::FrameStream;
use super::tls::negotiated_version;
use super::{Channel, Member, code};

/// How long a superseded connection stays open for reading.
const GRACE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) id: NodeId,
    own: NodeId,
    member: Mutex<Member>,
    /// Wakes the dialling task when the peer's address changes.
    pub(super) moved: Notify,
    connections: Mutex<Connections>,
    /// Connection used for sending.
    current: watch::Sender<Option<Connection>>,
    pub(super) queues: [SendQueue; 3],
    /// Changes of the connections of all peers.
    changes: watch::Sender<u64>,
    counters: Mutex<PeerCounters>,
    /// Limits log lines about failed and lost connections and bad frames.
    pub(super) log_limiter: LogLimiter,
}

#[derive(Debug, Default)]
struct Connections {
    /// The last one is used for sending. All are read from.
    open: Vec<Connection>,
    tasks: Vec<AbortHandle>,
    retired: bool,
}

impl Peer {
    pub(super) fn new(own: NodeId, member: Member, queues: [SendQueue; 3], changes: watch::Sender<u64>) -> Arc<Self> {
        Arc::new(Self {
            id: member.id,
            own,
            member: Mutex::new(member),
            moved: Notify::new(),
            connections: Mutex::default(),
            current: watch::Sender::new(None),
            queues,
            changes,
            counters: Mutex::default(),
            log_limiter: LogLimiter::default(),
        })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.member.lock().address
    }

    pub(super) fn role(&self) -> PeerRole {
        self.member.lock().role
    }

    /// Sets role and address. If the address is new, the peer is dialled there, also while it is connected.
    pub(super) fn update(&self, member: Member) {
        let before = std::mem::replace(&mut *self.member.lock(), member);
        if before.address != member.address {
            self.moved.notify_one();
        }
    }

    pub(super) fn queue(&self, channel: Channel) -> &SendQueue {
        &self.queues[usize::from(channel.byte())]
    }

    /// Returns whether this node dials at once, and the peer a little later. So both rarely dial at the same time.
    pub(super) fn dials_first(&self) -> bool {
        self.own < self.id
    }

    /// Returns the connection used for sending.
    pub(super) fn connection(&self) -> Option<Connection> {
        self.current.borrow().clone()
    }

    /// Returns whether there is a connection for sending, without copying it.
    pub(super) fn is_connected(&self) -> bool {
        self.current.borrow().is_some()
    }

    /// Returns whether the peer is connected from its configured address. If so, another host that connects with its
    /// certificate is an impostor.
    pub(super) fn is_at_its_address(&self) -> bool {
        self.connection().is_some_and(|connection| self.is_from_its_address(&connection))
    }

    /// Returns whether a connection comes from the peer's configured address.
    pub(super) fn is_from_its_address(&self, connection: &Connection) -> bool {
        connection.remote_address().ip().to_canonical() == self.address().ip()
    }

    /// Returns a receiver that reports changes of the connection used for sending.
    pub(super) fn watch(&self) -> watch::Receiver<Option<Connection>> {
        self.current.subscribe()
    }

    /// Adds a connection and uses it for sending. Returns the connections to end with [`close_superseded`], or `None`
    /// if the peer is not a member any more.
    ///
    /// The newest connection is used, because a restarted peer leaves a dead one behind, which only a timeout detects.
    /// If both nodes dialled at once, they may disagree about which connection is the newest. So only the node with the
    /// lower id closes the others.
    pub(super) fn add_connection(&self, connection: &Connection) -> Option<Vec<Connection>> {
        let mut connections = self.connections.lock();
        // A handshake can finish after the peer was removed, too late for `retire` to close its connection.
        if connections.retired {
            connection.close(code::NOT_A_MEMBER, b"not a member any more");
            return None;
        }
        let superseded = if self.dials_first() { connections.open.clone() } else { Vec::new() };
        connections.open.push(connection.clone());
        self.count(|counters| {
            counters.connections += 1;
            counters.refuses_this_node = false;
            counters.dial_failure = None;
        });
        self.set_current(Some(connection.clone()));
        Some(superseded)
    }

    /// Uses another connection for sending, if there is one.
    pub(super) fn deprioritize(&self, connection: &Connection) {
        let mut connections = self.connections.lock();
        let is_same = |open: &Connection| open.stable_id() == connection.stable_id();
        if let Some(index) = connections.open.iter().position(is_same) {
            connections.open[..=index].rotate_right(1);
            self.update_current(&connections);
        }
    }

    pub(super) fn remove_connection(&self, connection: &Connection) {
        let mut connections = self.connections.lock();
        connections.open.retain(|open| open.stable_id() != connection.stable_id());
        self.update_current(&connections);
    }

    /// Uses the last open connection for sending.
    fn update_current(&self, connections: &Connections) {
        let id = |connection: Option<&Connection>| connection.map(Connection::stable_id);
        let last = connections.open.last();
        let same = id(self.current.borrow().as_ref()) == id(last);
        if !same {
            self.set_current(last.cloned());
        }
    }

    fn set_current(&self, connection: Option<Connection>) {
        self.current.send_replace(connection);
        // This comes last, so that a reader of the new number also sees the connection.
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Ties tasks to a new peer: they are aborted when it is removed.
    pub(super) fn own_tasks(&self, tasks: Vec<AbortHandle>) {
        self.connections.lock().tasks = tasks;
    }

    /// Closes all connections and aborts all tasks of a removed peer.
    pub(super) fn retire(&self, code: VarInt, reason: &[u8]) {
        let mut connections = self.connections.lock();
        connections.retired = true;
        connections.tasks.drain(..).for_each(|task| task.abort());
        connections.open.drain(..).for_each(|connection| connection.close(code, reason));
        self.set_current(None);
    }

    pub(super) fn count(&self, update: impl FnOnce(&mut PeerCounters)) {
        update(&mut self.counters.lock());
    }

    /// Returns how many connections there were.
    pub(super) fn connections_made(&self) -> u64 {
        self.counters.lock().connections
    }

    pub(super) fn counters(&self) -> PeerCounters {
        let counters = self.counters.lock().clone();
        let version = self.connection().as_ref().and_then(negotiated_version);
        let has_no_common_version = counters.has_no_common_version && version.is_none();
        PeerCounters { connected: self.is_connected(), version, has_no_common_version, ..counters }
    }
}

/// Closes a superseded connection without losing messages in flight. Asks the peer to use the newer connection, and
/// gives it time.
pub(super) async fn close_superseded(connection: Connection) {
    if let Ok(stream) = connection.open_uni().await {
        // If the write fails, the connection is closed already.
        let _ = FrameStream::new(stream).write(Channel::Control, Kind::GoAway, &[]).await;
    }
    tokio::time::sleep(GRACE).await;
    connection.close(code::SUPERSEDED, b"replaced by a newer connection");
}
