//! The banner of a TCP server: what it sends before a client speaks, as in SMTP, SSH and MySQL.

use tokio::io::AsyncReadExt as _;

use super::connect::{Deadline, Stream};
use crate::health::backend::down_cause::CheckFailure;

/// Maximum number of bytes read of a banner.
const MAX_BANNER_BYTES: usize = 4 << 10;

/// Reads the banner until it contains `wanted`.
pub(super) async fn check(stream: &mut dyn Stream, wanted: &str, deadline: Deadline) -> Result<(), CheckFailure> {
    let mut banner = Vec::new();
    while banner.len() < MAX_BANNER_BYTES {
        let mut part = [0; 512];
        match deadline.within("the banner", stream.read(&mut part)).await {
            Ok(Ok(0)) => break,
            Ok(read) => banner.extend_from_slice(&part[..read.map_err(CheckFailure::unwell)?]),
            Err(late) if banner.is_empty() => return Err(late.into()),
            Err(_) => break,
        }
        if banner.windows(wanted.len()).any(|part| part == wanted.as_bytes()) {
            return Ok(());
        }
    }
    Err(CheckFailure::unwell(format!("the banner {:?} does not contain {wanted:?}", String::from_utf8_lossy(&banner))))
}
