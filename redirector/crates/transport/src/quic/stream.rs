//! Reads and writes frames on QUIC streams.

use quinn::{ReadError, ReadExactError, RecvStream, SendStream, VarInt, WriteError};

use super::frame::{self, FrameError, HEADER, Header, Kind};
use super::{Channel, code};

/// Memory reserved for a payload before its data arrives. So a peer cannot occupy memory by only announcing a long
/// payload.
const PREALLOCATED_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) enum FrameReadError {
    /// The frame is invalid.
    Frame(FrameError),
    /// The peer reset the stream.
    Reset(VarInt),
    /// The connection is closed.
    Lost,
}

impl From<FrameError> for FrameReadError {
    fn from(error: FrameError) -> Self {
        Self::Frame(error)
    }
}

impl From<ReadError> for FrameReadError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset(code) => Self::Reset(code),
            _ => Self::Lost,
        }
    }
}

/// A stream that is reset, instead of finished, if it is dropped within a frame. So the reader does not count a damaged
/// frame.
pub(super) struct FrameStream {
    stream: SendStream,
    is_mid_frame: bool,
}

impl FrameStream {
    pub(super) fn new(stream: SendStream) -> Self {
        Self { stream, is_mid_frame: false }
    }

    /// Writes a frame. The caller has checked the payload's length.
    pub(super) async fn write(&mut self, channel: Channel, kind: Kind, payload: &[u8]) -> Result<(), WriteError> {
        self.is_mid_frame = true;
        self.stream.write_all(&frame::header(channel, kind, payload)).await?;
        self.stream.write_all(payload).await?;
        self.is_mid_frame = false;
        Ok(())
    }
}

impl Drop for FrameStream {
    fn drop(&mut self) {
        if self.is_mid_frame {
            // The stream may have ended already.
            let _ = self.stream.reset(code::ABANDONED);
        }
    }
}

/// Reads a frame, whose kind must be one of `kinds`. If `channel` is given, the frame must be of that channel. Returns
/// `None` at the end of the stream.
pub(super) async fn read_frame(
    stream: &mut RecvStream,
    kinds: &[Kind],
    channel: Option<Channel>,
) -> Result<Option<(Header, Vec<u8>)>, FrameReadError> {
    let mut bytes = [0; HEADER];
    match stream.read_exact(&mut bytes).await {
        Ok(()) => {}
        Err(ReadExactError::FinishedEarly(0)) => return Ok(None),
        Err(ReadExactError::FinishedEarly(present)) => {
            return Err(FrameError::Truncated { present, promised: HEADER }.into());
        }
        Err(ReadExactError::ReadError(error)) => return Err(error.into()),
    }
    let header = Header::read(&bytes)?;
    if !kinds.contains(&header.kind) || channel.is_some_and(|channel| channel != header.channel) {
        return Err(FrameError::Misplaced.into());
    }
    let mut payload = Vec::with_capacity(header.length.min(PREALLOCATED_BYTES_MAX));
    while payload.len() < header.length {
        match stream.read_chunk(header.length - payload.len(), true).await? {
            Some(chunk) => payload.extend_from_slice(&chunk.bytes),
            None => break,
        }
    }
    header.check(&payload)?;
    Ok(Some((header, payload)))
}

/// Reads a frame that must be the last one on its stream.
pub(super) async fn read_last_frame(
    stream: &mut RecvStream,
    kind: Kind,
    channel: Option<Channel>,
) -> Result<(Channel, Vec<u8>), FrameReadError> {
    let Some((header, payload)) = read_frame(stream, &[kind], channel).await? else {
        return Err(FrameError::Truncated { present: 0, promised: HEADER }.into());
    };
    match stream.read_chunk(usize::MAX, true).await? {
        Some(chunk) => Err(FrameError::Trailing(chunk.bytes.len()).into()),
        None => Ok((header.channel, payload)),
    }
}
