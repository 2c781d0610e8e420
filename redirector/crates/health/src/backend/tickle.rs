//! Resets TCP connections at both ends, even idle ones: those of a dead or fenced backend, and those that source NAT
//! no longer tracks. Also probes whether idle connections [still exist](redirector_dataplane::flows::inquiry).
//!
//! A reset needs the exact sequence number (RFC 5961, section 3), which only source NAT tracks all the time. Otherwise
//! each end is *tickled*, as in CTDB and Pacemaker's portblock. TCP responds to a SYN, and to a segment outside its
//! window, with an ACK that has the right numbers (RFC 9293, section 3.10.7.4):
//!
//! ```text
//! tickle ─► client  ─ ACK ─► XDP ─ RST ─► client
//!                             └─ the client's sequence number ─► agent ─ RST ─► backend
//! tickle ─► backend ─ ACK ─► client, which has no such connection any more ─ RST ─► XDP ─► backend
//! ```
//!
//! A stateful firewall drops a segment outside the window as invalid. It passes a SYN or SYN-ACK, since one end may
//! have restarted. A backend that is unreachable gets its segments again when it is back.

use std::collections::HashSet;
use std::collections::hash_map::{Entry, HashMap};
use std::net::SocketAddr;
use std::path::Path as FilePath;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, mem, thread};

use anyhow::Result;
use etherparse::TcpHeader;
use redirector_base::clock::now;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_base::netlink::loopback;
use redirector_base::worker;
use redirector_dataplane::maps::Maps;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::client_sequence::{ClientSequence, SequenceCell};
use redirector_ebpf::tables::flow::{FlowState, Timestamp};
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::snat::SequenceNumbers;
use redirector_ebpf::tables::{LocalNode, Path, XdpInterface};
use redirector_policy::backend::BackendId;
use redirector_tables::address::{ip, mac_bytes};
use redirector_tables::desired::DesiredTables;
use redirector_tables::flows::{Flow, Reset};
use redirector_tables::scan_result::ScanResult;
use socket2::{Domain, Socket, Type};

use crate::path_frame::{FrameAddresses, Payload, write_payload};

/// The pause before each round of tickles. The first pause lets the other nodes take the backend out too. Several
/// rounds are needed: the backend's tickle works only after the client's, and Linux responds to one tickle per 500 ms.
const PAUSES_MS: [u64; 5] = [100, 600, 600, 1000, 2000];

/// The same for connections that source NAT has given up. The second round replaces a lost segment.
const RESET_PAUSES_MS: [u64; 2] = [0, 600];

/// Most connections that are tickled per millisecond. Their responses must not flood the nodes.
const BURST: usize = 64;

/// A keepalive acknowledges this much less than the backend has sent, since the client may lack the last data.
/// Conntrack accepts twice this lag.
const KEEPALIVE_ACK_LAG_BYTES: u32 = 1 << 15;

/// Segments that end a backend's TIME_WAIT, and leave no socket. A live connection responds to a SYN with an ACK only.
///
/// TIME_WAIT gives way to a SYN with a later sequence number (RFC 9293, section 3.6.1), which one of two opposite numbers
/// is. A second SYN in the window ends the half-open connection that this leaves (section 3.10.7.4). A RST would do that
/// too, but conntrack accepts one with any number after a FIN, and would forget a half-closed connection.
const END_TIME_WAIT: [Segment; 4] =
    [Segment::Syn(0), Segment::Syn(1), Segment::Syn(1 << 31), Segment::Syn((1 << 31) + 1)];

const LOOPBACK: XdpInterface = XdpInterface { mac: 0, ifindex: loopback::LOOPBACK, mtu: 0 };

const ETHERNET_HEADER_BYTES: usize = 14;

/// A handle to the thread of [`Tickler::start`], which remembers the connections so that it can reset them again. Once
/// all clones are dropped, the thread ends after its current resets.
#[derive(Clone)]
pub struct PendingResets(mpsc::Sender<BackendId>);

