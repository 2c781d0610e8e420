//! The framing of the [journal](super::journal). It distinguishes a write torn by a power cut from corruption.
//!
//! ```text
//! 0xff | length (4 bytes, little-endian) | its CRC-32C (4) | CRC-32C of the payload (4) | payload | 0xff
//! ```
//!
//! Frames overwrite zeros, and a disk writes whole sectors. So a torn frame has nothing but zeros in one of its sectors.
//! With its two marks, no written frame has that, even after a flipped bit. Durable zeros follow every frame, so a file
//! that ends without them was cut short.

use std::io;

use crc32c::crc32c;

const MARK: u8 = 0xff;
const HEADER_BYTES: usize = 13;
pub(super) const SECTOR: usize = 512;

/// Most frames that are not durable at one time. Each of a few threads syncs its frame before it adds another.
const UNSYNCED_MAX: usize = 4;

/// What a journal contains.
pub(super) struct Frames<'a> {
    /// `None` stands for one or more damaged frames.
    pub(super) payloads: Vec<Option<&'a [u8]>>,
    /// Where the next frame belongs.
    pub(super) end: usize,
}

pub(super) fn encode(payload: &[u8]) -> io::Result<Vec<u8>> {
    let length = u32::try_from(payload.len()).map_err(io::Error::other)?.to_le_bytes();
    Ok([&[MARK][..], &length, &crc32c(&length).to_le_bytes(), &crc32c(payload).to_le_bytes(), payload, &[MARK]]
        .concat())
}

/// Reads the frames from an offset on. A torn frame ends them, and a damaged one does not.
pub(super) fn decode(bytes: &[u8], mut at: usize) -> Frames<'_> {
    let mut payloads = Vec::new();
    while at + HEADER_BYTES <= bytes.len() {
        if let Some(payload) = payload(&bytes[at..]) {
            payloads.push(Some(payload));
            at += HEADER_BYTES + payload.len() + 1;
            continue;
        }

        // This frame is invalid. It is torn only if it has an unwritten sector, and few valid frames follow it.
        let mut later = (at..bytes.len()).filter(|start| payload(&bytes[*start..]).is_some());
        let next = later.next();
        let frame_end = at + length(&bytes[at..]).map_or(HEADER_BYTES, |length| HEADER_BYTES + length + 1);
        if is_unwritten(bytes, at, frame_end) && later.nth(UNSYNCED_MAX - 1).is_none() {
            return Frames { payloads, end: at };
        }
        payloads.push(None);
        let written_end = || bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        at = next.unwrap_or_else(|| written_end().max(frame_end));
    }
    payloads.push(None);
    Frames { payloads, end: at }
}

/// Returns the length of the first frame's payload, if its header is intact.
fn length(bytes: &[u8]) -> Option<usize> {
    let (length, rest) = bytes.strip_prefix(&[MARK])?.split_first_chunk()?;
    rest.starts_with(&crc32c(length).to_le_bytes()).then_some(u32::from_le_bytes(*length) as usize)
}

fn payload(bytes: &[u8]) -> Option<&[u8]> {
    let length = length(bytes)?;
    let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
    let (payload, rest) = rest.split_at_checked(length)?;
    (rest.starts_with(&[MARK]) && header.ends_with(&crc32c(payload).to_le_bytes())).then_some(payload)
}

/// Returns whether a sector between two offsets was not written. One flipped bit in its zeros does not count.
fn is_unwritten(bytes: &[u8], start: usize, end: usize) -> bool {
    if end > bytes.len() {
        return false;
    }
    (start / SECTOR..end.div_ceil(SECTOR)).any(|sector| {
        let part = &bytes[start.max(sector * SECTOR)..bytes.len().min((sector + 1) * SECTOR)];
        part.iter().map(|byte| byte.count_ones()).sum::<u32>() <= 1
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a journal with payloads of these lengths, and where its frames end.
    fn journal(lengths: &[usize]) -> (Vec<u8>, usize) {
        let mut bytes: Vec<u8> = lengths.iter().flat_map(|length| encode(&vec![1; *length]).unwrap()).collect();
        let end = bytes.len();
        bytes.resize(end + SECTOR, 0);
        (bytes, end)
    }

    fn count_intact_and_damaged(bytes: &[u8]) -> (usize, usize) {
        let Frames { payloads, .. } = decode(bytes, 0);
        let intact = payloads.iter().flatten().count();
        (intact, payloads.len() - intact)
    }

    #[test]
    fn each_flipped_bit_in_a_frame_is_damage_and_spares_the_other_frames() {
        let (bytes, end) = journal(&[497, 256, 230]);
        for bit in 0..8 * bytes.len() {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(count_intact_and_damaged(&flipped), if bit / 8 < end { (2, 1) } else { (3, 0) }, "bit {bit}");
        }
    }

    #[test]
    fn any_missing_sectors_of_the_last_frames_are_no_damage() {
        for first in 480..520 {
            let durable = journal(&[first]).1;
            for missing in 0..16 {
                let (mut bytes, end) = journal(&[first, 700, 500]);
                (durable..end).filter(|at| missing >> (at / SECTOR) & 1 == 1).for_each(|at| bytes[at] = 0);
                assert!(matches!(count_intact_and_damaged(&bytes), (1.., 0)), "{first} bytes, sectors {missing:b}");
            }
        }
    }

    #[test]
    fn journal_that_is_cut_short_is_damaged_unless_it_has_lost_only_zeros() {
        let (bytes, end) = journal(&[497, 256, 230]);
        for length in 0..bytes.len() {
            let (_, damaged) = count_intact_and_damaged(&bytes[..length]);
            assert_eq!(damaged > 0, length < end + HEADER_BYTES, "{length} bytes");
        }
    }

    #[test]
    fn erased_sector_before_many_frames_is_damage() {
        let (mut bytes, _) = journal(&[114; 16]);
        bytes[SECTOR..2 * SECTOR].fill(0);
        assert_eq!(count_intact_and_damaged(&bytes), (12, 1));
    }
}
