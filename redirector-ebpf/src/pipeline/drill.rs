//! Failover drills: the node acts as if it were dead, until a deadline that the timer enforces.
//!
//! It drops what it would respond to or serve: heartbeats of nodes, BFD, ARP and neighbour discovery for VIPs, packets
//! to VIPs, and replies to translate. All other packets reach the kernel, so the operator's session and the health
//! checks of backends keep working.

use crate::packet::headers::Udp;
use crate::packet::{Frame, Packet, protocol};
use crate::reason::Reason;
use crate::tables::Tables;

/// The ports of BFD over one hop (RFC 5881), and over several (RFC 5883).
const BFD_PORTS: [u16; 2] = [3784, 4784];

/// Whether a drill makes this node unreachable.
#[inline(always)]
pub fn is_in_drill<T: Tables>(tables: &T) -> bool {
    tables.node().is_some_and(|node| node.is_in_drill != 0)
}

/// Drops a client's packet, and records the time. The last drop marks the end of the outage for clients.
#[inline(always)]
pub fn lose_packet<T: Tables>(tables: &T) -> Reason {
    if let Some(status) = tables.local_status() {
        status.last_loss.store(tables.now_precise());
    }
    Reason::Drill
}

/// Whether a packet that is not for a VIP is a BFD packet.
#[inline(always)]
pub fn is_bfd<F: Frame>(frame: &F, packet: &Packet) -> bool {
    let is_to_bfd = |udp: Udp| udp.ports.dst == BFD_PORTS[0].to_be() || udp.ports.dst == BFD_PORTS[1].to_be();
    packet.tuple.protocol == protocol::UDP
        && !packet.is_fragment()
        && frame.read::<Udp>(usize::from(packet.l4)).is_some_and(is_to_bfd)
}