impl PendingResets {
    /// Sends the resets of a backend again, since it was unreachable and now responds.
    pub fn repeat(self, backend: BackendId) {
        // The thread has ended if it has no connections left, or has logged its error.
        let _ = self.0.send(backend);
    }
}

/// A segment that ends a connection, or that makes its receiver reveal the sequence numbers.
#[derive(Clone, Copy)]
enum Segment {
    Rst(u32),
    Ack,
    /// A keepalive in the name of the client. Its numbers let it pass the backend's firewall.
    Keepalive(SequenceNumbers),
    Syn(u32),
    SynAck,
}

struct Connection {
    reset: Reset,
    /// What XDP has last seen of its client.
    sequence: Option<ClientSequence>,
}

impl Connection {
    fn new(reset: Reset) -> Self {
        Self { reset, sequence: None }
    }

    fn segments_to_client(&self) -> Vec<Segment> {
        self.reset.numbers.map_or(vec![Segment::SynAck, Segment::Ack], |numbers| vec![Segment::Rst(numbers.backend)])
    }

    fn segments_to_backend(&self) -> Vec<Segment> {
        match (self.reset.numbers, self.sequence) {
            (Some(numbers), _) => vec![Segment::Rst(numbers.client)],
            // The client's last data may not have arrived, and its window probes and keepalives are one byte behind.
            (None, Some(ClientSequence { next, last_data, .. })) => {
                vec![Segment::Rst(next), Segment::Rst(last_data), Segment::Rst(next.wrapping_add(1)), Segment::Ack]
            }
            // Source NAT would mistake the response to a SYN for a new connection.
            (None, None) if self.reset.flow.record.binding.is_bound() => vec![Segment::Ack],
            // Most closed connections are gone, and each SYN would leave a half-open one.
            (None, None) if self.reset.flow.entry.state_bits() == FlowState::Closing as u8 => vec![Segment::Ack],
            (None, None) => vec![Segment::Syn(0)],
        }
    }
}

/// The tickles for some backends.
pub struct Tickler {
    node: LocalNode,
    /// The paths of each backend.
    paths: HashMap<BackendId, Vec<Path>>,
    interfaces: Vec<XdpInterface>,
}

impl Tickler {
    /// Starts a thread for the tracked connections of these backends. `directory` has the pinned maps.
    pub fn start(directory: &FilePath, desired: &DesiredTables, backends: &[BackendId]) -> io::Result<PendingResets> {
        let (sender, returned) = mpsc::channel::<BackendId>();
        if backends.is_empty() {
            return Ok(PendingResets(sender));
        }
        Self::new(desired, backends.iter().copied()).run_in_thread(directory, move |tickler, maps| {
            // Closed flows are included: after the client's reset, the connection is still open on the backend.
            let flows = maps.flows.iter(&tickler.node.hash_key).filter(|flow| tickler.is_affected(flow));
            let mut connections: Vec<_> = flows.map(|flow| Connection::new(Reset { flow, numbers: None })).collect();
            // Clients that still wait must not queue behind the many closed flows of a busy service.
            connections.sort_by_key(|one| one.reset.flow.entry.is_closed());
            tickler.send(&mut connections, &PAUSES_MS, maps)?;

            while !connections.is_empty()
                && let Ok(first) = returned.recv()
            {
                let back: HashSet<u16> = returned.try_iter().chain([first]).map(|backend| backend.0).collect();
                let mut due: Vec<_> =
                    connections.extract_if(.., |one| back.contains(&one.reset.flow.entry.backend())).collect();
                tickler.send(&mut due, &PAUSES_MS, maps)?;
            }
            Ok(())
        })?;
        Ok(PendingResets(sender))
    }

