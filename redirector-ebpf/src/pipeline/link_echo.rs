//! Replies to link echoes, with which a peer measures its own link. Unlike a ping, an echo is subject to neither this
//! host's firewall nor its ICMP rate limit.
//!
//! An echo is a UDP datagram to the heartbeat port, with another length and no checksum. It begins with a [`header`].

use crate::heartbeat::{HeartbeatKind, VERSION};
use crate::packet::headers::{Ethernet, Ipv4, Ipv6, Mac, Ports};
use crate::packet::{Frame, Packet};
use crate::reason::Reason;
use crate::tables::Tables;

/// Offsets from the start of the UDP header.
const KIND: usize = 8 + 3;
const SENDER: usize = 8 + 4;
const RECEIVER: usize = 8 + 5;

/// Returns the start of a request. It has the layout of a [heartbeat](crate::heartbeat).
pub const fn header(sender: u8, receiver: u8) -> [u8; 8] {
    [b'R', b'B', VERSION, HeartbeatKind::EchoRequest as u8, sender, receiver, 0, 0]
}

/// Replies to a packet that is no valid heartbeat, if it is an echo request.
#[inline(always)]
pub(super) fn respond<F: Frame, T: Tables>(frame: &mut F, tables: &T, packet: &Packet, own_mac: u64) -> Reason {
    let is_request = frame.read::<u8>(usize::from(packet.l4) + KIND) == Some(HeartbeatKind::EchoRequest as u8);
    if is_request && reply(frame, tables, packet, own_mac).is_some() {
        Reason::LinkEchoReplied
    } else {
        Reason::HeartbeatMalformed
    }
}

/// Turns a request into its reply. `None` unless its source is a peer, so that replies cannot flood another host.
#[inline(always)]
fn reply<F: Frame, T: Tables>(frame: &mut F, tables: &T, packet: &Packet, own_mac: u64) -> Option<()> {
    let l3 = usize::from(packet.l3);
    let l4 = usize::from(packet.l4);
    let peer = tables.peer(frame.read(l4 + SENDER)?)?;
    if !peer.remote.same(&packet.tuple.src) || frame.read::<u8>(l4 + RECEIVER)? != tables.node()?.id {
        return None;
    }
    // A reply gets no reply, so a forged request cannot circle between two nodes.
    frame.write(l4 + KIND, HeartbeatKind::EchoReply as u8)?;
    frame.update(l4, |ports: &mut Ports| (ports.src, ports.dst) = (ports.dst, ports.src))?;
    if packet.v6 {
        frame.update(l3, |ip: &mut Ipv6| (ip.src, ip.dst) = (ip.dst, ip.src))?;
    } else {
        frame.update(l3, |ip: &mut Ipv4| (ip.src, ip.dst) = (ip.dst, ip.src))?;
    }
    frame.update(0, |ethernet: &mut Ethernet| (ethernet.dst, ethernet.src) = (ethernet.src, Mac::from_word(own_mac)))
}
