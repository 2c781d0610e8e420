//! The checksummed frame around Raft records on disk, and around messages between agents.
//!
//! ```text
//! kind (1) | version (1) | flags (1) | 0 | length (4) | key (8) | payload | CRC-32C (4)
//! ```
//!
//! The *key* says what the payload belongs to, such as a cluster id. A reader checks the checksum, the kind and the key
//! before it decodes the payload.
//!
//! Numbers are little-endian. Header and checksum have the same layout in every version. So damage can be distinguished
//! from an unknown version. Large configurations are compressed: they have many megabytes, and must be on the voters' disks
//! before they are committed.
//!
//! A payload that will get new fields is JSON. Bulk data whose layout is frozen is `postcard`, which has no field names.
//! [`Kind::has_named_fields`] says which is which. Each has its own functions, so that no type is compiled for both.

use std::borrow::Cow;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::version::{ClusterVersion, SupportedVersions};

/// Kind of a frame's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Kind {
    /// The cluster, node and disk that a log belongs to.
    Identity = 1,
    /// Term, vote, and the extent of the log.
    Position = 2,
    /// A state with its log index and term.
    Snapshot = 3,
    Entry = 4,
    /// Term and checksum of a log entry, stored apart from it.
    Mark = 5,
    /// A command in a log entry.
    Command = 6,
    /// A message between Raft nodes.
    Message = 7,
    /// A node's report to the leader.
    Report = 8,
    /// A command that a member sends to the leader to propose.
    Ask = 9,
    /// The leader's response.
    Response = 10,
    /// A node's flow report: counts on draining backends, and ejections.
    Tally = 11,
    /// A request to another agent.
    PeerRequest = 12,
    /// The reply to it.
    PeerReply = 13,
    /// A batch of flows.
    Flows = 14,
    /// The response to it.
    FlowsResponse = 15,
    /// Objects and text of the running configuration.
    Content = 18,
}

impl Kind {
    /// Returns whether the payload is JSON. Long JSON is compressed.
    pub(crate) const fn has_named_fields(self) -> bool {
        match self {
            Self::Snapshot
            | Self::Content
            | Self::Command
            | Self::Report
            | Self::Ask
            | Self::Response
            | Self::Tally
            | Self::PeerRequest
            | Self::PeerReply => true,
            Self::Identity
            | Self::Position
            | Self::Entry
            | Self::Mark
            | Self::Message
            | Self::Flows
            | Self::FlowsResponse => false,
        }
    }
}

/// Why a frame is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("damaged: wrong checksum")]
    Damaged,
    /// A newer version wrote it.
    #[error("unknown format {found}, this version reads formats up to {known}: upgrade this node")]
    Newer { found: u8, known: u8 },
    /// The writer has changed the format without raising its version.
    #[error("unknown variant of format {format}: run the release that wrote it")]
    UnknownContent { format: u8 },
    /// The frame is intact, but has another kind or key than expected.
    #[error("valid checksum, but wrong kind, key or cluster")]
    Foreign,
}

/// Newest format that this build reads.
const VERSION: u8 = SupportedVersions::OWN.newest.0;
/// Length of a frame's header, in bytes.
pub const HEADER: usize = 16;
/// Offsets in the header.
const FORMAT: usize = 1;
const FLAGS: usize = 2;
/// Flag for a payload that is compressed by LZ4, and starts with its uncompressed length.
const COMPRESSED: u8 = 1;
/// Longest payload that is not compressed.
const PLAIN_BYTES: usize = 16 << 10;
/// Longest payload after decompression. A configuration file has at most 64 MiB.
const PAYLOAD_BYTES: usize = 256 << 20;
/// Length of the checksum at a frame's end, in bytes.
pub const CHECKSUM: usize = 4;

/// Encodes a payload as JSON that every version can read.
pub fn seal(kind: Kind, key: u64, payload: &impl Serialize) -> Vec<u8> {
    seal_for(ClusterVersion::FIRST, kind, key, payload)
}