    /// As [`Self::start`], for connections that a scan of the flow table has ended.
    pub fn reset(directory: &FilePath, desired: &DesiredTables, resets: Vec<Reset>) -> io::Result<()> {
        if resets.is_empty() {
            return Ok(());
        }
        let backends: HashSet<BackendId> = resets.iter().map(|reset| BackendId(reset.flow.entry.backend())).collect();
        Self::new(desired, backends.into_iter()).run_in_thread(directory, move |tickler, maps| {
            let mut connections: Vec<_> = resets.into_iter().map(Connection::new).collect();
            tickler.send(&mut connections, &RESET_PAUSES_MS, maps)
        })
    }

    /// Takes the tickles of a scan, and starts a thread that asks whether these connections still exist: the clients of
    /// idle ones, and both ends of unanswered ones.
    pub fn ask(directory: &FilePath, desired: &DesiredTables, scan: &mut ScanResult) -> io::Result<()> {
        let [idle, time_wait, unanswered] = [&mut scan.idle, &mut scan.time_wait, &mut scan.unanswered].map(mem::take);
        if idle.is_empty() && unanswered.is_empty() {
            return Ok(());
        }
        let backends: HashSet<_> =
            unanswered.iter().chain(&time_wait).map(|flow| BackendId(flow.entry.backend())).collect();
        let tickler = Self::new(desired, backends.into_iter());
        let LocalNode { hash_key, snat_sources, .. } = &desired.node;
        let places: Vec<_> =
            unanswered.iter().map(|flow| flow.port_place(hash_key, snat_sources, &desired.registry)).collect();
        tickler.run_in_thread(directory, move |tickler, maps| {
            let mut sockets = Sockets::default();
            for (burst, places) in unanswered.chunks(BURST).zip(places.chunks(BURST)) {
                for (flow, place) in burst.iter().zip(places) {
                    tickler.ask_backend(flow, *place, maps, &mut sockets)?;
                }
                thread::sleep(Duration::from_millis(1));
            }
            for burst in time_wait.chunks(BURST / END_TIME_WAIT.len()) {
                for flow in burst {
                    tickler.mark_if_closed(flow, maps);
                    tickler.tickle_backend(flow, &END_TIME_WAIT, maps, &mut sockets)?;
                }
                thread::sleep(Duration::from_millis(1));
            }
            for burst in unanswered.chunks(BURST).chain(idle.chunks(BURST)) {
                burst.iter().try_for_each(|flow| tickler.ask_client(flow, maps, &mut sockets))?;
                thread::sleep(Duration::from_millis(1));
            }
            Ok(())
        })
    }

    /// Sends the backend a keepalive. `place` is the index of the flow's source port in the port table of source NAT.
    fn ask_backend(&self, flow: &Flow, place: Option<u32>, maps: &Maps, sockets: &mut Sockets) -> Result<()> {
        let ports = maps.flows.ports(&self.node.hash_key, &self.node.idle, now());
        let numbers = place.and_then(|place| ports.numbers_of(flow, place));
        self.tickle_backend(flow, &[numbers.map_or(Segment::Ack, Segment::Keepalive)], maps, sockets)
    }

    fn ask_client(&self, flow: &Flow, maps: &Maps, sockets: &mut Sockets) -> io::Result<()> {
        self.mark_if_closed(flow, maps);
        // A masquerading router responds to a plain ACK with a RST of its own, although its client has the connection.
        sockets.tickle_client(flow, Segment::SynAck)
    }

    /// Marks a closed flow as ended, before a tickle. The client's response refreshes the flow entry, so the next
    /// connection from the same client port would otherwise stay on a draining backend.
    fn mark_if_closed(&self, flow: &Flow, maps: &Maps) {
        let hash = FlowHash::of(&self.node.hash_key, &flow.record.tuple, flow.v6);
        if flow.entry.is_closed()
            && let Some(cell) = maps.path_health.sequence_cell(SequenceCell::index(hash))
        {
            let (last_data, next) = cell.load(hash).map_or((0, 0), |known| (known.last_data, known.next));
            let seen_at_s = Timestamp::at(now()).seconds as u32;
            cell.store(hash, ClientSequence { last_data, next, seen_at_s, has_ended: true });
        }
    }

