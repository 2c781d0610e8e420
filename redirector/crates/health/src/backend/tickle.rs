//! Ends connections at both ends, also those that are waiting: those of a fenced backend, and those that source NAT has
//! given up.
//!
//! A reset needs the exact sequence number (RFC 5961, section 3), which only source NAT tracks. Otherwise each end gets a
//! *tickle ACK*, as in CTDB and Pacemaker's portblock. TCP responds to a segment outside its window with an ACK that has
//! the right numbers (RFC 9293, section 3.10.7.4):
//!
//! ```text
//! tickle ─► client  ─ ACK ─► XDP ─ RST ─► client
//! tickle ─► backend ─ ACK ─► client, which has no such connection any more ─ RST ─► XDP ─► backend
//! ```
//!
//! A tickle cannot harm a connection that works. A firewall that checks TCP windows drops it.

use std::collections::HashSet;
use std::collections::hash_map::{Entry, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::path::Path as FilePath;
use std::time::Duration;
use std::{io, thread};

use anyhow::Result;
use etherparse::TcpHeader;
use redirector_base::clock::now;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_base::worker;
use redirector_dataplane::maps::Maps;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::{LocalNode, Path, XdpInterface};
use redirector_policy::backend::BackendId;
use redirector_tables::address::ip;
use redirector_tables::desired::DesiredTables;
use redirector_tables::flows::{Flow, Reset};
use socket2::{Domain, Socket, Type};

use crate::path_frame::{FrameAddresses, Payload, octets, write_payload};

/// The pause before each round. The first one lets the other nodes fence the backend too. Linux responds to one tickle in
/// 500 ms, and the backend's tickle works only after the client's.
const PAUSES_MS: [u64; 5] = [100, 600, 600, 2000, 5000];

/// The same for connections that source NAT has given up. The second round replaces a lost segment.
const RESET_PAUSES_MS: [u64; 2] = [0, 600];

/// Connections for each millisecond. Their responses must not flood the nodes.
const BURST: usize = 64;

/// Index of `lo` in every network namespace.
const LOOPBACK: XdpInterface = XdpInterface { mac: 0, ifindex: 1, mtu: 0 };

const ETHERNET_HEADER_BYTES: usize = 14;

/// The tickles for some backends.
pub struct Tickler {
    node: LocalNode,
    /// The paths of each backend.
    paths: HashMap<BackendId, Vec<Path>>,
    interfaces: Vec<XdpInterface>,
}

impl Tickler {
    /// Starts a thread for the tracked connections of these backends, if there are any backends. It ends by itself after
    /// some seconds. `directory` has the pinned maps.
    ///
    /// # Errors
    /// The thread cannot start.
    pub fn start(
        directory: &FilePath,
        desired: &DesiredTables,
        backends: impl Iterator<Item = BackendId>,
    ) -> io::Result<()> {
        Self::spawn(directory, desired, backends, |tickler, maps| {
            // Also closed flows: a client that has got its reset has left an open connection on the backend.
            let flows = maps.flows.iter(&tickler.node.hash_key).filter(|flow| tickler.is_affected(flow));
            let resets: Vec<Reset> = flows.map(|flow| Reset { flow, numbers: None }).collect();
            tickler.send(&resets, &PAUSES_MS, maps)
        })
    }

    /// As [`Self::start`], for connections that a scan of the flow table has ended.
    ///
    /// # Errors
    /// The thread cannot start.
    pub fn reset(directory: &FilePath, desired: &DesiredTables, resets: Vec<Reset>) -> io::Result<()> {
        let backends: HashSet<BackendId> = resets.iter().map(|reset| BackendId(reset.flow.entry.backend())).collect();
        Self::spawn(directory, desired, backends.into_iter(), move |tickler, maps| {
            tickler.send(&resets, &RESET_PAUSES_MS, maps)
        })
    }

    fn spawn(
        directory: &FilePath,
        desired: &DesiredTables,
        backends: impl Iterator<Item = BackendId>,
        run: impl FnOnce(&Self, &Maps) -> Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let registry = &desired.registry;
        let mut paths = HashMap::new();
        for backend in backends {
            let ids = registry.backends.get(&backend.0).into_iter().flat_map(|backend| backend.paths);
            paths.insert(backend, ids.filter_map(|id| registry.paths.get(&id).copied()).collect());
        }
        if paths.is_empty() {
            return Ok(());
        }

        let directory = directory.to_owned();
        let tickler = Self { node: desired.node, paths, interfaces: desired.interfaces.clone() };
        worker::spawn("tickle", move || {
            if let Err(error) = Maps::open(&directory).map_err(Into::into).and_then(|maps| run(&tickler, &maps)) {
                tracing::error!("cannot reset idle connections: {error:#}");
            }
        })?;
        Ok(())
    }

    /// Sends a segment to both ends of each connection after each pause.
    fn send(&self, resets: &[Reset], pauses_ms: &[u64], maps: &Maps) -> Result<()> {
        if resets.is_empty() {
            return Ok(());
        }
        let mut sockets = Sockets::default();
        for &pause in pauses_ms {
            thread::sleep(Duration::from_millis(pause));
            for burst in resets.chunks(BURST) {
                for Reset { flow, numbers } in burst {
                    sockets.tickle_client(flow, numbers.map(|numbers| numbers.backend))?;
                    self.tickle_backend(flow, numbers.map(|numbers| numbers.client), maps, &mut sockets)?;
                }
                thread::sleep(Duration::from_millis(1));
            }
        }
        Ok(())
    }

    fn is_affected(&self, flow: &Flow) -> bool {
        flow.record.tuple.protocol == protocol::TCP
            && self.paths.contains_key(&BackendId(flow.entry.backend()))
            && flow.entry.is_assured()
            && !flow.entry.expired(&self.node.idle, now())
    }

    /// Uses all paths, since none of them may count as alive.
    fn tickle_backend(&self, flow: &Flow, sequence: Option<u32>, maps: &Maps, sockets: &mut Sockets) -> Result<()> {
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
                target_mac: octets(maps.neighbours.get(&path.neighbour, 0)?),
                ..FrameAddresses::over(path, interface.mac, source.ip(), target.ip())
            };
            let frame = tickle(&addresses, source.port(), target.port(), sequence);
            sockets.on_interface(interface.ifindex)?.send(&mut [frame]);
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
    fn tickle_client(&mut self, flow: &Flow, sequence: Option<u32>) -> io::Result<()> {
        let client = flow.source();
        let socket = match if client.is_ipv6() { &mut self.v6 } else { &mut self.v4 } {
            Some(socket) => socket,
            // With `IPPROTO_RAW`, the sender writes the IP header.
            none => none.insert(Socket::new(Domain::for_address(client), Type::RAW, Some(libc::IPPROTO_RAW.into()))?),
        };
        let addresses = FrameAddresses::over(&Path::default(), 0, flow.destination().ip(), client.ip());
        let frame = tickle(&addresses, flow.destination().port(), client.port(), sequence);
        let to = SocketAddr::new(client.ip(), 0).into();
        // A client without a route must not stop the others.
        if let Err(error) = socket.send_to_with_flags(&frame[ETHERNET_HEADER_BYTES..], &to, libc::MSG_DONTWAIT) {
            tracing::debug!(%client, %error, "cannot send a tickle ACK");
        }
        Ok(())
    }
}

/// Returns the address of a service, as the end of a path sees it.
fn as_translated(service: SocketAddr, path: &Path) -> SocketAddr {
    let backend: IpAddr = ip(&path.remote, path.outer_v6 != 0);
    match (path.kind, u16::from_be(path.remote_port)) {
        (kind::NAT | kind::SNAT, 0) => SocketAddr::new(backend, service.port()),
        (kind::NAT | kind::SNAT, port) => SocketAddr::new(backend, port),
        _ => service,
    }
}

/// Returns the frame of a RST with this sequence number. Without one, it is an ACK whose numbers are zero.
fn tickle(addresses: &FrameAddresses, source_port: u16, destination_port: u16, sequence: Option<u32>) -> Vec<u8> {
    let header = match sequence {
        Some(sequence) => TcpHeader { rst: true, ..TcpHeader::new(source_port, destination_port, sequence, 0) },
        None => TcpHeader { ack: true, ..TcpHeader::new(source_port, destination_port, 0, u16::MAX) },
    };
    let bytes = &header.to_bytes();
    let payload =
        Payload { protocol: protocol::TCP, traffic_class: 0, ttl: 64, identification: 0, bytes, checksum_at: 16 };
    let mut frame = Vec::new();
    write_payload(&mut frame, addresses, &payload);
    frame
}
