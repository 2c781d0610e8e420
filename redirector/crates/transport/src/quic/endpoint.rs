//! API of the transport: start it, send messages, change members and identity, read counters.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use parking_lot::{Mutex, RwLock};
use quinn::{Connection, Endpoint, EndpointConfig, Runtime as _, TokioRuntime};
use redirector_base::clock::TimeExt as _;
use redirector_base::worker;
use redirector_config::{ClusterConfig, ConfigVersion};
use redirector_policy::access::{KeyHash, MemberKeys, PeerRole};
use redirector_policy::version::SupportedVersions;
use redirector_types::node::{NodeId, name};
use socket2::{Domain, Socket, Type};
use tokio::runtime::Handle;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::timeout;

use super::log_limiter::LogLimiter;
use super::member_keys::{AcceptedKeys, identify};
use super::peer::Peer;
use super::queue::{REQUESTS_MAX, SendQueue};
use super::shared::Shared;
use super::socket::DrillSocket;
use super::{
    CertificateState, Channel, Counters, Identity, Inboxes, Member, RequestError, StartError, accept, code, dial, send,
    tls,
};

/// How long a node that is not a member stays in [`Counters::unlisted`] after it has tried to connect.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a rejection of this node's certificate counts. Peers dial again sooner.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for telling the peers that the connections close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Capacity of an inbox. Further messages wait at their senders.
const INBOX_CAPACITY: usize = 64;

/// Most request streams that a peer may open: all requests on three channels, twice. The second half is for abandoned
/// requests whose end has not arrived yet.
const REQUEST_STREAMS: u32 = (2 * 3 * REQUESTS_MAX) as u32;

/// Sends messages to other agents. Clones share the same connections, which close when the last clone is dropped.
#[derive(Clone)]
pub struct Transport {
    shared: Arc<Shared>,
    _shutdown: Arc<ShutdownGuard>,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transport({} at port {})", self.shared.own, self.port())
    }
}

/// Ends the transport's thread when it is dropped.
struct ShutdownGuard {
    shared: Arc<Shared>,
    _thread: oneshot::Sender<()>,
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        self.shared.end();
    }
}

/// Starts listening, and dials all members. It has its own thread, so that a busy agent cannot delay Raft heartbeats.
/// The socket is opened in the calling thread's network namespace. With port 0, the kernel chooses a port.
pub fn start(
    identity: Identity,
    own: NodeId,
    port: u16,
    members: Vec<Member>,
) -> Result<(Transport, Inboxes), StartError> {
    if identity.name.node != own {
        return Err(StartError::NotMine { certificate: identity.name.node, own });
    }
    identity.log_validity();
    let configs = tls::configs(&identity, REQUEST_STREAMS, SupportedVersions::OWN)?;

    let failed = |source| StartError::Socket { port, source };
    let socket = bind(port).map_err(failed)?;
    let port = socket.local_addr().map_err(failed)?.port();

    let runtime = worker::runtime().map_err(StartError::Thread)?;
    let handle = runtime.handle().clone();
    // The endpoint starts its tasks in the current runtime.
    let entered = handle.enter();
    let (shared, inboxes) = create_endpoint(&identity, configs, socket, port, handle.clone()).map_err(failed)?;
    drop(shared.runtime.spawn(accept::accept(shared.clone())));

    let (_thread, ended) = oneshot::channel();
    let endpoint = shared.endpoint.clone();
    let transport = Transport { _shutdown: Arc::new(ShutdownGuard { shared: shared.clone(), _thread }), shared };
    // The thread starts after this. Otherwise it could tell a peer that is already dialling that it is not a member.
    transport.set_members(members);

    let run = move || runtime.block_on(wait_until_closed(ended, &endpoint));
    worker::spawn("transport", run).map_err(StartError::Thread)?;
    drop(entered);
    Ok((transport, inboxes))
}

