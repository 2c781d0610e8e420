//! The client's side of the control socket.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use super::{Answer, Request};

/// How long a client waits for the answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request to the agent and returns its answer.
///
/// # Errors
/// Fails if the agent does not answer or rejects.
pub fn ask(socket: &Path, request: &Request) -> Result<Answer> {
    ask_within(ANSWER_TIMEOUT, socket, request)
}

/// Like [`ask`], with a shorter time limit. For requests that may fail.
///
/// # Errors
/// As [`ask`], also if the time limit is over.
pub fn ask_within(time: Duration, socket: &Path, request: &Request) -> Result<Answer> {
    match answer_within(time, socket, request)? {
        Answer::Rejected { reason, .. } => bail!("{reason}"),
        done => Ok(done),
    }
}

/// Like [`ask`], but returns a rejection as an answer.
///
/// # Errors
/// Fails if the agent does not answer.
pub fn answer_of(socket: &Path, request: &Request) -> Result<Answer> {
    answer_within(ANSWER_TIMEOUT, socket, request)
}

/// Like [`ask_within`], but returns a rejection as an answer.
///
/// # Errors
/// Fails if the agent does not answer in time.
pub fn answer_within(time: Duration, socket: &Path, request: &Request) -> Result<Answer> {
    let mut stream = UnixStream::connect(socket)
        .with_context(|| format!("no agent answers at {}: start it with `redirector run`", socket.display()))?;
    stream.set_read_timeout(Some(time))?;
    let mut text = serde_json::to_vec(request)?;
    text.push(b'\n');
    stream.write_all(&text).context("cannot send the request to the agent")?;
    let (mut stream, mut line) = (BufReader::new(stream), String::new());
    stream.read_line(&mut line).context("the agent does not answer; the request may have been done")?;
    let answer = serde_json::from_str(&line).context("cannot read the agent's answer")?;
    // A second line has the age of a status.
    let mut age = String::new();
    if stream.read_line(&mut age).is_ok()
        && let Ok(age) = age.trim().parse()
    {
        eprintln!("warning: the agent is busy. This is its state of {:.1?} ago", Duration::from_millis(age));
    }
    Ok(answer)
}