    fn new(desired: &DesiredTables, backends: impl Iterator<Item = BackendId>) -> Self {
        let registry = &desired.registry;
        let mut paths = HashMap::new();
        for backend in backends {
            let ids = registry.backends.get(&backend.0).into_iter().flat_map(|backend| backend.paths);
            paths.insert(backend, ids.filter_map(|id| registry.paths.get(&id).copied()).collect());
        }
        Self { node: desired.node, paths, interfaces: desired.interfaces.clone() }
    }

    fn run_in_thread(
        self,
        directory: &FilePath,
        run: impl FnOnce(&Self, &Maps) -> Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let directory = directory.to_owned();
        worker::spawn("tickle", move || {
            if let Err(error) = Maps::open(&directory).map_err(Into::into).and_then(|maps| run(&self, &maps)) {
                tracing::error!("cannot tickle or reset idle connections: {error:#}");
            }
        })?;
        Ok(())
    }

    /// Sends a segment to both ends of each connection after each pause.
    fn send(&self, connections: &mut [Connection], pauses_ms: &[u64], maps: &Maps) -> Result<()> {
        if connections.is_empty() {
            return Ok(());
        }
        let mut sockets = Sockets::default();
        for &pause in pauses_ms {
            thread::sleep(Duration::from_millis(pause));
            for burst in connections.chunks_mut(BURST) {
                burst.iter_mut().try_for_each(|connection| self.send_to_both_ends(connection, maps, &mut sockets))?;
                thread::sleep(Duration::from_millis(1));
            }
        }
        Ok(())
    }

    fn send_to_both_ends(&self, connection: &mut Connection, maps: &Maps, sockets: &mut Sockets) -> Result<()> {
        let flow = &connection.reset.flow;
        let hash = FlowHash::of(&self.node.hash_key, &flow.record.tuple, flow.v6);
        let cell = maps.path_health.sequence_cell(SequenceCell::index(hash));
        // If a new connection has reused the port, its sequence numbers must not be used: they would reset it.
        if !self.is_in_use_again(flow, maps) {
            connection.sequence = cell.and_then(|cell| cell.load(hash)).or(connection.sequence);
        }
        for segment in connection.segments_to_client() {
            sockets.tickle_client(flow, segment)?;
        }
        self.tickle_backend(flow, &connection.segments_to_backend(), maps, sockets)
    }

    /// Returns whether a flow is open on its backend, and XDP no longer resets the connections there.
    fn is_in_use_again(&self, flow: &Flow, maps: &Maps) -> bool {
        let backend = flow.entry.backend();
        let present = maps.flows.find(&self.node.hash_key, &flow.record.tuple, flow.v6);
        present.is_some_and(|present| present.entry.backend() == backend && !present.entry.is_closed())
            && maps.backend_state(BackendId(backend)).keeps_connections()
    }

    fn is_affected(&self, flow: &Flow) -> bool {
        flow.record.tuple.protocol == protocol::TCP
            && self.paths.contains_key(&BackendId(flow.entry.backend()))
            && flow.entry.is_assured()
            && !flow.entry.expired(&self.node.idle, now())
    }

    /// Sends over all paths, since the backend may have none that is marked alive.
    fn tickle_backend(&self, flow: &Flow, segments: &[Segment], maps: &Maps, sockets: &mut Sockets) -> Result<()> {
        let source = match flow.translated_source(&self.node.snat_sources) {
            Some(source) => source,
            // Its source address was removed.
            None if flow.record.binding.is_bound() => return Ok(()),
            None => flow.source(),
        };
        for path in &self.paths[&BackendId(flow.entry.backend())] {
            let interface =
                if path.kind == kind::LOCAL { LOOPBACK } else { self.interfaces[usize::from(path.interface)] };
            let target = as_translated(flow.destination(), path);
            let addresses = FrameAddresses {
                target_mac: mac_bytes(maps.neighbours.get(path.neighbour)),
                ..FrameAddresses::over(path, interface.mac, source.ip(), target.ip())
            };
            let frame = |segment: &Segment| tickle(&addresses, source.port(), target.port(), *segment);
            sockets.on_interface(interface.ifindex)?.send(&mut segments.iter().map(frame).collect::<Vec<_>>());
        }
        Ok(())
    }
}