/// Creates the QUIC endpoint and the state that its tasks share. The caller must have entered `runtime`.
fn create_endpoint(
    identity: &Identity,
    configs: tls::Configs,
    socket: UdpSocket,
    port: u16,
    runtime: Handle,
) -> io::Result<(Arc<Shared>, Inboxes)> {
    let quic = EndpointConfig::default();
    let socket = Arc::new(DrillSocket::new(TokioRuntime.wrap_udp_socket(socket)?));
    let endpoint =
        Endpoint::new_with_abstract_socket(quic, Some(configs.server), socket.clone(), Arc::new(TokioRuntime))?;

    let consensus = mpsc::channel(INBOX_CAPACITY);
    let flows = mpsc::channel(INBOX_CAPACITY);
    let control = mpsc::channel(INBOX_CAPACITY);
    let shared = Arc::new(Shared {
        own: identity.name,
        own_key: Mutex::new(identity.key_hash),
        keys: AcceptedKeys::new(identity.member_keys.clone()),
        endpoint,
        socket,
        runtime,
        port,
        client: RwLock::new(configs.client),
        validity: Mutex::new(identity.validity()),
        found_expired_at: Mutex::default(),
        lifetime: identity.lifetime,
        peers: RwLock::default(),
        connection_changes: watch::Sender::default(),
        inboxes: [consensus.0, flows.0, control.0],
        supervisors: broadcast::Sender::new(INBOX_CAPACITY),
        unknown_senders: AtomicU64::new(0),
        over_limit: AtomicU64::new(0),
        unlisted: Mutex::default(),
        log_limiter: LogLimiter::default(),
    });
    Ok((shared, Inboxes { consensus: consensus.1, flows: flows.1, control: control.1 }))
}

/// Waits until the last [`Transport`] is dropped, and the peers have learnt that the connections close.
async fn wait_until_closed(ended: oneshot::Receiver<()>, endpoint: &Endpoint) {
    // The sender never sends, so this ends with an error when it is dropped.
    let _ = ended.await;
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
}

/// Opens a socket on all addresses of the host. So peers can still reach an agent whose address was changed while it
/// was down.
pub fn bind(port: u16) -> io::Result<UdpSocket> {
    match Socket::new(Domain::IPV6, Type::DGRAM, None) {
        Ok(socket) => {
            socket.set_only_v6(false)?;
            socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
            Ok(socket.into())
        }
        // The kernel runs without IPv6.
        Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))
        }
        Err(error) => Err(error),
    }
}

impl Transport {
    /// Returns the runtime of the transport's thread, for short tasks that handle messages.
    pub fn runtime(&self) -> &Handle {
        &self.shared.runtime
    }

    /// Returns the connections that supervisors on members make from now on.
    pub fn supervisors(&self) -> broadcast::Receiver<(NodeId, Connection)> {
        self.shared.supervisors.subscribe()
    }

    /// Drops all datagrams until this monotonic time, for a drill.
    pub fn set_drill_until(&self, time_ns: u64) {
        self.shared.socket.set_drill_until(time_ns);
    }

    /// Sends a one-way message. It is dropped and counted if the peer is disconnected or the queue is full. Order is
    /// kept per peer and channel, while the connection lives.
    pub fn send(&self, to: NodeId, channel: Channel, payload: Vec<u8>) {
        match self.shared.peer(to) {
            Some(peer) => send::enqueue(&peer, channel, payload),
            None => tracing::debug!(to = name(to), ?channel, "message dropped: the node is not a member"),
        }
    }

