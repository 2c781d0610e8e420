//! The server's side of the control socket. It has threads of its own, so that clients get an answer while the agent is
//! busy: a status request then returns the last known status.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use super::user::user_of;
use super::{Answer, Request, Status, path};
use crate::config::Config;

/// Longest accepted request, in bytes.
const REQUEST_BYTES_MAX: u64 = 64 << 20;

/// Most clients at a time.
const CLIENTS_MAX: usize = 64;

/// How long the agent waits for each part of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a status request waits for the agent, before it gets the last known status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// A request of a client.
pub(crate) struct Query {
    pub(crate) request: Request,
    /// Name of the user.
    pub(crate) user: String,
    pub(crate) answer: SyncSender<Answer>,
}

/// The last known answers to status requests.
#[derive(Clone, Default)]
pub(crate) struct Snapshot(Arc<Mutex<HashMap<Status, (Instant, Answer)>>>);

impl Snapshot {
    /// Stores the answer to a status request.
    pub(crate) fn store(&self, status: Status, answer: Answer) {
        let mut answers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        answers.insert(status, (Instant::now(), answer));
    }

    /// Returns the last answer as a line of JSON, followed by a line with its age in milliseconds.
    fn line(&self, status: Status) -> Option<Vec<u8>> {
        let answers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (at, answer) = answers.get(&status)?;
        Some([line(answer), format!("{}\n", at.elapsed().as_millis()).into_bytes()].concat())
    }
}

/// Removes the socket file when the agent stops.
pub(crate) struct Socket(PathBuf);

impl Drop for Socket {
    fn drop(&mut self) {
        // If this fails, the next agent replaces the file.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Passes requests from the control socket to the agent.
#[derive(Clone)]
struct Server {
    requests: tokio::sync::mpsc::Sender<Query>,
    snapshot: Snapshot,
    /// One for each client.
    clients: Arc<()>,
}

/// Starts the control socket.
///
/// # Errors
/// Fails if another agent of this node runs, or if the socket cannot be created.
pub(crate) fn listen(
    config: &Config,
    requests: tokio::sync::mpsc::Sender<Query>,
    snapshot: Snapshot,
) -> Result<Socket> {
    let path = path(&config.node);
    if UnixStream::connect(&path).is_ok() {
        bail!("another agent of node {} runs and listens at {}: stop it first", config.node.name, path.display());
    }
    std::fs::create_dir_all(&config.node.run_dir)
        .with_context(|| format!("cannot create {}", config.node.run_dir.display()))?;
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot replace {}", path.display()));
        }
        _ => {}
    }
    let listener = UnixListener::bind(&path).with_context(|| format!("cannot listen at {}", path.display()))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))
        .context("cannot set the socket's permissions")?;
    let server = Server { requests, snapshot, clients: Arc::new(()) };
    thread::Builder::new()
        .name("control".to_owned())
        .spawn(move || server.accept(&listener))
        .context("cannot start the thread of the control socket")?;
    Ok(Socket(path))
}

impl Server {
    fn accept(&self, listener: &UnixListener) {
        loop {
            let served = listener.accept().and_then(|(mut stream, _)| {
                if Arc::strong_count(&self.clients) > CLIENTS_MAX {
                    return stream.write_all(&line(&rejected(format!("the agent has {CLIENTS_MAX} clients already"))));
                }
                let server = self.clone();
                thread::Builder::new().name("client".to_owned()).spawn(move || server.serve(stream)).map(drop)
            });
            if let Err(error) = served {
                tracing::warn!(%error, "cannot serve a client of the control socket");
                thread::sleep(Duration::from_millis(100));
            }
        }
    }

    /// Reads one request and sends its answer.
    fn serve(&self, mut stream: UnixStream) {
        let answer = match read_request(&stream) {
            Ok(request) => self.answer(request, user_of(&stream)),
            Err(error) => line(&rejected(format!("cannot read the request: {error}"))),
        };
        if let Err(error) = stream.write_all(&answer) {
            tracing::debug!(%error, "the client has disconnected");
        }
    }

    fn answer(&self, request: Request, user: String) -> Vec<u8> {
        let (sender, answer) = mpsc::sync_channel(1);
        let status = if let Request::Get { status } = request { Some(status) } else { None };
        let query = Query { request, user, answer: sender };
        let Some(status) = status else {
            let sent = self.requests.blocking_send(query).is_ok();
            let answer = answer.recv().ok().filter(|_| sent);
            return line(&answer.unwrap_or_else(|| rejected("the agent is stopping".to_owned())));
        };
        // The queue is full only if the agent is busy. Then the channel for the answer closes at once.
        let _ = self.requests.try_send(query);
        match answer.recv_timeout(STATUS_TIMEOUT) {
            Ok(answer) => line(&answer),
            Err(_) => self.snapshot.line(status).unwrap_or_else(|| line(&rejected("the agent is busy".to_owned()))),
        }
    }
}

fn read_request(stream: &UnixStream) -> io::Result<Request> {
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(stream.take(REQUEST_BYTES_MAX)).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

fn line(answer: &Answer) -> Vec<u8> {
    let mut line = serde_json::to_vec(answer).unwrap_or_default();
    line.push(b'\n');
    line
}

pub(crate) fn rejected(reason: String) -> Answer {
    Answer::Rejected { reason, present: None, is_unsure: false }
}

pub(crate) fn wrong(error: impl std::error::Error + Send + Sync + 'static) -> Answer {
    rejected(format!("{:#}", anyhow::Error::new(error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_of_a_busy_agent_is_the_last_known_one() {
        let (requests, mut waiting) = tokio::sync::mpsc::channel(1);
        let server = Server { requests, snapshot: Snapshot::default(), clients: Arc::new(()) };
        let ask = || String::from_utf8(server.answer(Request::Get { status: Status::Version }, String::new())).unwrap();
        assert!(ask().contains("the agent is busy"));
        server.snapshot.store(Status::Version, rejected("the last status".to_owned()));
        let last = ask();
        let mut lines = last.lines();
        assert!(lines.next().unwrap().contains("the last status"));
        assert!(lines.next().unwrap().parse::<u64>().unwrap() < 60_000);
        waiting.try_recv().unwrap();
    }
}
