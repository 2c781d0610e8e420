//! Receives keepalives at two Unix sockets: datagrams as systemd's watchdog sends them, and lines on a stream, for
//! scripts that can only write to `nc -U`. The content does not matter.
//!
//! Any process with access to the sockets can flood them. So there are limits on the data read at a time, on the length
//! of a line, and on connections. If there are too many, the one that was idle longest is closed. A healthy
//! application can therefore always connect.

use std::fs;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// Maximum number of datagrams read at a time. The rest is read the next time.
const DATAGRAMS_MAX: usize = 1024;

const CONNECTIONS_MAX: usize = 16;

/// Maximum length of a line in bytes. A longer one closes its connection.
const LINE_BYTES_MAX: usize = 512;

/// Maximum number of bytes read from a connection at a time.
const READ_BYTES_MAX: usize = 4096;

/// The path of a socket. Dropping it removes the file.
#[derive(Debug)]
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next supervisor replaces the file.
        let _ = fs::remove_file(&self.0);
    }
}

/// Receives keepalives at both sockets.
#[derive(Debug)]
pub(crate) struct KeepaliveListener {
    datagrams: (UnixDatagram, SocketFile),
    connections: (UnixListener, SocketFile),
    /// Open connections. The one that was idle longest comes first.
    clients: Vec<KeepaliveConnection>,
}

/// A connection that sends lines.
#[derive(Debug)]
struct KeepaliveConnection {
    stream: UnixStream,
    /// Length of the incomplete line, in bytes.
    partial_len: usize,
}

/// The result of reading from a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadResult {
    /// No complete line has arrived.
    Idle,
    /// At least one complete line has arrived.
    Keepalive,
    /// The connection must be closed. A line that arrived before still counts.
    Closed { has_keepalive: bool },
}

impl KeepaliveListener {
    /// Opens both sockets. Replaces files that an earlier supervisor left there.
    pub(crate) fn listen(datagrams: &Path, lines: &Path) -> io::Result<Self> {
        // The other supervisor would miss all keepalives, kill its healthy application, and drain the node.
        if UnixDatagram::unbound()?.connect(datagrams).is_ok() {
            let why = "another supervisor of this name runs: stop it, or choose another --name";
            return Err(with_path(datagrams, io::Error::new(ErrorKind::AddrInUse, why)));
        }
        for path in [datagrams, lines] {
            match fs::remove_file(path) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(with_path(path, error)),
                _ => {}
            }
        }
        let socket = UnixDatagram::bind(datagrams).map_err(|error| with_path(datagrams, error))?;
        let datagrams = (socket, SocketFile(datagrams.to_owned()));
        let listener = UnixListener::bind(lines).map_err(|error| with_path(lines, error))?;
        let connections = (listener, SocketFile(lines.to_owned()));
        datagrams.0.set_nonblocking(true)?;
        connections.0.set_nonblocking(true)?;
        Ok(Self { datagrams, connections, clients: Vec::new() })
    }

    /// Returns whether a keepalive arrived since the last call. Never blocks.
    pub(crate) fn poll(&mut self) -> bool {
        let mut received = self.read_datagrams();
        self.accept();
        let mut idle = Vec::with_capacity(self.clients.len());
        let mut active = Vec::new();
        for mut client in self.clients.drain(..) {
            match client.read_lines() {
                ReadResult::Idle => idle.push(client),
                ReadResult::Keepalive => {
                    received = true;
                    active.push(client);
                }
                ReadResult::Closed { has_keepalive } => received |= has_keepalive,
            }
        }
        idle.extend(active);
        self.clients = idle;
        received
    }

    fn read_datagrams(&self) -> bool {
        let mut datagram = [0; LINE_BYTES_MAX];
        let mut received = false;
        for _ in 0..DATAGRAMS_MAX {
            match self.datagrams.0.recv(&mut datagram) {
                Ok(_) => received = true,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => {
                    tracing::warn!(%error, "cannot read a keepalive");
                    break;
                }
            }
        }
        received
    }

    /// Accepts waiting connections. If there are too many, closes the one that was idle longest.
    fn accept(&mut self) {
        for _ in 0..CONNECTIONS_MAX {
            let accepted = self.connections.0.accept();
            let stream = match accepted.and_then(|(stream, _)| stream.set_nonblocking(true).map(|()| stream)) {
                Ok(stream) => stream,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a keepalive connection");
                    return;
                }
            };
            if self.clients.len() >= CONNECTIONS_MAX {
                tracing::warn!(
                    "more than {CONNECTIONS_MAX} keepalive connections: closing the one that was idle longest"
                );
                self.clients.remove(0);
            }
            self.clients.push(KeepaliveConnection { stream, partial_len: 0 });
        }
    }
}

impl KeepaliveConnection {
    /// Reads the available data, up to the limit.
    fn read_lines(&mut self) -> ReadResult {
        let mut bytes = [0; READ_BYTES_MAX];
        let read = match self.stream.read(&mut bytes) {
            // The end of the connection also ends its last line.
            Ok(0) => return ReadResult::Closed { has_keepalive: self.partial_len > 0 },
            Ok(read) => &bytes[..read],
            Err(error) if [ErrorKind::WouldBlock, ErrorKind::Interrupted].contains(&error.kind()) => {
                return ReadResult::Idle;
            }
            Err(_) => return ReadResult::Closed { has_keepalive: false },
        };
        let mut has_line = false;
        let mut parts = read.split(|byte| *byte == b'\n').peekable();
        while let Some(part) = parts.next() {
            self.partial_len += part.len();
            if self.partial_len > LINE_BYTES_MAX {
                tracing::warn!(
                    "a keepalive is longer than {LINE_BYTES_MAX} bytes, closing its connection: write short lines"
                );
                return ReadResult::Closed { has_keepalive: has_line };
            }
            if parts.peek().is_some() {
                has_line = true;
                self.partial_len = 0;
            }
        }
        if has_line { ReadResult::Keepalive } else { ReadResult::Idle }
    }
}