    /// Sends a request and waits for the response of the peer's handler.
    ///
    /// # Errors
    /// Fails at once if the peer is not a member, is disconnected or has too many pending requests, or if the payload
    /// is too long. Fails later if the timeout expires, the connection is lost, the peer declines, or its response is
    /// damaged. In these later cases, the peer may have handled the request.
    pub async fn request(
        &self,
        to: NodeId,
        channel: Channel,
        payload: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, RequestError> {
        let peer = self.shared.peer(to).ok_or(RequestError::Unknown(to))?;
        send::request(&peer, channel, payload, timeout).await
    }

    /// Returns how many datagrams have arrived on the connection to a peer. `None` without a connection. A peer whose
    /// process runs acknowledges a request at once, even if its response takes long.
    pub fn datagrams_from(&self, id: NodeId) -> Option<u64> {
        Some(self.shared.peer(id)?.connection()?.stats().udp_rx.datagrams)
    }

    /// Returns the connected peers, sorted by id.
    pub fn connected(&self) -> Vec<NodeId> {
        let peers = self.shared.peers.read();
        peers.values().filter(|peer| peer.is_connected()).map(|peer| peer.id).collect()
    }

    /// Returns the connected peers that are nodes, not witnesses.
    pub fn connected_nodes(&self) -> Vec<NodeId> {
        let peers = self.shared.peers.read();
        peers.values().filter(|peer| peer.is_connected() && peer.role() == PeerRole::Node).map(|peer| peer.id).collect()
    }

    /// Returns the connected peers, sorted by id, and how many connections each has made. A new connection may lead to
    /// another agent than the last one.
    pub fn connections(&self) -> Vec<(NodeId, u64)> {
        let peers = self.shared.peers.read();
        peers.values().filter(|peer| peer.is_connected()).map(|peer| (peer.id, peer.connections_made())).collect()
    }

    /// Returns a number that changes with [`Transport::connections`].
    pub fn connection_changes(&self) -> watch::Receiver<u64> {
        self.shared.connection_changes.subscribe()
    }

    /// Replaces the list of members. Connections to removed members close. New members are dialled, and those with a new
    /// address too.
    pub fn set_members(&self, members: Vec<Member>) {
        let mut members: BTreeMap<NodeId, Member> = members.into_iter().map(|member| (member.id, member)).collect();
        members.remove(&self.shared.own.node);
        let mut peers = self.shared.peers.write();
        peers.retain(|id, peer| match members.remove(id) {
            Some(member) => {
                peer.update(member);
                true
            }
            None => {
                peer.retire(code::NOT_A_MEMBER, b"not a member any more");
                false
            }
        });
        peers.extend(members.into_iter().map(|(id, member)| (id, self.add_peer(member))));
    }

    /// Sets the committed version of the configuration. Hosts that are refused learn it.
    pub fn set_config_version(&self, version: ConfigVersion) {
        self.shared.keys.set_version(version);
    }

    /// Returns the keys with which members may connect.
    pub fn member_keys(&self) -> MemberKeys {
        self.shared.keys.get()
    }

    /// Replaces the accepted keys. Connections with any other key are closed, also those of supervisors.
    pub fn set_member_keys(&self, keys: MemberKeys) {
        self.shared.keys.set(keys);
    }

    /// Returns the key of this member, or the key that a peer has proved. `None` if the peer is not connected.
    pub fn key_of(&self, id: NodeId) -> Option<KeyHash> {
        if id == self.own_id() {
            return Some(*self.shared.own_key.lock());
        }
        identify(&self.shared.peer(id)?.connection()?).ok().map(|(_, key)| key)
    }

    fn add_peer(&self, member: Member) -> Arc<Peer> {
        let shared = &self.shared;
        let [consensus, flows, control] = Channel::ALL.map(|_| SendQueue::new());
        let queues = [consensus.0, flows.0, control.0];
        let changes = shared.connection_changes.clone();
        let peer = Peer::new(shared.own.node, member, queues, changes);
        let mut tasks = Vec::new();
        for (channel, waiting) in Channel::ALL.into_iter().zip([consensus.1, flows.1, control.1]) {
            tasks.push(shared.runtime.spawn(send::drain(peer.clone(), channel, waiting)).abort_handle());
        }
        tasks.push(shared.runtime.spawn(dial::keep_connected(shared.clone(), peer.clone())).abort_handle());
        peer.own_tasks(tasks);
        peer
    }

    /// Replaces certificate, key and authorities. Existing connections stay open; new connections use the new identity.
    ///
    /// # Errors
    /// The identity is for another node or cluster, or TLS rejects it. The old identity then stays in use.
    pub fn set_identity(&self, identity: Identity) -> Result<(), StartError> {
        let own = self.shared.own;
        if identity.name.node != own.node {
            return Err(StartError::NotMine { certificate: identity.name.node, own: own.node });
        }
        if identity.name.cluster != own.cluster {
            return Err(StartError::Cluster { certificate: identity.name.cluster, own: own.cluster });
        }
        identity.log_validity();
        let configs = tls::configs(&identity, REQUEST_STREAMS, SupportedVersions::OWN)?;
        self.shared.endpoint.set_server_config(Some(configs.server));
        *self.shared.client.write() = configs.client;
        *self.shared.validity.lock() = identity.validity();
        *self.shared.own_key.lock() = identity.key_hash;
        Ok(())
    }

    /// Returns start and end of the validity of the certificate that new connections use.
    pub fn validity(&self) -> (SystemTime, SystemTime) {
        *self.shared.validity.lock()
    }

    /// Returns whether this node's certificate is valid now.
    pub fn certificate_state(&self) -> CertificateState {
        CertificateState::now(self.validity(), self.shared.lifetime)
    }

    /// Returns whether a peer has just rejected this node's certificate as expired, or not yet valid.
    pub fn is_found_expired(&self) -> bool {
        self.shared.found_expired_at.lock().is_some_and(|at| at.elapsed() < REJECTION_TIMEOUT)
    }

    /// Returns the configured lifetime of this node's certificate, if the agent renews it.
    pub fn certificate_lifetime(&self) -> Option<Duration> {
        self.shared.lifetime
    }

    /// Returns whether the agent renews this node's certificate automatically.
    pub fn is_renewed_by_agent(&self) -> bool {
        self.shared.lifetime.is_some()
    }

    /// Returns whether the cluster has other members, connected or not.
    pub fn has_peers(&self) -> bool {
        !self.shared.peers.read().is_empty()
    }

    /// Returns this node's id.
    pub fn own_id(&self) -> NodeId {
        self.shared.own.node
    }

    /// Returns the cluster's id.
    pub fn cluster_id(&self) -> u32 {
        self.shared.own.cluster
    }

    /// Reads the certificate files again and applies them like [`Self::set_identity`]. Logs the result. If the files
    /// are invalid, the agent keeps its old identity.
    pub fn renew(&self, cluster: &ClusterConfig) {
        let renewed = match Identity::load(cluster) {
            Ok(Some(identity)) => self.set_identity(identity).map_err(anyhow::Error::new),
            Ok(None) => return,
            Err(error) => Err(error.into()),
        };
        match renewed {
            Ok(()) => tracing::info!("certificate reread"),
            Err(error) => tracing::error!("cannot load the new certificate, keeping the current one: {error:#}"),
        }
    }

    /// Closes all connections and waits until the peers know, so that they need not wait for a timeout. The transport
    /// cannot be used afterwards. Call this with a timeout, because a dead peer delays it.
    pub async fn close(&self) {
        self.shared.end();
        self.shared.endpoint.wait_idle().await;
    }

    /// Returns the port at which the transport listens.
    pub fn port(&self) -> u16 {
        self.shared.port
    }

    pub fn counters(&self) -> Counters {
        let peers = self.shared.peers.read();
        let mut unlisted = self.shared.unlisted.lock();
        unlisted.retain(|id, at| at.elapsed() < UNLISTED_TIMEOUT && !peers.contains_key(id));
        Counters {
            peers: peers.iter().map(|(&id, peer)| (id, peer.counters())).collect(),
            unlisted: unlisted.keys().copied().collect(),
            unknown_senders: self.shared.unknown_senders.load(Relaxed),
            over_limit: self.shared.over_limit.load(Relaxed),
        }
    }
}
