//! The server's side of the control socket. It has threads of its own, so that clients get an answer while the agent is
//! busy: a status request then returns the last known status.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use super::user::user_of;
use super::{Answer, Request, path};
use crate::agent::Handle;
use crate::config::Config;

/// Longest accepted request, in bytes.
const REQUEST_BYTES_MAX: u64 = 64 << 20;

/// Most clients at a time.
const CLIENTS_MAX: usize = 64;

/// How long the agent waits for each part of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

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
    agent: Handle,
    /// One for each client.
    clients: Arc<()>,
}

/// Starts the control socket.
///
/// # Errors
/// Fails if another agent of this node runs, or if the socket cannot be created.
pub(crate) fn listen(config: &Config, agent: Handle) -> Result<Socket> {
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
    let server = Server { agent, clients: Arc::new(()) };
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
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_time().build() {
            Ok(runtime) => runtime,
            Err(error) => return line(&rejected(format!("cannot start a runtime: {error}"))),
        };
        let Request::Get { status } = request else { return line(&runtime.block_on(self.agent.ask(request, user))) };
        match runtime.block_on(self.agent.status(status)) {
            (answer, Some(age)) => [line(&answer), format!("{}\n", age.as_millis()).into_bytes()].concat(),
            (answer, None) => line(&answer),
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

fn rejected(reason: String) -> Answer {
    Answer::Rejected { reason, present: None, is_unsure: false }
}
