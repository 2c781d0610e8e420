//! One end of a TCP connection, on `smoltcp`. It never gives up retransmitting, and sends no keepalives.
//!
//! Linux follows RFC 5961, and `smoltcp` does not. So two rules are added here: a SYN on an open connection gets a
//! challenge ACK, and a RST needs the exact sequence number.

use std::net::SocketAddrV4;

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{Socket, SocketBuffer, State};
use smoltcp::time::Instant;
use smoltcp::wire::{HardwareAddress, IpCidr, TcpControl, TcpSeqNumber};

use super::packet::{Header, Message, Packet};

/// Size of each buffer. It is a multiple of a message, so that no segment splits one.
pub(super) const WINDOW: usize = 20 * Message::LEN;

/// A socket with an interface of its own, so that a packet costs the same however many sockets a host has.
pub(super) struct Stack {
    interface: Interface,
    sockets: SocketSet<'static>,
    handle: SocketHandle,
    /// The numbers of its next plain ACK. `None` until it has acknowledged a SYN.
    pub(super) next_ack: Option<Header>,
    /// When its next timer fires, in ns.
    poll_at: u64,
}

impl Stack {
    /// Returns a socket that waits for one connection. `seed` selects its first sequence number.
    pub(super) fn listen(local: SocketAddrV4, seed: u64) -> Self {
        let mut stack = Self::closed(local, seed);
        stack.socket_mut().listen(local).expect("the socket is new");
        stack
    }

    /// Returns a socket that sends its SYN when it is polled.
    pub(super) fn connect(local: SocketAddrV4, remote: SocketAddrV4, seed: u64) -> Self {
        let mut stack = Self::closed(local, seed);
        let socket: &mut Socket<'_> = stack.sockets.get_mut(stack.handle);
        socket.connect(stack.interface.context(), remote, local).expect("the socket is new");
        stack
    }

    fn closed(local: SocketAddrV4, seed: u64) -> Self {
        let mut config = Config::new(HardwareAddress::Ip);
        config.random_seed = seed;
        let mut interface = Interface::new(config, &mut Nic::default(), Instant::ZERO);
        let address = IpCidr::new((*local.ip()).into(), 0);
        interface.update_ip_addrs(|addresses| addresses.push(address).expect("one address fits"));

        let mut socket = Socket::new(SocketBuffer::new(vec![0; WINDOW]), SocketBuffer::new(vec![0; WINDOW]));
        socket.set_ack_delay(None);
        socket.set_nagle_enabled(false);
        let mut sockets = SocketSet::new(Vec::new());
        let handle = sockets.add(socket);
        Self { interface, sockets, handle, next_ack: None, poll_at: 0 }
    }

    fn socket(&self) -> &Socket<'static> {
        self.sockets.get(self.handle)
    }

    fn socket_mut(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.handle)
    }

    pub(super) fn state(&self) -> State {
        self.socket().state()
    }

    /// Returns the sequence number of its next new segment, once it has acknowledged a SYN.
    pub(super) fn send_next(&self) -> Option<TcpSeqNumber> {
        Some(self.next_ack?.sequence)
    }

    /// Returns whether a SYN may replace this connection (RFC 1122, section 4.2.2.13).
    pub(super) fn yields_to(&self, syn: Header) -> bool {
        self.state() == State::TimeWait && self.next_ack.is_some_and(|own| Some(syn.sequence) > own.ack)
    }

    pub(super) fn can_write(&self) -> bool {
        self.socket().can_send()
    }

    /// Queues a message. Panics unless [`Self::can_write`].
    pub(super) fn write(&mut self, message: Message) {
        assert_eq!(self.socket_mut().send_slice(&message.bytes()), Ok(Message::LEN));
        self.poll_at = 0;
    }

    pub(super) fn read(&mut self) -> Option<Message> {
        if self.socket().recv_queue() < Message::LEN {
            return None;
        }
        let mut bytes = [0; Message::LEN];
        self.socket_mut().recv_slice(&mut bytes).ok()?;
        Some(Message::parse(&bytes))
    }

    /// Closes its own direction.
    pub(super) fn close(&mut self) {
        self.socket_mut().close();
        self.poll_at = 0;
    }

    /// Handles a segment. The caller reads, writes, and then polls.
    pub(super) fn receive(&mut self, packet: &Packet, now: u64, output: &mut Vec<Packet>) {
        if let (Some(header), Some(own)) = (packet.tcp, self.next_ack) {
            let is_repeated_syn = self.state() == State::SynReceived && packet.next_sequence() == own.ack;
            if header.is_syn() && !is_repeated_syn {
                output.push(packet.response(own, &[]));
                return;
            }
            if header.control == TcpControl::Rst && Some(header.sequence) != own.ack {
                return;
            }
        }
        let mut nic = Nic { received: Some(&packet.bytes), sent: Vec::new() };
        self.interface.poll_ingress_single(instant(now), &mut nic, &mut self.sockets);
        self.transmit(nic, output);
        self.poll_at = 0;
    }

    /// Sends all segments that are due.
    pub(super) fn poll(&mut self, now: u64, output: &mut Vec<Packet>) {
        if now < self.poll_at {
            return;
        }
        let mut nic = Nic::default();
        self.interface.poll(instant(now), &mut nic, &mut self.sockets);
        self.transmit(nic, output);
        let next_timer = self.interface.poll_at(instant(now), &self.sockets);
        self.poll_at = next_timer.map_or(u64::MAX, |at| at.total_micros() as u64 * 1000);
    }

    fn transmit(&mut self, nic: Nic<'_>, output: &mut Vec<Packet>) {
        for packet in nic.sent.into_iter().filter_map(Packet::parse) {
            if let (Some(Header { ack: Some(ack), .. }), Some(next)) = (packet.tcp, packet.next_sequence()) {
                // A retransmission does not lower the number.
                let highest = self.send_next().map_or(next, |known| known.max(next));
                self.next_ack = Some(Header::plain(highest, ack));
            }
            output.push(packet);
        }
    }
}

fn instant(now: u64) -> Instant {
    Instant::from_micros((now / 1000) as i64)
}

/// The packets of one call to `smoltcp`.
#[derive(Default)]
struct Nic<'a> {
    received: Option<&'a [u8]>,
    sent: Vec<Vec<u8>>,
}

struct Received<'a>(&'a [u8]);

struct Sender<'a>(&'a mut Vec<Vec<u8>>);

impl Device for Nic<'_> {
    type RxToken<'a>
        = Received<'a>
    where
        Self: 'a;
    type TxToken<'a>
        = Sender<'a>
    where
        Self: 'a;

    fn receive(&mut self, _: Instant) -> Option<(Received<'_>, Sender<'_>)> {
        Some((Received(self.received.take()?), Sender(&mut self.sent)))
    }

    fn transmit(&mut self, _: Instant) -> Option<Sender<'_>> {
        Some(Sender(&mut self.sent))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = 1500;
        capabilities
    }
}

impl RxToken for Received<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(self.0)
    }
}

impl TxToken for Sender<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, write: F) -> R {
        let mut bytes = vec![0; len];
        let result = write(&mut bytes);
        self.0.push(bytes);
        result
    }
}