fn with_path(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::time::Duration;

    use redirector_base::clock::TimeExt as _;
    use redirector_types::time::Time;

    use super::*;

    /// Returns a listener with its directory, and the paths of its sockets for datagrams and for lines.
    fn listener() -> (tempfile::TempDir, KeepaliveListener, PathBuf, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let [sock, lines] = ["sock", "lines"].map(|name| directory.path().join(name));
        fs::write(&lines, "left by a supervisor that was killed").unwrap();
        (directory, KeepaliveListener::listen(&sock, &lines).unwrap(), sock, lines)
    }

    #[test]
    fn datagrams_and_whole_lines_are_keepalives() {
        let (_directory, mut keepalives, sock, lines) = listener();
        assert!(!keepalives.poll(), "nothing was sent");
        let sender = UnixDatagram::unbound().unwrap();
        for payload in [&b"WATCHDOG=1"[..], b"", &[0xff; 4000]] {
            sender.send_to(payload, &sock).unwrap();
            assert!(keepalives.poll() && !keepalives.poll(), "{} bytes", payload.len());
        }
        let mut client = UnixStream::connect(&lines).unwrap();
        assert!(!keepalives.poll(), "a connection alone is no keepalive");
        for (payload, has_line) in [
            (&b"still he"[..], false),
            (b"re\n", true),
            (b"\n", true),
            (b"one\ntwo\nthree", true),
            (b"", false),
            (&[b'x'; LINE_BYTES_MAX - 6][..], false),
            (b"\r\n", true),
            (b"\xff\x00\n", true),
        ] {
            client.write_all(payload).unwrap();
            let text = String::from_utf8_lossy(payload);
            assert_eq!((keepalives.poll(), keepalives.poll()), (has_line, false), "{text:?}");
        }
        client.write_all(b"the last words").unwrap();
        assert!(!keepalives.poll());
        drop(client);
        assert!(keepalives.poll(), "the end of the connection ends the line");
        assert!(!keepalives.poll() && keepalives.clients.is_empty());
        drop(keepalives);
        assert!(!sock.exists() && !lines.exists(), "dropping it removes the sockets");
        let nowhere = KeepaliveListener::listen(&sock, Path::new("/proc/none/lines")).unwrap_err();
        assert!(nowhere.to_string().starts_with("/proc/none/lines: "), "{nowhere}");
        assert!(!sock.exists(), "the first socket is removed too");
    }

    #[test]
    fn second_listener_leaves_the_sockets_of_the_first() {
        let (_directory, mut first, sock, lines) = listener();
        assert_eq!(KeepaliveListener::listen(&sock, &lines).unwrap_err().kind(), ErrorKind::AddrInUse);
        assert!(!first.poll(), "the attempt is no keepalive");
        UnixDatagram::unbound().unwrap().send_to(b"WATCHDOG=1", &sock).unwrap();
        assert!(first.poll());
    }

    #[test]
    fn endless_line_closes_only_its_connection() {
        let (_directory, mut keepalives, _, lines) = listener();
        let mut healthy = UnixStream::connect(&lines).unwrap();
        let mut endless = UnixStream::connect(&lines).unwrap();
        endless.write_all(&[b'x'; LINE_BYTES_MAX]).unwrap();
        assert!(!keepalives.poll());
        assert_eq!(keepalives.clients.len(), 2, "it may still end");
        endless.write_all(b"x").unwrap();
        assert!(!keepalives.poll());
        assert_eq!(keepalives.clients.len(), 1, "it is too long");
        assert!(endless.write_all(b"\n").is_err(), "the connection is closed");
        healthy.write_all(b"well\n").unwrap();
        assert!(keepalives.poll());
        // A line, then one that is too long.
        healthy.write_all(&[&b"well\n"[..], &[b'x'; LINE_BYTES_MAX + 1]].concat()).unwrap();
        assert!(keepalives.poll(), "the line counts");
        assert!(keepalives.clients.is_empty());
    }

    #[test]
    fn idle_connections_do_not_block_others() {
        let (_directory, mut keepalives, _, lines) = listener();
        let mut healthy = UnixStream::connect(&lines).unwrap();
        assert!(!keepalives.poll());
        let mut idle = Vec::new();
        for round in 0..3 * CONNECTIONS_MAX {
            idle.push(UnixStream::connect(&lines).unwrap());
            healthy.write_all(b"well\n").unwrap();
            assert!(keepalives.poll(), "after {round} idle connections");
            assert!(keepalives.clients.len() <= CONNECTIONS_MAX);
        }
        let mut newcomer = UnixStream::connect(&lines).unwrap();
        newcomer.write_all(b"well\n").unwrap();
        assert!(keepalives.poll(), "a new connection at the limit");
    }

    #[test]
    fn flood_is_read_in_parts() {
        let (_directory, mut keepalives, _, lines) = listener();
        let stop = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|scope| {
            let stop = &stop;
            let lines = &lines;
            scope.spawn(move || {
                let mut flood = UnixStream::connect(lines).unwrap();
                // Fails at the end, when the connection is closed.
                while !stop.load(std::sync::atomic::Ordering::Relaxed) && flood.write_all(&[b'\n'; 1 << 16]).is_ok() {}
            });
            let until = Time::now() + Duration::from_secs(30);
            let mut received = 0;
            while received < 100 {
                assert!(Time::now() < until, "only {received} keepalives");
                received += usize::from(keepalives.poll());
            }
            stop.store(true, std::sync::atomic::Ordering::Relaxed);
            keepalives.clients.clear();
        });
    }
}
