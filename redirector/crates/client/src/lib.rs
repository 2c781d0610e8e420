//! The client for an application that runs below `redirector supervise --group NAME --checkpoints`.
//!
//! The application keeps its state in *sections*: bytes with a name. The supervisor copies them to the standbys.
//!
//! ```no_run
//! use redirector_client::{Change, Client, Mode};
//!
//! # fn main() -> Result<(), redirector_client::Error> {
//! let mut client = Client::from_environment()?;
//! let calls = client.sections()?; // what the last active instance has left
//! client.commit(&[Change::put("call/17", b"ringing"), Change::delete("call/16")], Mode::Sync)?;
//! # Ok(())
//! # }
//! ```
//!
//! An application that also runs on the standbys (`--hot`) follows [`Client::watch`]. `examples/call_server` is one.
//!
//! All calls block. The protocol is HTTP on a Unix socket, so other languages need no library.
#![deny(missing_docs, unsafe_code, clippy::missing_errors_doc)]

mod http;
mod types;

use std::collections::BTreeMap;
use std::io::{self, BufRead as _};
use std::path::PathBuf;

use http::Connection;
pub use types::{Change, Event, Mode};

/// The variable in which the supervisor passes the path of its socket.
pub const SOCKET_VARIABLE: &str = "REDIRECTOR_SOCKET";

/// The HTTP header with a section's CRC-32C, as a decimal number.
pub const CHECKSUM_HEADER: &str = "crc32c";

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The environment names no socket.
    #[error("{SOCKET_VARIABLE} is not set: start this program with `redirector supervise --group`")]
    NotSupervised,
    /// The connection failed. A commit may or may not have happened.
    #[error("cannot talk to the supervisor: {0}")]
    Connection(#[from] io::Error),
    /// The supervisor refused the request. Only with status 503, a commit may have happened.
    #[error("{reason}")]
    Refused {
        /// 400: invalid; 409: this instance is not active; 413: too large; 500: damaged; 503: the lease has ended.
        status: u16,
        /// What is wrong, and what to do.
        reason: String,
    },
    /// The section with this name does not match its checksum.
    #[error("section {0:?} is damaged: its checksum is wrong")]
    Damaged(String),
}

/// A connection to the supervisor. It connects again after an error.
#[derive(Debug)]
pub struct Client {
    socket: PathBuf,
    connection: Option<Connection>,
}

impl Client {
    /// Creates a client of the supervisor that has started this process.
    ///
    /// # Errors
    /// [`Error::NotSupervised`] if [`SOCKET_VARIABLE`] is not set.
    pub fn from_environment() -> Result<Self, Error> {
        std::env::var_os(SOCKET_VARIABLE).map(Self::new).ok_or(Error::NotSupervised)
    }

    /// Creates a client of the supervisor with this socket.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into(), connection: None }
    }

    /// Makes all changes or none. Only the active instance can.
    ///
    /// # Errors
    /// **A failed call may have committed.** The outcome is unknown after:
    /// - [`Error::Connection`]: the request or its response was lost.
    /// - [`Error::Refused`] with status 503: the lease ended before the commit was known to be replicated.
    ///
    /// Then the next active instance has either all of the changes or none. Read the sections to find out which.
    ///
    /// With these statuses, nothing has changed:
    /// - 400: a name or a checksum is invalid, or the supervisor runs without `--checkpoints`.
    /// - 409: this instance is not active.
    /// - 413: a section, the request, or all sections together are too large.
    pub fn commit(&mut self, changes: &[Change], mode: Mode) -> Result<(), Error> {
        let path = if mode == Mode::Timed { "/commit?mode=timed" } else { "/commit" };
        self.request("POST", path, &serde_json::to_vec(changes).map_err(io::Error::from)?).map(drop)
    }

    /// Creates or replaces one section.
    ///
    /// # Errors
    /// As [`Client::commit`]: a failed call may have committed.
    pub fn put(&mut self, name: &str, data: &[u8], mode: Mode) -> Result<(), Error> {
        self.commit(&[Change::put(name, data)], mode)
    }

    /// Deletes one section, if it exists.
    ///
    /// # Errors
    /// As [`Client::commit`]: a failed call may have committed.
    pub fn delete(&mut self, name: &str, mode: Mode) -> Result<(), Error> {
        self.commit(&[Change::delete(name)], mode)
    }

    /// Returns one section.
    ///
    /// # Errors
    /// The connection fails, or the section does not match its checksum: in the supervisor ([`Error::Refused`] with
    /// status 500), or on arrival ([`Error::Damaged`]). A missing section gives `None`.
    pub fn get(&mut self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let escaped: String = name.bytes().map(|byte| format!("%{byte:02x}")).collect();
        match self.request("GET", &format!("/sections/{escaped}"), &[]) {
            Ok((Some(checksum), data)) if checksum == crc32c::crc32c(&data) => Ok(Some(data)),
            Ok(_) => Err(Error::Damaged(name.to_owned())),
            Err(Error::Refused { status: 404, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns all sections, as they were after one commit.
    ///
    /// # Errors
    /// The connection fails, or a section does not match its checksum ([`Error::Damaged`]).
    pub fn sections(&mut self) -> Result<BTreeMap<String, Vec<u8>>, Error> {
        let (_, body) = self.request("GET", "/sections", &[])?;
        let sections: Vec<Change> = serde_json::from_slice(&body).map_err(io::Error::from)?;
        check(&sections)?;
        Ok(sections.into_iter().filter_map(|section| Some((section.name, section.data?))).collect())
    }

    /// Returns the events as they happen, until the supervisor stops. The first one is [`Event::State`].
    ///
    /// # Errors
    /// The supervisor cannot be reached, or rejects the request. An item is an error if its event cannot be read, or
    /// has a section that does not match its checksum.
    pub fn watch(&self) -> Result<impl Iterator<Item = Result<Event, Error>> + use<>, Error> {
        let lines = Connection::open(&self.socket)?.into_stream("/watch")?.lines();
        Ok(lines.map(|line| {
            let event = serde_json::from_str(&line?).map_err(io::Error::from)?;
            if let Event::State { sections: changes } | Event::Changes { changes } = &event {
                check(changes)?;
            }
            Ok(event)
        }))
    }

    /// Confirms that the application has done what [`Event::Promote`] or [`Event::Demote`] asks.
    ///
    /// # Errors
    /// The connection fails, or the event is of another kind ([`Error::Refused`] with status 400).
    pub fn confirm(&mut self, event: &Event) -> Result<(), Error> {
        self.request("POST", "/confirm", &serde_json::to_vec(event).map_err(io::Error::from)?).map(drop)
    }

    /// Returns checksum and body of the response.
    fn request(&mut self, method: &str, path: &str, body: &[u8]) -> Result<(Option<u32>, Vec<u8>), Error> {
        let mut connection = self.connection.take().map_or_else(|| Connection::open(&self.socket), Ok)?;
        let (head, body) = connection.request(method, path, body)?;
        if head.status >= 300 {
            return Err(Error::Refused {
                status: head.status,
                reason: String::from_utf8_lossy(&body).trim().to_owned(),
            });
        }
        self.connection = Some(connection);
        Ok((head.checksum, body))
    }
}

fn check(changes: &[Change]) -> Result<(), Error> {
    changes.iter().find(|change| !change.is_intact()).map_or(Ok(()), |change| Err(Error::Damaged(change.name.clone())))
}
