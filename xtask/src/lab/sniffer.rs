//! Records the real route of the first packet of each TCP flow.
//!
//! It reads the frames that the bridge or router delivers to the hosts, and no data of the redirectors. So it can
//! verify what they report.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, ensure};

use super::stub::index;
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

static BUFFER_BYTES: libc::c_int = 32 << 20;
// Enough for all headers that are parsed.
const SNAP_BYTES: usize = 256;
const GUE_PORT: u16 = 6080;
/// UDP port of forward headers, and bytes from there to the inner packet.
const FORWARD_HEADER: (u16, usize) = (4199, 32);
static TIMEOUT: libc::timeval = libc::timeval { tv_sec: 0, tv_usec: 100_000 };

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
        let mut macs = HashMap::new();
        for role in topology.hosts() {
            let name = role.name(topology.fabric);
            for between in topology.fabrics_of(role) {
                macs.insert(role.end(topology.fabric, *between), (role.mac_on(*between), name.clone()));
            }
            macs.insert(name.clone(), (role.mac_bytes(), name));
        }
        let nodes = topology.hosts().into_iter().filter(|role| matches!(role, Role::Node(_)));
        let nodes = nodes.flat_map(|node| {
            node.addresses()
                .into_iter()
                .chain(Between::ALL.into_iter().flat_map(move |between| node.addresses_on(between)))
        });
        let nodes: BTreeSet<IpAddr> = nodes.collect();
        let (stop, routes) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::default()));
        let thread = lab.role(Role::Fabric).run(|| -> Result<_> {
            let socket = open().context("cannot open the packet socket")?;
            let macs = macs.into_iter().map(|(end, host)| Ok((index(&end)?, host))).collect::<Result<Ends>>()?;
            let (stop, routes) = (stop.clone(), routes.clone());
            Ok(thread::spawn(move || record_routes(&socket, &macs, &nodes, &stop, &routes)))
        })??;
        Ok(Self { stop, routes, thread })
    }

    /// Returns the last host that has received a flow's first packet so far.
    pub fn last_hop(&self, flow: &Flow) -> Option<String> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner).get(flow)?.hops.last().cloned()
    }

    /// Returns the routes of all frames delivered so far. Fails if frames were missed, since routes would have gaps.
    pub fn finish(self) -> Result<Routes> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload))?;
        Ok(self.routes.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }
}

fn open() -> io::Result<OwnedFd> {
    // SAFETY: integers in, the descriptor is checked and owned; then options whose values outlive the calls.
    unsafe {
        let every = i32::from((libc::ETH_P_ALL as u16).to_be());
        let fd = libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, every);
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        let socket = OwnedFd::from_raw_fd(fd);
        let size = size_of_val(&BUFFER_BYTES) as u32;
        let mut set =
            libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, (&raw const BUFFER_BYTES).cast(), size);
        let size = size_of_val(&TIMEOUT) as u32;
        set |= libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_RCVTIMEO, (&raw const TIMEOUT).cast(), size);
        if set < 0 { Err(io::Error::last_os_error()) } else { Ok(socket) }
    }
}

/// Records the routes of clients' flows. Those of `nodes` are service checks.
fn record_routes(
    socket: &OwnedFd,
    macs: &Ends,
    nodes: &BTreeSet<IpAddr>,
    stop: &AtomicBool,
    routes: &Mutex<Routes>,
) -> Result<()> {
    let mut buffer = [0; SNAP_BYTES];
    loop {
        // After `stop`, read until the socket is empty. On a busy machine this thread may be far behind.
        let is_stopping = stop.load(Ordering::Relaxed);
        let (frame, end) = match next_frame(socket, &mut buffer, if is_stopping { libc::MSG_DONTWAIT } else { 0 }) {
            Ok(Some(frame_and_end)) => frame_and_end,
            Ok(None) => continue,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && is_stopping => break,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error).context("reading from the packet socket"),
        };
        // A bridge may flood a frame to all hosts. Count only the host that it is addressed to.
        let Some((_, host)) = macs.get(&end).filter(|(mac, _)| frame.starts_with(mac)) else { continue };
        let Some((flow, tunnelled)) = syn_flow(frame).filter(|(flow, _)| !nodes.contains(&flow.0.ip())) else {
            continue;
        };
        let mut routes = routes.lock().unwrap_or_else(PoisonError::into_inner);
        let route = routes.entry(flow).or_default();
        if route.hops.last() != Some(host) {
            route.hops.push(host.clone());
        }
        route.tunnelled = tunnelled;
    }
    let missed = missed(socket)?;
    ensure!(missed == 0, "{missed} frames were missed: the machine is too busy");
    Ok(())
}

