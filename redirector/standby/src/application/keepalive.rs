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
const DATAGRAMS: usize = 1024;

const CONNECTIONS: usize = 16;

/// Maximum length of a line in bytes. A longer one closes its connection.
const LINE: usize = 512;

/// Maximum number of bytes read from a connection at a time.
const BYTES: usize = 4096;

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
    talkers: Vec<KeepaliveConnection>,
}

/// A connection that sends lines.
#[derive(Debug)]
struct KeepaliveConnection {
    stream: UnixStream,
    /// Length of the incomplete line, in bytes.
    part: usize,
}

/// The result of reading from a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadResult {
    Nothing,
    Something,
    /// Close the connection. `true`: it sent a line before.
    Last(bool),
}

impl KeepaliveListener {
    /// Opens both sockets. Replaces files that an earlier supervisor left there.
    ///
    /// # Errors
    /// Another supervisor listens there, or a socket cannot be created; the error names its path.
    pub(crate) fn listen(datagrams: &Path, lines: &Path) -> io::Result<Self> {
        let at = |path: &Path, error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        // The other supervisor would miss all keepalives, kill its healthy application, and drain the node.
        if UnixDatagram::unbound()?.connect(datagrams).is_ok() {
            let why = "another supervisor of this name runs: stop it, or choose another --name";
            return Err(at(datagrams, io::Error::new(ErrorKind::AddrInUse, why)));
        }
        for path in [datagrams, lines] {
            match fs::remove_file(path) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(at(path, error)),
                _ => {}
            }
        }
        let socket = UnixDatagram::bind(datagrams).map_err(|error| at(datagrams, error))?;
        let datagrams = (socket, SocketFile(datagrams.to_owned()));
        let listener = UnixListener::bind(lines).map_err(|error| at(lines, error))?;
        let connections = (listener, SocketFile(lines.to_owned()));
        datagrams.0.set_nonblocking(true)?;
        connections.0.set_nonblocking(true)?;
        Ok(Self { datagrams, connections, talkers: Vec::new() })
    }

    /// Returns whether a keepalive arrived since the last call. Never blocks.
    pub(crate) fn heard(&mut self) -> bool {
        let by_datagram = self.read_datagrams();
        self.accept();
        let mut idle = Vec::with_capacity(self.talkers.len());
        let mut heard = by_datagram;
        let mut talked = Vec::new();
        for mut client in self.talkers.drain(..) {
            match client.listen() {
                ReadResult::Nothing => idle.push(client),
                ReadResult::Something => {
                    heard = true;
                    talked.push(client);
                }
                ReadResult::Last(was_line) => heard |= was_line,
            }
        }
        idle.extend(talked);
        self.talkers = idle;
        heard
    }

    fn read_datagrams(&self) -> bool {
        let mut datagram = [0; LINE];
        let mut heard = false;
        for _ in 0..DATAGRAMS {
            match self.datagrams.0.recv(&mut datagram) {
                Ok(_) => heard = true,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => {
                    tracing::warn!(%error, "cannot read a keepalive");
                    break;
                }
            }
        }
        heard
    }

    /// Accepts waiting connections. If there are too many, closes the one that was idle longest.
    fn accept(&mut self) {
        for _ in 0..CONNECTIONS {
            let accepted = self.connections.0.accept();
            let stream = match accepted.and_then(|(stream, _)| stream.set_nonblocking(true).map(|()| stream)) {
                Ok(stream) => stream,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a keepalive connection");
                    return;
                }
            };
            if self.talkers.len() >= CONNECTIONS {
                tracing::warn!("more than {CONNECTIONS} keepalive connections: closing the one that was idle longest");
                self.talkers.remove(0);
            }
            self.talkers.push(KeepaliveConnection { stream, part: 0 });
        }
    }
}