/// Encodes a payload as JSON whose reader must support `version`.
pub fn seal_for(version: ClusterVersion, kind: Kind, key: u64, payload: &impl Serialize) -> Vec<u8> {
    debug_assert!(kind.has_named_fields());
    let mut frame = header(version, kind, key);
    serde_json::to_writer(&mut frame, payload).expect("all keys of maps are strings or numbers");
    finish(compress(frame))
}

/// Encodes a payload as `postcard`.
pub fn seal_packed(kind: Kind, key: u64, payload: &impl Serialize) -> Vec<u8> {
    debug_assert!(!kind.has_named_fields());
    let frame = header(ClusterVersion::FIRST, kind, key);
    finish(postcard::to_extend(payload, frame).expect("all payload types have known lengths"))
}

/// Checks a frame and decodes its JSON.
pub fn open<T: DeserializeOwned>(kind: Kind, key: u64, frame: &[u8]) -> Result<T, FrameError> {
    debug_assert!(kind.has_named_fields());
    serde_json::from_slice(&payload(kind, key, frame)?).map_err(|_| unknown_content(frame))
}

/// Checks a frame and decodes its `postcard`.
pub fn open_packed<T: DeserializeOwned>(kind: Kind, key: u64, frame: &[u8]) -> Result<T, FrameError> {
    debug_assert!(!kind.has_named_fields());
    unpack(&payload(kind, key, frame)?).ok_or_else(|| unknown_content(frame))
}

/// Starts a frame. [`finish`] fills in its length.
fn header(version: ClusterVersion, kind: Kind, key: u64) -> Vec<u8> {
    let mut frame = vec![kind as u8, version.0, 0, 0, 0, 0, 0, 0];
    frame.extend(key.to_le_bytes());
    frame
}

fn compress(mut frame: Vec<u8>) -> Vec<u8> {
    if frame.len() <= HEADER + PLAIN_BYTES {
        return frame;
    }
    frame[FLAGS] = COMPRESSED;
    let compressed = lz4_flex::compress_prepend_size(&frame[HEADER..]);
    frame.truncate(HEADER);
    frame.extend(compressed);
    frame
}

fn finish(mut frame: Vec<u8>) -> Vec<u8> {
    let length = (frame.len() - HEADER) as u32;
    frame[4..8].copy_from_slice(&length.to_le_bytes());
    let checksum = crc32c::crc32c(&frame);
    frame.extend(checksum.to_le_bytes());
    frame
}

/// Checks a frame, and returns its payload without compression.
fn payload(kind: Kind, key: u64, frame: &[u8]) -> Result<Cow<'_, [u8]>, FrameError> {
    let payload = verified_payload(frame)?;
    if !has_kind(frame, kind) || self::key(frame) != Some(key) {
        return Err(FrameError::Foreign);
    }
    match frame[FLAGS] {
        0 => Ok(Cow::Borrowed(payload)),
        COMPRESSED => decompress(payload).map(Cow::Owned).ok_or_else(|| unknown_content(frame)),
        _ => Err(unknown_content(frame)),
    }
}

/// Returns the error for an intact frame that cannot be decoded.
fn unknown_content(frame: &[u8]) -> FrameError {
    FrameError::UnknownContent { format: frame[FORMAT] }
}

/// Decodes `postcard` that fills all of `bytes`.
fn unpack<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

/// Bulk data inside JSON, for `#[serde(with)]`: one string, which is Base64 of `postcard`. The layout of its type is
/// frozen. With field names, the slot table would be five times as long.
pub(crate) mod packed {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::{DeserializeOwned, Error as _};
    use serde::ser::Error as _;
    use serde::{Deserialize as _, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &impl Serialize, serializer: S) -> Result<S::Ok, S::Error> {
        let bytes = postcard::to_stdvec(value).map_err(S::Error::custom)?;
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub(crate) fn deserialize<'de, T: DeserializeOwned, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)?;
        super::unpack(&bytes).ok_or_else(|| D::Error::custom("invalid packed data"))
    }
}

