//! A flow as its two endpoints know it, and the packets that they write.

use std::net::SocketAddr;
use std::time::Duration;

use fixtures::packet::{Layer, Packet, tcp_between, too_big, udp_between};
use fixtures::random::Random;

use super::events::{Kind, Numbers, Protocol};
use super::{BACKEND, VIP};

/// The backend's socket for a TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Socket {
    /// The backend has not accepted the connection, or it was reset.
    Closed,
    SynReceived,
    Established,
    /// The client's FIN has arrived, and the backend has sent its own.
    TimeWait,
}

/// The sequence numbers of one direction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sequence {
    pub(super) initial: u32,
    /// The number that the receiver expects. The sender goes on from here, so it retransmits what was lost.
    pub(super) next: u32,
    /// The next number of [`Numbers::Wrong`].
    wrong: u32,
    pub(super) has_fin: bool,
}

impl Sequence {
    fn new(random: &mut Random) -> Self {
        let initial = random.number() as u32;
        // Within the window, beyond it, and before it. No flow sends enough to reach the first.
        let error: i32 = random.pick(&[4_000, 1 << 20, 1 << 30, -(1 << 20)]);
        Self { initial, next: initial, wrong: initial.wrapping_add_signed(error), has_fin: false }
    }
}

#[derive(Debug)]
pub(super) struct Flow {
    pub(super) protocol: Protocol,
    pub(super) client: SocketAddr,
    /// The source that the backend has seen through Redirector.
    pub(super) source: Option<SocketAddr>,
    /// The source that Linux has chosen.
    pub(super) linux_source: Option<SocketAddr>,
    pub(super) upstream: Sequence,
    pub(super) downstream: Sequence,
    pub(super) socket: Socket,
    /// When the backend got the last datagram.
    pub(super) requested_at: Duration,
    /// Whether the client's data has reached the backend.
    pub(super) has_data: bool,
    /// Whether an endpoint has sent a valid FIN or RST, or the client has left it.
    pub(super) is_ending: bool,
    /// Whether its client has sent during an outage. Redirector resets such a connection.
    pub(super) has_met_outage: bool,
    has_wrong_reset: bool,
    /// Whether the backend's side has sent wrong numbers that Redirector may believe.
    is_misled: bool,
    /// Whether its client's port has also sent a SYN that Linux takes for another connection. Linux may then check the
    /// windows of that one.
    pub(super) has_other_syn: bool,
}

impl Flow {
    pub(super) fn new(protocol: Protocol, client: SocketAddr, random: &mut Random) -> Self {
        Self {
            protocol,
            client,
            source: None,
            linux_source: None,
            upstream: Sequence::new(random),
            downstream: Sequence::new(random),
            socket: Socket::Closed,
            requested_at: Duration::ZERO,
            has_data: false,
            is_ending: false,
            has_met_outage: false,
            has_wrong_reset: false,
            is_misled: false,
            has_other_syn: false,
        }
    }

    /// Returns whether it is a TCP connection that a load balancer has no reason to end.
    pub(super) fn is_open(&self) -> bool {
        let may_end = self.is_ending || self.has_met_outage || self.is_misled;
        self.socket == Socket::Established && self.has_data && !may_end
    }