/// Returns the next frame, and the fabric's interface that sends it. `None` for a frame that the fabric receives.
fn next_frame<'a>(socket: &OwnedFd, buffer: &'a mut [u8], flags: i32) -> io::Result<Option<(&'a [u8], u32)>> {
    // SAFETY: all bytes zero is a valid address; pointers and lengths are of live buffers.
    let (length, from) = unsafe {
        let mut from: libc::sockaddr_ll = std::mem::zeroed();
        let mut size = size_of_val(&from) as u32;
        let (data, space) = (buffer.as_mut_ptr().cast(), buffer.len());
        (libc::recvfrom(socket.as_raw_fd(), data, space, flags, (&raw mut from).cast(), &raw mut size), from)
    };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
    Ok((from.sll_pkttype == libc::PACKET_OUTGOING).then_some((&buffer[..length], from.sll_ifindex as u32)))
}

/// Returns how many frames did not fit into the buffer.
fn missed(socket: &OwnedFd) -> io::Result<u32> {
    let mut statistics = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
    let mut size = size_of_val(&statistics) as u32;
    // SAFETY: the value and its length are live.
    let got = unsafe {
        let value = (&raw mut statistics).cast();
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_PACKET, libc::PACKET_STATISTICS, value, &raw mut size)
    };
    if got < 0 { Err(io::Error::last_os_error()) } else { Ok(statistics.tp_drops) }
}

/// If the frame contains a SYN, returns its flow, and whether it is in a tunnel.
fn syn_flow(frame: &[u8]) -> Option<(Flow, bool)> {
    let mut at = 12;
    let mut ethertype = word(frame, at)?;
    while ethertype == 0x8100 || ethertype == 0x88a8 {
        at += 4;
        ethertype = word(frame, at)?;
    }
    let packet = frame.get(at + 2..)?;
    match ethertype {
        0x0800 => ip(packet, 4, false),
        0x86dd => ip(packet, 41, false),
        _ => None,
    }
}

/// As [`syn_flow`], for an IP packet. `kind` is its protocol number inside a tunnel: 4 for IPv4, 41 for IPv6.
fn ip(packet: &[u8], kind: u8, tunnelled: bool) -> Option<(Flow, bool)> {
    let (protocol, client, server, payload) = if kind == 4 {
        let address = |at| Some(Ipv4Addr::from(<[u8; 4]>::try_from(packet.get(at..at + 4)?).ok()?).into());
        (*packet.get(9)?, address(12)?, address(16)?, packet.get(usize::from(packet[0] & 15) * 4..)?)
    } else {
        let address = |at| Some(Ipv6Addr::from(<[u8; 16]>::try_from(packet.get(at..at + 16)?).ok()?).into());
        (*packet.get(6)?, address(8)?, address(24)?, packet.get(40..)?)
    };
    match protocol {
        6 => {
            // SYN without ACK
            let is_syn = payload.get(13)? & 0x12 == 0x02;
            let flow = (SocketAddr::new(client, word(payload, 0)?), SocketAddr::new(server, word(payload, 2)?));
            is_syn.then_some((flow, tunnelled))
        }
        4 | 41 if !tunnelled => ip(payload, protocol, true),
        17 if !tunnelled && word(payload, 2)? == FORWARD_HEADER.0 => {
            let inner = payload.get(FORWARD_HEADER.1..)?;
            ip(inner, if inner.first()? >> 4 == 4 { 4 } else { 41 }, false)
        }
        17 if !tunnelled && word(payload, 2)? == GUE_PORT => ip(payload.get(12..)?, *payload.get(9)?, true),
        _ => None,
    }
}

fn word(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes([*bytes.get(at)?, *bytes.get(at + 1)?]))
}
