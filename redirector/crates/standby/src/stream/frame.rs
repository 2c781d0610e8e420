//! Frames between two instances. Numbers are little-endian.
//!
//! ```text
//! number of the change (8 bytes) | length (4) | CRC-32C of the payload (4) | payload, as `postcard`
//! ```
//!
//! QUIC protects the wire. The checksum protects a change while it waits in the memory of either host.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Longest payload. It has room for all checkpoints, or for a listing of two million files.
const PAYLOAD_MAX: usize = 256 << 20;

/// An encoded payload with its checksum.
#[derive(Debug)]
pub(crate) struct Frame {
    payload: Vec<u8>,
    checksum: u32,
}

impl Frame {
    pub(crate) fn encode(value: &impl Serialize) -> Self {
        let payload = postcard::to_stdvec(value).expect("all payload types have known lengths");
        Self { checksum: crc32c::crc32c(&payload), payload }
    }

    pub(crate) fn decode<T: DeserializeOwned>(&self) -> io::Result<T> {
        if crc32c::crc32c(&self.payload) != self.checksum {
            return Err(io::Error::other("a change is damaged: its checksum is wrong"));
        }
        postcard::from_bytes(&self.payload).map_err(|error| io::Error::other(format!("cannot read a change: {error}")))
    }

    /// Returns its size in bytes.
    pub(crate) fn size(&self) -> usize {
        self.payload.len()
    }

    pub(crate) async fn write(&self, sequence: u64, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        check_length(self.payload.len())?;
        let length = self.payload.len() as u32;
        stream
            .write_all(&[&sequence.to_le_bytes()[..], &length.to_le_bytes(), &self.checksum.to_le_bytes()].concat())
            .await?;
        stream.write_all(&self.payload).await
    }

    pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<(u64, Self)> {
        let sequence = stream.read_u64_le().await?;
        let length = stream.read_u32_le().await? as usize;
        let checksum = stream.read_u32_le().await?;
        check_length(length)?;
        let mut payload = vec![0; length];
        stream.read_exact(&mut payload).await?;
        Ok((sequence, Self { payload, checksum }))
    }
}

/// Sends a value that is no change, such as a part of the handshake. Its sequence number is 0.
pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), value: &impl Serialize) -> io::Result<()> {
    Frame::encode(value).write(0, stream).await
}

/// Receives a value of [`send`].
pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let (_, frame) = Frame::read(stream).await?;
    frame.decode()
}

fn check_length(length: usize) -> io::Result<()> {
    if length > PAYLOAD_MAX {
        return Err(io::Error::other(format!("a change has {length} bytes, and the limit is {PAYLOAD_MAX}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flipped_bit_is_detected() {
        let mut frame = Frame::encode(&"the state of a call");
        for bit in 0..frame.size() * 8 {
            frame.payload[bit / 8] ^= 1 << (bit % 8);
            assert!(frame.decode::<String>().is_err(), "bit {bit}");
            frame.payload[bit / 8] ^= 1 << (bit % 8);
        }
        assert_eq!(frame.decode::<String>().unwrap(), "the state of a call");
    }
}
