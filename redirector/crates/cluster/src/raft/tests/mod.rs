//! Tests with several Raft nodes.

mod cluster;
mod driver;
mod net;
mod recovery;
mod rest;
mod versions;
mod voters;

/// Gives an encoded frame another format number, and a matching checksum.
pub(super) fn set_format(frame: &mut [u8], format: u8) {
    let (body, checksum) = frame.split_last_chunk_mut().unwrap();
    body[1] = format;
    *checksum = crc32c::crc32c(body).to_le_bytes();
}