fn decompress(payload: &[u8]) -> Option<Vec<u8>> {
    let (length, _) = lz4_flex::block::uncompressed_size(payload).ok()?;
    if length > PAYLOAD_BYTES { None } else { lz4_flex::decompress_size_prepended(payload).ok() }
}

/// Returns whether the header names this kind. The frame is not checked.
pub fn has_kind(frame: &[u8], kind: Kind) -> bool {
    frame.first() == Some(&(kind as u8))
}

/// Returns the key in the header. The frame is not checked.
pub fn key(frame: &[u8]) -> Option<u64> {
    frame.get(8..HEADER)?.try_into().ok().map(u64::from_le_bytes)
}

/// Checks the length, the checksum and the format of a frame of any kind, and returns its payload.
pub fn verified_payload(frame: &[u8]) -> Result<&[u8], FrameError> {
    let (body, checksum) = frame.split_last_chunk::<CHECKSUM>().ok_or(FrameError::Damaged)?;
    let (header, payload) = body.split_first_chunk::<HEADER>().ok_or(FrameError::Damaged)?;
    let length = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
    if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) || length as usize != payload.len() {
        return Err(FrameError::Damaged);
    }
    if header[FORMAT] > VERSION {
        return Err(FrameError::Newer { found: header[FORMAT], known: VERSION });
    }
    Ok(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opened_frame_equals_the_sealed_payload() {
        let frame = seal_packed(Kind::Entry, 7, &(1u8, "text".to_owned()));
        assert_eq!(open_packed(Kind::Entry, 7, &frame), Ok((1u8, "text".to_owned())));
        assert_eq!(open_packed::<(u8, String)>(Kind::Entry, 8, &frame), Err(FrameError::Foreign));
        assert_eq!(open_packed::<(u8, String)>(Kind::Mark, 7, &frame), Err(FrameError::Foreign));
        assert_eq!(open_packed::<u8>(Kind::Entry, 7, &frame), Err(FrameError::UnknownContent { format: 1 }));
    }

    #[test]
    fn long_payload_is_compressed() {
        let text = "[[pool.backend]]\n".repeat(100_000);
        let frame = seal(Kind::Command, 7, &text);
        assert!(frame.len() < text.len() / 50, "{} bytes of {}", frame.len(), text.len());
        assert_eq!(open(Kind::Command, 7, &frame), Ok(text));
        let mut endless = frame;
        endless[HEADER..HEADER + 4].copy_from_slice(&u32::MAX.to_le_bytes());
        let body = endless.len() - CHECKSUM;
        let checksum = crc32c::crc32c(&endless[..body]);
        endless[body..].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(open::<String>(Kind::Command, 7, &endless), Err(FrameError::UnknownContent { format: 1 }));
    }

    #[test]
    fn flipped_bits_and_truncation_are_detected() {
        let frame = seal_packed(Kind::Position, 0, &[3u64, 300, 70_000]);
        for bit in 0..frame.len() * 8 {
            let mut damaged = frame.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(open_packed::<[u64; 3]>(Kind::Position, 0, &damaged), Err(FrameError::Damaged), "bit {bit}");
        }
        for length in 0..frame.len() {
            assert_eq!(open_packed::<[u64; 3]>(Kind::Position, 0, &frame[..length]), Err(FrameError::Damaged));
        }
    }

    #[test]
    fn newer_format_is_not_reported_as_damage() {
        let mut frame = seal(Kind::Command, 0, &1u8);
        frame[1] = 9;
        let body = frame.len() - CHECKSUM;
        let checksum = crc32c::crc32c(&frame[..body]);
        frame[body..].copy_from_slice(&checksum.to_le_bytes());
        let rejected = open::<u8>(Kind::Command, 0, &frame).unwrap_err();
        assert_eq!(rejected, FrameError::Newer { found: 9, known: VERSION });
        assert!(rejected.to_string().contains("upgrade this node"));
    }
}
