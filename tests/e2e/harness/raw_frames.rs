//! Sends packets that normal sockets cannot send, and captures frames.

use std::io;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use etherparse::Ethernet2Header;
use fixtures::packet::tcp_between;
use parking_lot::Mutex;
use redirector_base::net::{interface, packet_socket};
use socket2::{Domain, Socket, Type};

use crate::harness::servers::Worker;

pub(crate) const SYN: u8 = 0x02;
pub(crate) const ACK: u8 = 0x10;

/// Sends a TCP segment without data, from any source address. Its checksum is wrong, so that no server replies.
pub(crate) fn send_segment(from: SocketAddr, to: SocketAddr, flags: u8) -> Result<()> {
    let segment = tcp_between(from, to).sized(0).flags(|tcp| {
        tcp.syn = flags & SYN != 0;
        tcp.ack = flags & ACK != 0;
    });
    let mut packet = segment.bytes().split_off(Ethernet2Header::LEN);
    // This changes the urgent pointer, and not the checksum.
    *packet.last_mut().context("the packet is empty")? ^= 1;
    send(libc::IPPROTO_RAW, to.ip(), &packet)
}

/// Sends the payload of an IP packet with this protocol. With `IPPROTO_RAW`, `packet` includes the IP header.
pub(crate) fn send(protocol: libc::c_int, to: IpAddr, packet: &[u8]) -> Result<()> {
    let to = SocketAddr::new(to, 0);
    let socket = Socket::new(Domain::for_address(to), Type::RAW, Some(protocol.into())).context("no raw socket")?;
    socket.send_to(packet, &to.into()).with_context(|| format!("cannot send to {}", to.ip()))?;
    Ok(())
}

const FRAME_MAX: usize = 2048;
/// Interval at which a tap checks for its end.
const POLL: Duration = Duration::from_millis(50);

/// Captures frames on an interface of this network namespace, with their times.
pub(crate) struct Tap {
    _worker: Worker,
    frames: Arc<Mutex<Vec<Frame>>>,
}

/// Time of capture, and bytes of a frame.
pub(crate) type Frame = (Instant, Vec<u8>);

impl Tap {
    /// Starts to capture frames that fulfil `wanted`.
    pub(crate) fn open(interface: &str, wanted: impl Fn(&[u8]) -> bool + Send + 'static) -> Result<Self> {
        let mut socket = open_socket(interface)?;
        let frames = Arc::new(Mutex::new(Vec::new()));
        let kept = frames.clone();
        let worker = Worker::start(move || {
            let mut frame = [0; FRAME_MAX];
            if let Ok(length) = socket.read(&mut frame)
                && wanted(&frame[..length])
            {
                kept.lock().push((Instant::now(), frame[..length].to_vec()));
            }
        });
        Ok(Self { _worker: worker, frames })
    }

    /// Returns the frames so far.
    pub(crate) fn frames(&self) -> Vec<Frame> {
        self.frames.lock().clone()
    }
}

/// Opens a socket for all frames of an interface, with [`POLL`] as receive timeout.
fn open_socket(name: &str) -> io::Result<Socket> {
    let socket = packet_socket::open(Type::RAW, 0)?;
    socket.bind(&packet_socket::socket_address(interface::index(name)?, libc::ETH_P_ALL))?;
    socket.set_read_timeout(Some(POLL))?;
    Ok(socket)
}
