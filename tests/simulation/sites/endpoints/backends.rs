//! The sockets of all backends. A socket belongs to the client of its first request, as after a login, and all its
//! replies name that client.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;

use fixtures::random::Random;
use smoltcp::socket::tcp::State;
use smoltcp::wire::TcpControl;

use super::packet::{Header, Identity, Message, Packet};
use super::stack::Stack;
use crate::SECOND;
use crate::sites::ServerId;

/// A UDP backend gives a client up after this long without a datagram through a node. The timeout `udp` is 30 s, and
/// no NAT can tell whom a later datagram is for.
pub(super) const UDP_SILENCE_MAX_S: u8 = 28;

/// The addresses of a socket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    local: SocketAddrV4,
    remote: SocketAddrV4,
}

impl Key {
    fn of_request(packet: &Packet) -> Self {
        Self { local: packet.destination, remote: packet.source }
    }
}

/// The server's program, for one socket.
#[derive(Default)]
struct Application {
    owner: Option<Identity>,
    /// The next reply to each open request, with its time. It counts the replies that are left.
    pending: Vec<(u64, Message)>,
}

impl Application {
    fn handle_request(&mut self, request: Message, key: Key, now: u64) {
        let client = *self.owner.get_or_insert(request.client);
        self.schedule(Message { client, server: server_at(key.local), ..request }, now);
    }

    fn schedule(&mut self, reply: Message, now: u64) {
        self.pending.push((now + u64::from(reply.pause_s) * SECOND, reply));
    }

    fn poll_reply(&mut self, now: u64) -> Option<Message> {
        let due = self.pending.iter().position(|(at, _)| now >= *at)?;
        let (_, reply) = self.pending.remove(due);
        if reply.replies > 1 {
            self.schedule(Message { replies: reply.replies - 1, ..reply }, now);
        }
        Some(reply)
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }
}

struct TcpSocket {
    stack: Stack,
    application: Application,
}

impl TcpSocket {
    /// Returns whether the socket still exists.
    fn run(&mut self, key: Key, now: u64, output: &mut Vec<Packet>) -> bool {
        while let Some(request) = self.stack.read() {
            self.application.handle_request(request, key, now);
        }
        while self.stack.can_write()
            && let Some(reply) = self.application.poll_reply(now)
        {
            self.stack.write(reply);
            if reply.is_last && self.application.is_idle() {
                self.stack.close();
            }
        }
        if self.application.is_idle() && self.stack.state() == State::CloseWait {
            self.stack.close();
        }
        self.stack.poll(now, output);
        !matches!(self.stack.state(), State::Closed | State::Listen)
    }
}

struct UdpSocket {
    application: Application,
    /// When a node last saw one of its datagrams.
    seen_at: u64,
}

impl UdpSocket {
    /// Returns whether the socket still exists.
    fn run(&mut self, key: Key, now: u64, output: &mut Vec<Packet>) -> bool {
        if now - self.seen_at > u64::from(UDP_SILENCE_MAX_S) * SECOND {
            return false;
        }
        while let Some(reply) = self.application.poll_reply(now) {
            output.push(Packet::datagram(key.local, key.remote, reply));
        }
        !self.application.is_idle()
    }
}

/// All backends. They keep their sockets while they are unreachable, and ignore ICMP.
#[derive(Default)]
pub(super) struct Backends {
    tcp: BTreeMap<Key, TcpSocket>,
    udp: BTreeMap<Key, UdpSocket>,
}

impl Backends {
    /// Returns whether a segment belongs to a connection that its backend has.
    pub(super) fn has_connection(&self, packet: &Packet) -> bool {
        self.tcp.contains_key(&Key::of_request(packet))
    }

    pub(super) fn receive(&mut self, packet: &Packet, now: u64, random: &mut Random, output: &mut Vec<Packet>) {
        let key = Key::of_request(packet);
        let Some(header) = packet.tcp else {
            return self.receive_datagram(packet, now, output);
        };
        if header.is_syn() && self.tcp.get(&key).is_none_or(|socket| socket.stack.yields_to(header)) {
            let stack = Stack::listen(key.local, random.number());
            self.tcp.insert(key, TcpSocket { stack, application: Application::default() });
        }

        let Some(socket) = self.tcp.get_mut(&key) else {
            if let Some(sequence) = header.ack.filter(|_| header.control != TcpControl::Rst) {
                output.push(packet.response(Header { control: TcpControl::Rst, sequence, ack: None }, &[]));
            }
            return;
        };
        socket.stack.receive(packet, now, output);
        if !socket.run(key, now, output) {
            self.tcp.remove(&key);
        }
    }

    fn receive_datagram(&mut self, packet: &Packet, now: u64, output: &mut Vec<Packet>) {
        let key = Key::of_request(packet);
        let mut application = self.udp.remove(&key).map(|socket| socket.application).unwrap_or_default();
        for request in packet.messages() {
            application.handle_request(request, key, now);
        }
        let mut socket = UdpSocket { application, seen_at: now };
        if socket.run(key, now, output) {
            self.udp.insert(key, socket);
        }
    }

    /// Notes that a node has seen a backend's datagram.
    pub(super) fn note_seen(&mut self, datagram: &Packet, now: u64) {
        if let Some(socket) = self.udp.get_mut(&Key { local: datagram.source, remote: datagram.destination }) {
            socket.seen_at = now;
        }
    }

    /// Sends the replies and retransmissions that are due.
    pub(super) fn run(&mut self, now: u64, output: &mut Vec<Packet>) {
        self.tcp.retain(|key, socket| socket.run(*key, now, output));
        self.udp.retain(|key, socket| socket.run(*key, now, output));
    }
}

/// Returns the server that has the address of a backend.
pub(super) fn server_at(address: SocketAddrV4) -> ServerId {
    address.ip().octets()[3]
}