impl KeepaliveConnection {
    /// Reads the available data, up to the limit.
    fn listen(&mut self) -> ReadResult {
        let mut bytes = [0; BYTES];
        let read = match self.stream.read(&mut bytes) {
            // The end of the connection also ends its last line.
            Ok(0) => return ReadResult::Last(self.part > 0),
            Ok(read) => &bytes[..read],
            Err(error) if [ErrorKind::WouldBlock, ErrorKind::Interrupted].contains(&error.kind()) => {
                return ReadResult::Nothing;
            }
            Err(_) => return ReadResult::Last(false),
        };
        let mut is_line = false;
        let mut parts = read.split(|byte| *byte == b'\n').peekable();
        while let Some(part) = parts.next() {
            self.part += part.len();
            if self.part > LINE {
                tracing::warn!("a keepalive is longer than {LINE} bytes, closing its connection: write short lines");
                return ReadResult::Last(is_line);
            }
            if parts.peek().is_some() {
                is_line = true;
                self.part = 0;
            }
        }
        if is_line { ReadResult::Something } else { ReadResult::Nothing }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::time::Duration;

    use redirector_base::clock::Time;

    use super::*;

    fn places(directory: &tempfile::TempDir) -> (PathBuf, PathBuf) {
        (directory.path().join("sock"), directory.path().join("lines"))
    }

    #[test]
    fn datagrams_and_whole_lines_are_keepalives() {
        let directory = tempfile::tempdir().unwrap();
        let (sock, lines) = places(&directory);
        fs::write(&lines, "left by one that was killed").unwrap();
        let mut keepalives = KeepaliveListener::listen(&sock, &lines).unwrap();
        assert!(!keepalives.heard(), "nothing was sent");
        let sender = UnixDatagram::unbound().unwrap();
        for payload in [&b"WATCHDOG=1"[..], b"", &[0xff; 4000]] {
            sender.send_to(payload, &sock).unwrap();
            assert!(keepalives.heard() && !keepalives.heard(), "{} bytes", payload.len());
        }
        let mut client = UnixStream::connect(&lines).unwrap();
        assert!(!keepalives.heard(), "a connection alone is no keepalive");
        for (payload, is_line) in [
            (&b"still he"[..], false),
            (b"re\n", true),
            (b"\n", true),
            (b"one\ntwo\nthree", true),
            (b"", false),
            (&[b'x'; LINE - 6][..], false),
            (b"\r\n", true),
            (b"\xff\x00\n", true),
        ] {
            client.write_all(payload).unwrap();
            assert_eq!(
                (keepalives.heard(), keepalives.heard()),
                (is_line, false),
                "{:?}",
                String::from_utf8_lossy(payload)
            );
        }
        client.write_all(b"the last words").unwrap();
        assert!(!keepalives.heard());
        drop(client);
        assert!(keepalives.heard(), "the end of the connection ends the line");
        assert!(!keepalives.heard() && keepalives.talkers.is_empty());
        drop(keepalives);
        assert!(!sock.exists() && !lines.exists(), "dropping it removes the sockets");
        let nowhere = KeepaliveListener::listen(&sock, Path::new("/proc/none/lines")).unwrap_err();
        assert!(nowhere.to_string().starts_with("/proc/none/lines: "), "{nowhere}");
        assert!(!sock.exists(), "the first socket is removed too");
    }

    #[test]
    fn second_listener_leaves_the_sockets_of_the_first() {
        let directory = tempfile::tempdir().unwrap();
        let (sock, lines) = places(&directory);
        let mut first = KeepaliveListener::listen(&sock, &lines).unwrap();
        assert_eq!(KeepaliveListener::listen(&sock, &lines).unwrap_err().kind(), ErrorKind::AddrInUse);
        assert!(!first.heard(), "the attempt is no keepalive");
        UnixDatagram::unbound().unwrap().send_to(b"WATCHDOG=1", &sock).unwrap();
        assert!(first.heard());
    }

    #[test]
    fn endless_line_closes_only_its_connection() {
        let directory = tempfile::tempdir().unwrap();
        let (sock, lines) = places(&directory);
        let mut keepalives = KeepaliveListener::listen(&sock, &lines).unwrap();
        let mut well = UnixStream::connect(&lines).unwrap();
        let mut endless = UnixStream::connect(&lines).unwrap();
        endless.write_all(&[b'x'; LINE]).unwrap();
        assert!(!keepalives.heard());
        assert_eq!(keepalives.talkers.len(), 2, "it may still end");
        endless.write_all(b"x").unwrap();
        assert!(!keepalives.heard());
        assert_eq!(keepalives.talkers.len(), 1, "it is too long");
        assert!(endless.write_all(b"\n").is_err(), "the connection is closed");
        well.write_all(b"well\n").unwrap();
        assert!(keepalives.heard());
        // A line, then one that is too long.
        well.write_all(&[&b"well\n"[..], &[b'x'; LINE + 1]].concat()).unwrap();
        assert!(keepalives.heard(), "the line counts");
        assert!(keepalives.talkers.is_empty());
    }

    #[test]
    fn idle_connections_do_not_block_others() {
        let directory = tempfile::tempdir().unwrap();
        let (sock, lines) = places(&directory);
        let mut keepalives = KeepaliveListener::listen(&sock, &lines).unwrap();
        let mut well = UnixStream::connect(&lines).unwrap();
        assert!(!keepalives.heard());
        let mut idle = Vec::new();
        for round in 0..3 * CONNECTIONS {
            idle.push(UnixStream::connect(&lines).unwrap());
            well.write_all(b"well\n").unwrap();
            assert!(keepalives.heard(), "after {round} idle connections");
            assert!(keepalives.talkers.len() <= CONNECTIONS);
        }
        let mut newcomer = UnixStream::connect(&lines).unwrap();
        newcomer.write_all(b"well\n").unwrap();
        assert!(keepalives.heard(), "a new connection at the limit");
    }

    #[test]
    fn flood_is_read_in_parts() {
        let directory = tempfile::tempdir().unwrap();
        let (sock, lines) = places(&directory);
        let mut keepalives = KeepaliveListener::listen(&sock, &lines).unwrap();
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
            let mut heard = 0;
            while heard < 100 {
                assert!(Time::now() < until, "heard {heard} times");
                heard += usize::from(keepalives.heard());
            }
            stop.store(true, std::sync::atomic::Ordering::Relaxed);
            keepalives.talkers.clear();
        });
    }
}
