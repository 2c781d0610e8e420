//! *Unfinished* checksums: those that the sender has left to its NIC's offloading (`CHECKSUM_PARTIAL`).
//!
//! Between containers or virtual machines of one host, packets pass no NIC. The kernel notes the unfinished checksum
//! beside the packet, and forgets it when XDP sends the packet. XDP cannot read that mark, but the field then holds the
//! sum of the pseudo-header. One finished checksum in 65,536 has this value too, which shows when it is computed again.

use super::rewrite::checksum_offset;
use crate::packet::checksum::{fold, pseudo_header};
use crate::packet::{Address, Frame, Packet, PacketKind};
use crate::pipeline::context::{PacketContext, Summation};
use crate::pipeline::summation;
use crate::verifier::barrier_ref;

/// Bounds the loop for the verifier. With pages of 4 KiB, longer packets are not in linear memory. Larger pages do not
/// raise the limit.
const SUMMED_BYTES_MAX: u32 = 4096;

/// Returns whether the checksum of a TCP or UDP packet is unfinished.
#[inline(always)]
pub(in crate::pipeline) fn is_unfinished<F: Frame>(frame: &F, packet: &Packet) -> bool {
    matches!(packet.kind, PacketKind::Unfragmented)
        && frame.read::<u16>(checksum_at(packet))
            == Some(pseudo_header_sum(packet, &packet.tuple.src, &packet.tuple.dst))
}

/// Writes the unfinished checksum for other addresses. For packets that the kernel gets.
#[inline(always)]
pub(super) fn restart<F: Frame>(frame: &mut F, packet: &Packet, source: &Address, destination: &Address) -> Option<()> {
    frame.write(checksum_at(packet), pseudo_header_sum(packet, source, destination))
}

/// Finishes the checksum, unless the packet `is_for_kernel`, which still knows that it is unfinished. Returns whether it
/// needs a [`restart`] for that reason. `None` if it cannot be finished.
#[inline(always)]
pub(super) fn finish_or_defer<F: Frame>(
    frame: &mut F,
    context: &mut PacketContext,
    is_for_kernel: impl Fn(&PacketContext) -> bool,
) -> Option<bool> {
    if !is_unfinished(frame, &context.packet) {
        return Some(false);
    }
    let is_summed = finish(frame, context).is_some();
    let context = barrier_ref(context);
    if !is_for_kernel(context) {
        return is_summed.then_some(false);
    }
    // If the value has not changed, the checksum was finished already, and a restart would corrupt it.
    Some(!is_summed || !is_unfinished(frame, &context.packet))
}

/// Finishes the checksum, as a NIC would.
#[inline(always)]
fn finish<F: Frame>(frame: &mut F, context: &mut PacketContext) -> Option<()> {
    let Packet { l3, l4, l3_len, .. } = context.packet;
    context.summation = Summation::new(l4.into(), (l3_len - (l4 - l3)).into(), checksum_at(&context.packet));
    summation::finish::<F, SUMMED_BYTES_MAX>(frame, context)
}

#[inline(always)]
fn checksum_at(packet: &Packet) -> usize {
    usize::from(packet.l4) + checksum_offset(packet.tuple.protocol)
}

/// Returns the value of an unfinished checksum.
#[inline(always)]
fn pseudo_header_sum(packet: &Packet, source: &Address, destination: &Address) -> u16 {
    let len = packet.l3_len - (packet.l4 - packet.l3);
    fold(pseudo_header(source, destination, packet.tuple.protocol, len.into()))
}
