//! The steps of a `tcp` probe: texts that it sends, and texts that it expects.

use redirector_config::TcpStep;
use redirector_policy::backend::check_failure::CheckFailure;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::connect::{Deadline, Stream};

/// Maximum number of bytes that a step reads. The `INFO` of Redis has about 6 KiB.
const MAX_REPLY_BYTES: usize = 16 << 10;

/// Runs the steps in order.
pub(super) async fn run(stream: &mut dyn Stream, steps: &[TcpStep], deadline: Deadline) -> Result<(), CheckFailure> {
    // One read may have the replies of several steps.
    let mut unmatched = Vec::new();
    for (number, step) in (1..).zip(steps) {
        let name = format!("step {number}");
        if let Some(text) = &step.send {
            let sent = deadline.within(&name, stream.write_all(text.as_bytes())).await?;
            sent.map_err(|error| CheckFailure::unhealthy(format!("{name} cannot send: {error}")))?;
        }
        if let Some(text) = &step.expect {
            expect(stream, &mut unmatched, text, &name, deadline).await?;
        }
    }
    Ok(())
}

/// Reads until `unmatched` contains `wanted`, and leaves only the bytes behind that text in it.
async fn expect(
    stream: &mut dyn Stream,
    unmatched: &mut Vec<u8>,
    wanted: &str,
    step: &str,
    deadline: Deadline,
) -> Result<(), CheckFailure> {
    loop {
        if let Some(start) = unmatched.windows(wanted.len().max(1)).position(|part| part == wanted.as_bytes()) {
            unmatched.drain(..start + wanted.len());
            return Ok(());
        }
        if unmatched.len() >= MAX_REPLY_BYTES {
            break;
        }
        let mut part = [0; 1024];
        match deadline.within(step, stream.read(&mut part)).await {
            Ok(Ok(0)) => break,
            Ok(Ok(read)) => unmatched.extend_from_slice(&part[..read]),
            Ok(Err(error)) => return Err(CheckFailure::unhealthy(format!("{step} cannot read: {error}"))),
            Err(late) if unmatched.is_empty() => return Err(late.into()),
            Err(_) => break,
        }
    }
    tracing::debug!(step, reply = ?String::from_utf8_lossy(unmatched), "tcp probe got an unexpected reply");
    Err(CheckFailure::unhealthy(format!("{step} got {} bytes without the expected text", unmatched.len())))
}
