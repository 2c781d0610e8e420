//! Removes the data from a SYN whose connection needs its flow entry: one with source NAT or a scheduler.
//!
//! If the route moves before such a SYN is retransmitted, a second node opens the connection, on another socket. With TCP
//! Fast Open, both sockets would accept the data. The client sends data that the SYN-ACK does not acknowledge again after
//! the handshake (RFC 7413, section 4.2.2).

use super::context::{PacketContext, Summation};
use super::summation;
use crate::packet::headers::{Ipv4, Tcp};
use crate::packet::{Frame, Packet, PacketKind, checksum, protocol};
use crate::verifier::barrier_ref;

/// Bytes of the longest TCP header, rounded up to the chunks of the summation.
const HEADER_MAX: u32 = 64;

/// Truncates a SYN behind its TCP header. `None` if the frame cannot be resized.
#[inline(always)]
pub(super) fn remove<F: Frame>(frame: &mut F, context: &mut PacketContext) -> Option<()> {
    let packet = &mut context.packet;
    if !packet.is_syn() || !matches!(packet.kind, PacketKind::Unfragmented) {
        return Some(());
    }
    let header_len = u16::from(frame.read::<Tcp>(packet.l4.into())?.data_offset >> 4) * 4;
    let len = packet.l4 - packet.l3 + header_len;
    if len >= packet.l3_len {
        return Some(());
    }
    frame.truncate(usize::from(packet.l3 + len))?;
    packet.l3_len = len;

    let context = barrier_ref(context);
    let Packet { l3, l4, l3_len, v6, ref tuple, .. } = context.packet;
    if v6 {
        frame.write(usize::from(l3) + 4, (l3_len - 40).to_be())?;
    } else {
        frame.update(l3.into(), |ip: &mut Ipv4| {
            ip.checksum = checksum::update(ip.checksum, ip.total_len, l3_len.to_be());
            ip.total_len = l3_len.to_be();
        })?;
    }
    let header_len = usize::from(l3_len - (l4 - l3));
    let field = usize::from(l4) + core::mem::offset_of!(Tcp, checksum);
    frame.write(field, checksum::fold(checksum::pseudo_header(&tuple.src, &tuple.dst, protocol::TCP, header_len)))?;
    context.summation = Summation::new(l4.into(), header_len, field);
    summation::finish::<F, HEADER_MAX>(frame, context)
}
