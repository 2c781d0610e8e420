//! Detects a running cluster that still has this host as a member, so that `init` does not create a second cluster.
//!
//! A reinstalled host has neither keys nor addresses of its peers. But the peers keep sending heartbeats to it, and keep
//! dialling its agent. If the host has a new MAC address, they send to the old one until their neighbour entries
//! expire, which takes up to a minute. So it announces its addresses while it listens.

use std::net::{IpAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use redirector_base::clock::TimeExt as _;
use redirector_base::net::arp_nd::socket::Segment;
use redirector_base::netlink;
use redirector_base::worker::runtime;
use redirector_dataplane::host_addresses::is_reachable;
use redirector_ebpf::abi::HEARTBEAT_PORT;
use redirector_ebpf::heartbeat::{self, Heartbeat, HeartbeatKind};
use redirector_transport::quic;
use redirector_types::net::announcement_len;
use redirector_types::net::interface::Interface;
use redirector_types::time::Time;

/// How long to listen. A witness sends no heartbeats, and its QUIC connection attempts are up to 3.5 s apart.
const LISTEN_TIME: Duration = Duration::from_secs(4);

/// An announcement may be lost, so it is repeated.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The first datagram of a QUIC client has at least this size (RFC 9000, section 14.1).
const QUIC_INITIAL_BYTES: usize = 1200;

/// Fails if a member of a cluster sends to this host.
pub(super) fn ensure_none(agent_port: u16) -> Result<()> {
    let interfaces = runtime()?.block_on(netlink::interfaces())?;
    let Some(peer) = listen(agent_port, &segments(&interfaces)?) else { return Ok(()) };
    bail!(
        "nothing was changed: this host belongs to a cluster that still runs, since {peer} keeps calling it. To return it \
         to that cluster:\n  \
         1. run `redirector pki token` on {peer}, or on another node\n  \
         2. run the command that it prints here, with `--replace`\n\
         If {peer} is no member of this host's cluster, add `--force`"
    )
}

/// Returns the first member that is heard.
fn listen(agent_port: u16, segments: &[(&Interface, Segment)]) -> Option<IpAddr> {
    // An agent on this host may use one of the ports. Either of them is enough to notice a cluster.
    let heartbeats = bind(HEARTBEAT_PORT);
    let dials = bind(agent_port);
    let deadline = Time::now() + LISTEN_TIME;
    let mut next_announcement = Time::now();
    while Time::now() < deadline {
        if Time::now() >= next_announcement {
            segments.iter().for_each(|(interface, segment)| announce(interface, segment));
            next_announcement = Time::now() + ANNOUNCE_INTERVAL;
        }
        let by_heartbeat = heartbeats.as_ref().and_then(|socket| sender(socket, is_heartbeat_of_peer));
        let peer = by_heartbeat.or_else(|| sender(dials.as_ref()?, is_quic_initial));
        if peer.is_some() {
            return peer;
        }
        thread::sleep(POLL_INTERVAL);
    }
    None
}

fn bind(port: u16) -> Option<UdpSocket> {
    quic::bind(port).ok().filter(|socket| socket.set_nonblocking(true).is_ok())
}

/// Returns the interfaces at which members may reach this host, each with its sockets.
fn segments(interfaces: &[Interface]) -> Result<Vec<(&Interface, Segment)>> {
    let with_neighbours =
        interfaces.iter().filter(|interface| is_reachable(interface) && interface.carrier && interface.mac != [0; 6]);
    let mut segments = Vec::new();
    for interface in with_neighbours.filter(|interface| !interface.addresses.is_empty()) {
        let segment = Segment::open(&interface.name, interface.mac)
            .with_context(|| format!("cannot look for a cluster on {}: try `sudo`", interface.name))?;
        segments.push((interface, segment));
    }
    Ok(segments)
}

/// Updates the neighbour entries of peers and routers, by gratuitous ARP and unsolicited neighbour advertisements.
fn announce(interface: &Interface, segment: &Segment) {
    for &(address, _) in &interface.addresses {
        for frame in 0..announcement_len(address) {
            // A frame that cannot be sent is like a lost one.
            let _ = segment.announce(address, frame);
        }
    }
}

/// Reads one datagram, and returns its sender if it passes the check. Members send from the port that they send to.
fn sender(socket: &UdpSocket, is_of_member: fn(&[u8]) -> bool) -> Option<IpAddr> {
    let mut datagram = [0; QUIC_INITIAL_BYTES];
    let (length, source) = socket.recv_from(&mut datagram).ok()?;
    let is_member = source.port() == socket.local_addr().ok()?.port() && is_of_member(&datagram[..length]);
    is_member.then(|| source.ip().to_canonical())
}

/// Accepts only heartbeats between nodes. Path heartbeats to a backend have another kind, and imply no membership.
fn is_heartbeat_of_peer(datagram: &[u8]) -> bool {
    let Some(first) = datagram.first_chunk::<8>() else { return false };
    datagram.len() == heartbeat::BYTES
        && Heartbeat::is_magic(u64::from_le_bytes(*first))
        && first[3] == HeartbeatKind::Request as u8
}

/// An Initial packet has a long header of type 0 (RFC 9000, section 17.2.2).
fn is_quic_initial(datagram: &[u8]) -> bool {
    datagram.len() >= QUIC_INITIAL_BYTES && datagram[0] & 0b1011_0000 == 0b1000_0000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packets_for_a_member_count() {
        let padded = |start: &[u8], length| [start, &vec![0; length - start.len()]].concat();
        assert!(is_heartbeat_of_peer(&padded(b"RB\x01\x01", 128)));
        assert!(!is_heartbeat_of_peer(&padded(b"RB\x01\x03", 128)), "a backend gets these");
        assert!(!is_heartbeat_of_peer(b"RB\x01\x01") && !is_heartbeat_of_peer(&[1; 128]));
        assert!(is_quic_initial(&padded(&[0xc3], 1200)));
        assert!(!is_quic_initial(&padded(&[0x43], 1200)) && !is_quic_initial(&[0xc3]) && !is_quic_initial(&[]));
    }
}
