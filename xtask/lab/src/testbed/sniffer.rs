//! Records the real route of the first packet of each TCP flow.
//!
//! It reads the frames that the bridge or router delivers to the hosts, and no data of the redirectors. So it can
//! verify what they report.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use redirector_base::net::interface::index;
use redirector_base::net::packet::{IpPacket, port};
use redirector_base::net::packet_socket;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use socket2::{Socket, Type};

use super::{Between, Lab, Role};

/// Client and server of a TCP flow.
pub type Flow = (SocketAddr, SocketAddr);

/// The hosts that received a flow's first packet, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedRoute {
    /// Names of nodes, then of a backend.
    pub hops: Vec<String>,
    /// Whether it reached the last hop in a tunnel.
    pub tunnelled: bool,
}

const BUFFER_BYTES: usize = 32 << 20;
// Enough for all headers that are parsed.
const SNAP_BYTES: usize = 256;
const GUE_PORT: u16 = 6080;
/// UDP port of forward headers, and bytes from there to the inner packet.
const FORWARD_PORT: u16 = 4199;
const FORWARD_HEADER_BYTES: usize = 32;
/// Ethertypes of packets between nodes that have a mark in place of their IP version.
const MARKED_IPV4: u16 = 0x88b5;
const MARKED_IPV6: u16 = 0x88b6;
const TIMEOUT: Duration = Duration::from_millis(100);

/// MAC address and name of each host, by the index of the fabric's interface to it.
type Ends = HashMap<u32, ([u8; 6], String)>;

type Routes = BTreeMap<Flow, ObservedRoute>;

#[derive(Debug)]
pub struct Sniffer {
    stop: Arc<AtomicBool>,
    routes: Arc<Mutex<Routes>>,
    thread: JoinHandle<Result<()>>,
}

impl Sniffer {
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let topology = lab.topology();
        let mut nodes = BTreeSet::new();
        for node in (1..=topology.nodes).map(Role::Node) {
            nodes.extend([node.addresses(), node.addresses_on(Between::A), node.addresses_on(Between::B)].concat());
        }
        let mut macs = HashMap::new();
        for role in topology.hosts() {
            let name = role.name(topology.fabric);
            for between in topology.fabrics_of(role) {
                macs.insert(role.end(topology.fabric, *between), (role.mac_on(*between), name.clone()));
            }
            macs.insert(name.clone(), (role.mac_bytes(), name));
        }
        let stop = Arc::new(AtomicBool::new(false));
        let routes = Arc::new(Mutex::default());
        let thread = lab.role(Role::Fabric).run(|| -> Result<_> {
            let socket = open().context("cannot open the packet socket")?;
            let macs = macs.into_iter().map(|(end, host)| Ok((index(&end)?, host))).collect::<Result<Ends>>()?;
            let stop = stop.clone();
            let routes = routes.clone();
            Ok(thread::spawn(move || record_routes(&socket, &macs, &nodes, &stop, &routes)))
        })??;
        Ok(Self { stop, routes, thread })
    }

    /// Returns the last host that has received a flow's first packet so far.
    pub fn last_hop(&self, flow: &Flow) -> Option<String> {
        self.routes.lock().get(flow)?.hops.last().cloned()
    }

    /// Returns the routes of all frames delivered so far.
    pub fn finish(self) -> Result<Routes> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload))?;
        Ok(self.routes.lock().clone())
    }
}

fn open() -> io::Result<Socket> {
    let socket = packet_socket::open(Type::RAW, libc::ETH_P_ALL)?;
    set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

/// Records the routes of clients' flows. Those of `nodes` are L4 checks.
fn record_routes(
    socket: &Socket,
    macs: &Ends,
    nodes: &BTreeSet<IpAddr>,
    stop: &AtomicBool,
    routes: &Mutex<Routes>,
) -> Result<()> {
    let mut buffer = [0; SNAP_BYTES];
    loop {
        // After `stop`, read until the socket is empty. On a busy machine this thread may be far behind.
        let is_stopping = stop.load(Ordering::Relaxed);
        let flags = if is_stopping { libc::MSG_DONTWAIT } else { 0 };
        let (frame, end) = match packet_socket::capture(socket, &mut buffer, flags) {
            // The fabric delivers a frame to a host by sending it.
            Ok(capture) if capture.is_outgoing => (&buffer[..capture.length], capture.interface),
            Ok(_) => continue,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && is_stopping => break,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error).context("reading from the packet socket"),
        };
        // A bridge may flood a frame to all hosts. Count only the host that it is addressed to.
        let Some((_, host)) = macs.get(&end).filter(|(mac, _)| frame.starts_with(mac)) else { continue };
        let Some((flow, tunnelled)) = syn_flow(frame).filter(|(flow, _)| !nodes.contains(&flow.0.ip())) else {
            continue;
        };
        let mut routes = routes.lock();
        let route = routes.entry(flow).or_default();
        if route.hops.last() != Some(host) {
            route.hops.push(host.clone());
        }
        route.tunnelled = tunnelled;
    }
    let missed = packet_socket::take_drops(socket)?;
    ensure!(missed == 0, "{missed} frames were missed: the machine is too busy");
    Ok(())
}

/// If the frame contains a SYN, returns its flow, and whether it is in a tunnel.
fn syn_flow(frame: &[u8]) -> Option<(Flow, bool)> {
    let mut at = 12;
    let mut ethertype = port(frame, at)?;
    while ethertype == 0x8100 || ethertype == 0x88a8 {
        at += 4;
        ethertype = port(frame, at)?;
    }
    let version = match ethertype {
        0x0800 | MARKED_IPV4 => 4,
        0x86dd | MARKED_IPV6 => 6,
        _ => return None,
    };
    let (first, rest) = frame.get(at + 2..)?.split_first()?;
    syn_in_packet(&[&[version << 4 | first & 0xf], rest].concat(), false)
}

/// As [`syn_flow`], for an IP packet.
fn syn_in_packet(packet: &[u8], tunnelled: bool) -> Option<(Flow, bool)> {
    let IpPacket { source, target, protocol, bytes, .. } = IpPacket::read(packet)?;
    match (i32::from(protocol), port(bytes, 2)?) {
        (libc::IPPROTO_TCP, target_port) => {
            let is_syn_without_ack = bytes.get(13)? & 0x12 == 0x02;
            let flow = (SocketAddr::new(source, port(bytes, 0)?), SocketAddr::new(target, target_port));
            is_syn_without_ack.then_some((flow, tunnelled))
        }
        _ if tunnelled => None,
        (libc::IPPROTO_IPIP | libc::IPPROTO_IPV6, _) => syn_in_packet(bytes, true),
        (libc::IPPROTO_UDP, FORWARD_PORT) => syn_in_packet(bytes.get(FORWARD_HEADER_BYTES..)?, false),
        (libc::IPPROTO_UDP, GUE_PORT) => syn_in_packet(bytes.get(12..)?, true),
        _ => None,
    }
}
