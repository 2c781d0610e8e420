//! Checksums that the sender has left to its card.
//!
//! Between containers or virtual machines of one host, no card comes. The kernel remembers that beside the packet, and
//! forgets it when XDP sends the packet. XDP cannot read that mark, but the field then holds the sum of the
//! pseudo-header. If a finished checksum has this value by chance, it is only computed again.

use super::rewrite::checksum_offset;
use crate::packet::checksum::{fold, halves, pseudo_header};
use crate::packet::{Address, Frame, Packet, PacketKind};
use crate::pipeline::context::{PacketContext, Summation};
use crate::verifier::barrier_ref;

/// Bytes that one round adds, and the rounds for one page. Longer packets are not in linear memory.
const CHUNK: u32 = 32;
const CHUNKS_MAX: u32 = 4096 / CHUNK;

/// Returns whether the checksum of a TCP or UDP packet is unfinished.
#[inline(always)]
pub(in crate::pipeline) fn is_unfinished<F: Frame>(frame: &F, packet: &Packet) -> bool {
    matches!(packet.kind, PacketKind::Unfragmented)
        && frame.read::<u16>(field(packet)) == Some(start(packet, &packet.tuple.src))
}

/// Writes the unfinished checksum for another source address. For packets that the kernel gets.
#[inline(always)]
pub(super) fn restart<F: Frame>(frame: &mut F, packet: &Packet, source: &Address) -> Option<()> {
    frame.write(field(packet), start(packet, source))
}

/// Finishes the checksum, as a card would.
#[inline(always)]
pub(super) fn finish<F: Frame>(frame: &mut F, context: &mut PacketContext) -> Option<()> {
    let Packet { l3, l4, l3_len, .. } = context.packet;
    context.summation = Summation { at: l4.into(), end: u32::from(l3) + u32::from(l3_len), sum: 0 };
    let sum_of = |words: [u32; 4]| halves(words[0]) + halves(words[1]) + halves(words[2]) + halves(words[3]);
    let mut round = 0;
    while round < CHUNKS_MAX && add(context, CHUNK, |at| Some(sum_of(frame.read(at)?) + sum_of(frame.read(at + 16)?)))?
    {
        round += 1;
    }
    add(context, 16, |at| frame.read(at).map(sum_of))?;
    add(context, 8, |at| Some(halves(frame.read(at)?) + halves(frame.read(at + 4)?)))?;
    add(context, 4, |at| frame.read(at).map(halves))?;
    add(context, 2, |at| frame.read::<u16>(at).map(u32::from))?;
    // Read with the byte before it, since the verifier does not accept the check for a single one.
    add(context, 1, |at| frame.read::<u16>(at - 1).map(|pair| u16::from_ne_bytes([pair.to_ne_bytes()[1], 0]).into()))?;
    let context = barrier_ref(context);
    let Summation { at, end, sum } = context.summation;
    if at != end {
        return None;
    }
    let checksum = !fold(sum);
    frame.write(field(&context.packet), if checksum == 0 { 0xffff } else { checksum })
}

/// Adds the next `len` bytes, if so many are left. Returns whether it did.
#[inline(always)]
fn add(context: &mut PacketContext, len: u32, sum_at: impl Fn(usize) -> Option<u32>) -> Option<bool> {
    let summation = &mut barrier_ref(context).summation;
    if summation.at + len > summation.end {
        return Some(false);
    }
    summation.sum += sum_at(summation.at as usize)?;
    summation.at += len;
    Some(true)
}

#[inline(always)]
fn field(packet: &Packet) -> usize {
    usize::from(packet.l4) + checksum_offset(packet.tuple.protocol)
}

/// Returns the value of an unfinished checksum.
#[inline(always)]
fn start(packet: &Packet, source: &Address) -> u16 {
    let len = packet.l3_len - (packet.l4 - packet.l3);
    fold(pseudo_header(source, &packet.tuple.dst, packet.tuple.protocol, len.into()))
}
