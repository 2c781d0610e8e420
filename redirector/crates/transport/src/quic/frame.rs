//! Wire format of frames. This module does no I/O.
//!
//! Numbers are big-endian.
//!
//! ```text
//! offset  bytes  field
//!      0      4  magic, "RDTP"
//!      4      1  protocol version
//!      5      1  channel: 0 consensus, 1 flows, 2 control
//!      6      1  kind: 0 one-way, 1 request, 2 response, 3 accepted, 4 go-away
//!      7      1  0
//!      8      4  length of the payload in bytes, at most 16 MiB
//!     12         payload
//! ```
//!
//! There is no checksum: QUIC authenticates every byte.

use redirector_policy::version::ProtocolVersion;

use super::Channel;

/// Protocol version of this node.
pub(super) const VERSION: u8 = ProtocolVersion::OWN.0;

/// Bytes before the payload.
pub(super) const HEADER: usize = 12;

/// Longest payload, in bytes.
pub(crate) const PAYLOAD_MAX: usize = 16 << 20;

const MAGIC: [u8; 4] = *b"RDTP";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    OneWay,
    /// Message that needs a response.
    Request,
    /// Response to a request.
    Response,
    /// First frame on an accepted connection. The connection can be used after it.
    Accepted,
    /// There is a newer connection: use it for sending. This one closes soon.
    GoAway,
}

/// Why a frame was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("the data starts with {0:02x?} instead of \"RDTP\"")]
    Magic([u8; 4]),
    #[error("the peer uses protocol version {theirs}, this node uses version {VERSION}: upgrade the older node")]
    Version { theirs: u8 },
    #[error("invalid value {value} in header field {field}")]
    Field { field: &'static str, value: u8 },
    #[error("the payload has {0} bytes, the limit is {PAYLOAD_MAX}")]
    Oversized(usize),
    #[error("the frame ends after {present} of {promised} bytes")]
    Truncated { present: usize, promised: usize },
    #[error("{0} unexpected bytes follow the frame")]
    Trailing(usize),
    #[error("the frame's kind or channel is not allowed on this stream")]
    Misplaced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) channel: Channel,
    pub(super) kind: Kind,
    /// Length of the payload in bytes.
    pub(super) length: usize,
}

impl Header {
    pub(super) fn read(bytes: &[u8; HEADER]) -> Result<Self, FrameError> {
        let &[m0, m1, m2, m3, version, channel, kind, zero, l0, l1, l2, l3] = bytes;
        let magic = [m0, m1, m2, m3];
        if magic != MAGIC {
            return Err(FrameError::Magic(magic));
        }
        if version != VERSION {
            return Err(FrameError::Version { theirs: version });
        }
        let invalid = |field, value| FrameError::Field { field, value };
        let channel = *Channel::ALL.get(usize::from(channel)).ok_or_else(|| invalid("channel", channel))?;
        let kind = *Kind::ALL.get(usize::from(kind)).ok_or_else(|| invalid("kind", kind))?;
        if zero != 0 {
            return Err(invalid("7", zero));
        }
        let length = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
        // Otherwise a damaged header could make the reader allocate 4 GiB.
        if length > PAYLOAD_MAX {
            return Err(FrameError::Oversized(length));
        }
        Ok(Self { channel, kind, length })
    }

    pub(super) fn check(&self, payload: &[u8]) -> Result<(), FrameError> {
        if payload.len() < self.length {
            let present = HEADER + payload.len();
            let promised = HEADER + self.length;
            return Err(FrameError::Truncated { present, promised });
        }
        if payload.len() > self.length {
            return Err(FrameError::Trailing(payload.len() - self.length));
        }
        Ok(())
    }
}

/// Returns whether a payload fits into a frame.
pub(super) fn check_length(payload: &[u8]) -> Result<(), FrameError> {
    if payload.len() <= PAYLOAD_MAX { Ok(()) } else { Err(FrameError::Oversized(payload.len())) }
}

pub(super) fn header(channel: Channel, kind: Kind, payload: &[u8]) -> [u8; HEADER] {
    let mut bytes = [0; HEADER];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4..7].copy_from_slice(&[VERSION, channel.byte(), kind as u8]);
    bytes[8..].copy_from_slice(&(payload.len() as u32).to_be_bytes());
    bytes
}

impl Channel {
    /// All channels, ordered by their number.
    pub(crate) const ALL: [Self; 3] = [Self::Consensus, Self::Flows, Self::Control];

    /// Returns the channel's number in a frame.
    pub(super) fn byte(self) -> u8 {
        self as u8
    }
}

impl Kind {
    /// All kinds, ordered by their number.
    pub(super) const ALL: [Self; 5] = [Self::OneWay, Self::Request, Self::Response, Self::Accepted, Self::GoAway];
}