#[derive(Default)]
struct Sockets {
    by_interface: HashMap<u32, PacketSocket>,
    v4: Option<Socket>,
    v6: Option<Socket>,
}

impl Sockets {
    fn on_interface(&mut self, ifindex: u32) -> io::Result<&PacketSocket> {
        Ok(match self.by_interface.entry(ifindex) {
            Entry::Occupied(socket) => socket.into_mut(),
            Entry::Vacant(place) => place.insert(PacketSocket::open(ifindex)?),
        })
    }

    /// Sends in the name of the VIP, by the kernel's route to the client.
    fn tickle_client(&mut self, flow: &Flow, segment: Segment) -> io::Result<()> {
        let client = flow.source();
        let cached = if client.is_ipv6() { &mut self.v6 } else { &mut self.v4 };
        let socket = match cached {
            Some(socket) => socket,
            none => none.insert(raw_socket(client)?),
        };
        let addresses = FrameAddresses::over(&Path::default(), 0, flow.destination().ip(), client.ip());
        let frame = tickle(&addresses, flow.destination().port(), client.port(), segment);
        let to = SocketAddr::new(client.ip(), 0).into();
        let packet = &frame[ETHERNET_HEADER_BYTES..];
        let mut sent = socket.send_to_with_flags(packet, &to, libc::MSG_DONTWAIT);
        // Packets to vanished neighbours fill the send buffer while they wait for ARP. Retry on a new socket, so that
        // they do not block the tickles to live clients.
        if sent.as_ref().is_err_and(|error| matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::ENOBUFS))) {
            *socket = raw_socket(client)?;
            sent = socket.send_to_with_flags(packet, &to, libc::MSG_DONTWAIT);
        }
        // A client without a route must not stop the others.
        if let Err(error) = sent {
            tracing::debug!(%client, %error, "cannot send a tickle ACK");
        }
        Ok(())
    }
}

/// Opens a socket on which the sender writes the IP header.
fn raw_socket(client: SocketAddr) -> io::Result<Socket> {
    Socket::new(Domain::for_address(client), Type::RAW, Some(libc::IPPROTO_RAW.into()))
}

/// Returns the address of a service, as the end of a path sees it.
fn as_translated(service: SocketAddr, path: &Path) -> SocketAddr {
    if !path.is_translated() {
        return service;
    }
    SocketAddr::new(ip(&path.remote, path.outer_v6 != 0), u16::from_be(path.backend_port(service.port().to_be())))
}

/// Returns the frame of a segment. The numbers of a tickle are zero.
fn tickle(addresses: &FrameAddresses, source_port: u16, destination_port: u16, segment: Segment) -> Vec<u8> {
    let plain = TcpHeader::new(source_port, destination_port, 0, u16::MAX);
    let header = match segment {
        Segment::Rst(sequence) => TcpHeader { rst: true, ..TcpHeader::new(source_port, destination_port, sequence, 0) },
        Segment::Ack => TcpHeader { ack: true, ..plain },
        Segment::Keepalive(numbers) => TcpHeader {
            ack: true,
            sequence_number: numbers.client.wrapping_sub(1),
            acknowledgment_number: numbers.backend.wrapping_sub(KEEPALIVE_ACK_LAG_BYTES),
            ..plain
        },
        Segment::Syn(sequence_number) => TcpHeader { syn: true, sequence_number, ..plain },
        Segment::SynAck => TcpHeader { syn: true, ack: true, ..plain },
    };
    let mut frame = Vec::new();
    write_payload(&mut frame, addresses, &Payload::new(protocol::TCP, &header.to_bytes()));
    frame
}
