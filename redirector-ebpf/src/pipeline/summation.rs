//! Computes the Internet checksum over a variable part of a packet, in a loop that the verifier accepts.

use super::context::{PacketContext, Summation};
use crate::packet::Frame;
use crate::packet::checksum::{fold, halves};
use crate::verifier::{barrier_index, barrier_ref};

/// Bytes that one round adds.
const CHUNK: u32 = 32;

/// Runs the summation in the context, and writes the checksum. `None` if the bytes are not in linear memory, or are
/// more than `LEN_MAX`.
#[inline(always)]
pub(super) fn finish<F: Frame, const LEN_MAX: u32>(frame: &mut F, context: &mut PacketContext) -> Option<()> {
    let sum_of = |words: [u32; 4]| halves(words[0]) + halves(words[1]) + halves(words[2]) + halves(words[3]);
    // A whole word, since older verifiers lose count when half of one is spilled.
    let mut round = 0_usize;
    while round < (LEN_MAX / CHUNK) as usize
        && add(context, CHUNK, |at| Some(sum_of(frame.read(at)?) + sum_of(frame.read(at + 16)?)))?
    {
        round = barrier_index(round + 1);
    }

    // The rest is shorter than a chunk, so each power of two fits at most once.
    add(context, 16, |at| frame.read(at).map(sum_of))?;
    add(context, 8, |at| Some(halves(frame.read(at)?) + halves(frame.read(at + 4)?)))?;
    add(context, 4, |at| frame.read(at).map(halves))?;
    add(context, 2, |at| frame.read::<u16>(at).map(u32::from))?;
    // Read with the byte before it, since the verifier does not accept the check for a single one.
    add(context, 1, |at| frame.read::<u16>(at - 1).map(|pair| u16::from_ne_bytes([pair.to_ne_bytes()[1], 0]).into()))?;

    let Summation { at, end, sum, field } = barrier_ref(context).summation;
    if at != end {
        return None;
    }
    let checksum = !fold(sum);
    frame.write(field as usize, if checksum == 0 { 0xffff } else { checksum })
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