    /// Says what has happened to the flow. Failures are grouped by this, since each has other causes.
    pub(super) fn kind(&self) -> &'static str {
        match self.protocol {
            Protocol::Udp => "UDP",
            Protocol::Tcp if self.socket == Socket::SynReceived => "TCP in its handshake",
            Protocol::Tcp if self.is_ending => "TCP that an endpoint has closed",
            Protocol::Tcp if self.has_met_outage => "TCP that was reset in an outage",
            Protocol::Tcp if self.has_wrong_reset => "TCP after a RST with a wrong sequence number",
            Protocol::Tcp => "TCP",
        }
    }

    /// Returns a packet from the client to the VIP.
    pub(super) fn request(&self, kind: Kind, numbers: Numbers) -> Packet {
        if kind == Kind::IcmpError {
            let about = self.packet((VIP, self.client), Kind::Data, numbers, [self.downstream, self.upstream]);
            return too_big(&self.client.ip().to_string(), &about);
        }
        let packet = self.packet((self.client, VIP), kind, numbers, [self.upstream, self.downstream]);
        if kind == Kind::Syn { packet.syn_if_tcp() } else { packet }
    }

    /// Returns a packet from the backend to the source that a system has chosen for this flow.
    pub(super) fn reply(&self, source: SocketAddr, kind: Kind, numbers: Numbers) -> Packet {
        if kind == Kind::IcmpError {
            let about = self.packet((source, BACKEND), Kind::Data, numbers, [self.upstream, self.downstream]);
            return Packet { payload: about.ip_bytes(), ..too_big(&BACKEND.ip().to_string(), &about) };
        }
        self.packet((BACKEND, source), kind, numbers, [self.downstream, self.upstream])
    }

    /// Returns the data of each packet. It names the client.
    pub(super) fn data(&self) -> Vec<u8> {
        self.client.to_string().into_bytes()
    }

    /// Notes that the client has sent a packet.
    pub(super) fn note_request(&mut self, kind: Kind, numbers: Numbers) {
        self.has_other_syn |= kind == Kind::Syn && (numbers == Numbers::Wrong || self.is_ending);
        if numbers == Numbers::Right {
            self.is_ending |= matches!(kind, Kind::Fin | Kind::Rst);
            return;
        }
        self.upstream.wrong = self.upstream.wrong.wrapping_add(self.length(kind));
        self.has_wrong_reset |= kind == Kind::Rst;
    }

    /// Notes that the backend's side has sent a packet with wrong numbers. Redirector learns the numbers from that
    /// side, since another node may have seen the last segments. But a RST or an old FIN must still end nothing.
    pub(super) fn note_wrong_reply(&mut self, kind: Kind) {
        let is_old = (self.downstream.wrong.wrapping_sub(self.downstream.next) as i32) < 0;
        self.is_misled |= !(kind == Kind::Rst || kind == Kind::Fin && is_old);
    }

    /// Returns what the client sends in place of a segment that its state does not allow.
    pub(super) fn possible_request(&self, kind: Kind) -> Kind {
        match kind {
            _ if self.protocol == Protocol::Tcp && !self.has_syn_ack() => Kind::Syn,
            Kind::Data | Kind::Fin if self.upstream.has_fin => Kind::Ack,
            _ => kind,
        }
    }

    /// Returns the same for the backend.
    pub(super) fn possible_reply(&self, kind: Kind) -> Kind {
        match kind {
            Kind::Data | Kind::Fin if self.socket == Socket::SynReceived => Kind::Syn,
            Kind::Data | Kind::Fin if self.downstream.has_fin => Kind::Ack,
            _ => kind,
        }
    }

    /// Returns whether the client has got the SYN-ACK.
    pub(super) fn has_syn_ack(&self) -> bool {
        self.downstream.next != self.downstream.initial
    }

    /// Returns how many sequence numbers a segment uses.
    pub(super) fn length(&self, kind: Kind) -> u32 {
        match kind {
            Kind::Syn | Kind::Fin => 1,
            Kind::Data => self.data().len() as u32,
            Kind::Ack | Kind::Rst | Kind::IcmpError => 0,
        }
    }

    fn packet(
        &self,
        (from, to): (SocketAddr, SocketAddr),
        kind: Kind,
        numbers: Numbers,
        [own, other]: [Sequence; 2],
    ) -> Packet {
        if self.protocol == Protocol::Udp {
            return Packet { payload: self.data(), ..udp_between(from, to) };
        }
        let payload = if kind == Kind::Data { self.data() } else { Vec::new() };
        Packet { payload, ..tcp_between(from, to) }.flags(|tcp| {
            (tcp.sequence_number, tcp.acknowledgment_number) = match numbers {
                Numbers::Right if kind == Kind::Syn => (own.initial, other.initial.wrapping_add(1)),
                Numbers::Right => (own.next, other.next),
                Numbers::Wrong => (own.wrong, other.wrong),
            };
            tcp.syn = kind == Kind::Syn;
            tcp.fin = kind == Kind::Fin;
            tcp.rst = kind == Kind::Rst;
        })
    }
}

/// Describes a packet in one line.
pub(super) fn describe(packet: &Packet) -> String {
    let Packet { src, dst, .. } = packet;
    match &packet.layer {
        Layer::Tcp(tcp) => {
            let flags = [(tcp.syn, "SYN "), (tcp.fin, "FIN "), (tcp.rst, "RST "), (tcp.ack, "ACK ")];
            let flags: String = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, name)| *name).collect();
            let numbers = format!("seq {} ack {}", tcp.sequence_number, tcp.acknowledgment_number);
            format!("{src} > {dst}:{} {flags}{numbers} length {}", tcp.destination_port, packet.payload.len())
        }
        Layer::Udp(_, port) => format!("{src} > {dst}:{port} UDP"),
        _ => format!("{src} > {dst} ICMP error"),
    }
}
