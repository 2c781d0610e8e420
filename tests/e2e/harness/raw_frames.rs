//! Sends packets that normal sockets cannot send, and captures frames.

use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use redirector_base::net::{interface, packet_socket};
use socket2::{Domain, Socket, Type};

/// TCP flag SYN.
pub(crate) const SYN: u8 = 0x02;
/// TCP flag ACK.
pub(crate) const ACK: u8 = 0x10;

const TTL: u8 = 64;

/// Sends a TCP segment without data, from any source address. Its checksum is wrong, so that no server replies.
pub(crate) fn send_segment(from: SocketAddr, to: SocketAddr, flags: u8) -> Result<()> {
    let tcp = [
        &[from.port().to_be_bytes(), to.port().to_be_bytes()].concat()[..],
        &[0, 0, 0, 1, 0, 0, 0, 1, 0x50, flags, 0xff, 0xff, 0xba, 0xd0, 0, 0],
    ]
    .concat();
    let protocol = libc::IPPROTO_TCP as u8;
    let head = match (from.ip(), to.ip()) {
        // The kernel fills in length, identifier and checksum.
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            [&[0x45, 0, 0, 0, 0, 0, 0x40, 0, TTL, protocol, 0, 0][..], &from.octets(), &to.octets()].concat()
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            [&[0x60, 0, 0, 0, 0, tcp.len() as u8, protocol, TTL][..], &from.octets(), &to.octets()].concat()
        }
        _ => anyhow::bail!("{from} and {to} have different IP versions"),
    };
    send(libc::IPPROTO_RAW, to.ip(), &[head, tcp].concat())
}

/// Sends the payload of an IP packet with this protocol. With `IPPROTO_RAW`, `packet` includes the IP header.
pub(crate) fn send(protocol: libc::c_int, to: IpAddr, packet: &[u8]) -> Result<()> {
    let to = SocketAddr::new(to, 0);
    let socket = Socket::new(Domain::for_address(to), Type::RAW, Some(protocol.into())).context("no raw socket")?;
    socket.send_to(packet, &to.into()).with_context(|| format!("cannot send to {}", to.ip()))?;
    Ok(())
}

/// Capture length.
const FRAME_MAX: usize = 2048;
/// Interval at which a tap checks for its end.
const POLL: Duration = Duration::from_millis(50);

/// Captures frames on an interface of this network namespace, with their times.
pub(crate) struct Tap {
    thread: JoinHandle<io::Result<()>>,
    stop: Arc<AtomicBool>,
    frames: Arc<Mutex<Vec<Frame>>>,
}

/// Time of capture, and bytes of a frame.
pub(crate) type Frame = (Instant, Vec<u8>);

impl Tap {
    /// Starts to capture frames that fulfil `wanted`.
    pub(crate) fn open(interface: &str, wanted: impl Fn(&[u8]) -> bool + Send + 'static) -> Result<Self> {
        let mut socket = open_socket(interface)?;
        let stop = Arc::new(AtomicBool::new(false));
        let frames = Arc::new(Mutex::new(Vec::new()));
        let stopped = stop.clone();
        let kept = frames.clone();
        let listen = move || {
            let mut frame = [0; FRAME_MAX];
            while !stopped.load(Ordering::Relaxed) {
                match socket.read(&mut frame) {
                    Ok(len) if wanted(&frame[..len]) => {
                        let mut kept = kept.lock();
                        kept.push((Instant::now(), frame[..len].to_vec()));
                    }
                    Ok(_) => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        };
        Ok(Self { thread: thread::Builder::new().spawn(listen)?, stop, frames })
    }

    /// Returns the frames so far.
    pub(crate) fn frames(&self) -> Vec<Frame> {
        self.frames.lock().clone()
    }

    /// Ends the capture.
    pub(crate) fn close(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        Ok(self.thread.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload))?)
    }
}

/// Opens a socket for all frames of an interface, with [`POLL`] as receive timeout.
fn open_socket(name: &str) -> io::Result<Socket> {
    let socket = packet_socket::open(Type::RAW, 0)?;
    socket.bind(&packet_socket::socket_address(interface::index(name)?, libc::ETH_P_ALL))?;
    socket.set_read_timeout(Some(POLL))?;
    Ok(socket)
}
