//! IPv4 packets, and the messages that clients and backends exchange in them.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddrV4};

use fixtures::node;
use redirector_ebpf::packet::Tuple;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    IpProtocol, Ipv4Packet, Ipv4Repr, TcpControl, TcpPacket, TcpRepr, TcpSeqNumber, UdpPacket, UdpRepr,
};

use crate::sites::ServerId;

/// Length of an IPv4 header without options.
const IP_HEADER_LEN: usize = 20;

/// One connection or UDP flow of one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) address: SocketAddrV4,
    /// Counts the connections from this address and port.
    pub(super) serial: u16,
}

/// A request, or a reply to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Message {
    /// The sender of a request, or the client that a reply was written for.
    pub(super) client: Identity,
    /// The sender of a reply.
    pub(super) server: ServerId,
    /// Number of replies that the client asks for.
    pub(super) replies: u8,
    /// The backend waits this long before each reply.
    pub(super) pause_s: u8,
    /// Whether the backend closes the connection after its last reply.
    pub(super) is_last: bool,
}

impl Message {
    pub(super) const LEN: usize = 12;

    /// Returns a request for one immediate reply.
    pub(super) fn request(client: Identity) -> Self {
        Self { client, server: 0, replies: 1, pause_s: 0, is_last: false }
    }

    pub(super) fn bytes(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..4].copy_from_slice(&self.client.address.ip().octets());
        bytes[4..6].copy_from_slice(&self.client.address.port().to_be_bytes());
        bytes[6..8].copy_from_slice(&self.client.serial.to_be_bytes());
        bytes[8..].copy_from_slice(&[self.server, self.replies, self.pause_s, self.is_last.into()]);
        bytes
    }

    pub(super) fn parse(bytes: &[u8; Self::LEN]) -> Self {
        let number_at = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        let address = SocketAddrV4::new(Ipv4Addr::new(bytes[0], bytes[1], bytes[2], bytes[3]), number_at(4));
        Self {
            client: Identity { address, serial: number_at(6) },
            server: bytes[8],
            replies: bytes[9],
            pause_s: bytes[10],
            is_last: bytes[11] != 0,
        }
    }
}

/// The flags and numbers of a TCP segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) control: TcpControl,
    pub(super) sequence: TcpSeqNumber,
    pub(super) ack: Option<TcpSeqNumber>,
}

impl Header {
    /// Returns a header with ACK as its only flag.
    pub(super) fn plain(sequence: TcpSeqNumber, ack: TcpSeqNumber) -> Self {
        Self { control: TcpControl::None, sequence, ack: Some(ack) }
    }

    /// Returns whether it asks for a new connection.
    pub(super) fn is_syn(self) -> bool {
        self.control == TcpControl::Syn && self.ack.is_none()
    }
}

/// A TCP segment or a UDP datagram.
pub(super) struct Packet {
    pub(super) source: SocketAddrV4,
    pub(super) destination: SocketAddrV4,
    /// `None` for UDP.
    pub(super) tcp: Option<Header>,
    /// All bytes, from the IP header on.
    pub(super) bytes: Vec<u8>,
    payload_len: usize,
}

impl Packet {
    /// Returns `None` if it is neither TCP nor UDP. Panics if a length or a checksum is wrong.
    pub(super) fn parse(mut bytes: Vec<u8>) -> Option<Self> {
        let checksums = ChecksumCapabilities::default();
        let ip = Ipv4Packet::new_checked(&bytes[..]).expect("the IP header is whole");
        assert!(ip.verify_checksum(), "the IP checksum is wrong: {bytes:02x?}");
        let from = ip.src_addr();
        let to = ip.dst_addr();

        let (source_port, destination_port, tcp, payload_len) = match ip.next_header() {
            IpProtocol::Tcp => {
                let tcp = TcpPacket::new_checked(ip.payload()).expect("the TCP header is whole");
                let tcp = TcpRepr::parse(&tcp, &from.into(), &to.into(), &checksums).expect("the segment is valid");
                let header = Header { control: tcp.control, sequence: tcp.seq_number, ack: tcp.ack_number };
                (tcp.src_port, tcp.dst_port, Some(header), tcp.payload.len())
            }
            IpProtocol::Udp => {
                let udp = UdpPacket::new_checked(ip.payload()).expect("the UDP header is whole");
                assert!(udp.verify_checksum(&from.into(), &to.into()), "the UDP checksum is wrong: {bytes:02x?}");
                (udp.src_port(), udp.dst_port(), None, udp.payload().len())
            }
            _ => return None,
        };

        let len = usize::from(ip.total_len());
        bytes.truncate(len);
        let source = SocketAddrV4::new(from, source_port);
        let destination = SocketAddrV4::new(to, destination_port);
        Some(Self { source, destination, tcp, bytes, payload_len })
    }

    /// Returns a TCP segment that no stack has written.
    pub(super) fn segment(source: SocketAddrV4, destination: SocketAddrV4, header: Header, payload: &[u8]) -> Self {
        let tcp = TcpRepr {
            src_port: source.port(),
            dst_port: destination.port(),
            control: header.control,
            seq_number: header.sequence,
            ack_number: header.ack,
            window_len: super::stack::WINDOW as u16,
            window_scale: None,
            max_seg_size: None,
            sack_permitted: false,
            sack_ranges: [None; 3],
            timestamp: None,
            payload,
        };
        let mut bytes = ip_packet(source, destination, IpProtocol::Tcp, tcp.buffer_len());
        tcp.emit(
            &mut TcpPacket::new_unchecked(&mut bytes[IP_HEADER_LEN..]),
            &(*source.ip()).into(),
            &(*destination.ip()).into(),
            &ChecksumCapabilities::default(),
        );
        Self { source, destination, tcp: Some(header), bytes, payload_len: payload.len() }
    }

    pub(super) fn datagram(source: SocketAddrV4, destination: SocketAddrV4, message: Message) -> Self {
        let udp = UdpRepr { src_port: source.port(), dst_port: destination.port() };
        let mut bytes = ip_packet(source, destination, IpProtocol::Udp, udp.header_len() + Message::LEN);
        udp.emit(
            &mut UdpPacket::new_unchecked(&mut bytes[IP_HEADER_LEN..]),
            &(*source.ip()).into(),
            &(*destination.ip()).into(),
            Message::LEN,
            |payload| payload.copy_from_slice(&message.bytes()),
            &ChecksumCapabilities::default(),
        );
        Self { source, destination, tcp: None, bytes, payload_len: Message::LEN }
    }

    /// Returns a segment in the opposite direction.
    pub(super) fn response(&self, header: Header, payload: &[u8]) -> Self {
        Self::segment(self.destination, self.source, header, payload)
    }

    /// Returns the sequence number after this segment. `None` for UDP.
    pub(super) fn next_sequence(&self) -> Option<TcpSeqNumber> {
        self.tcp.map(|tcp| tcp.sequence + self.payload_len + tcp.control.len())
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = Message> {
        let (messages, _) = self.bytes[self.bytes.len() - self.payload_len..].as_chunks();
        messages.iter().map(Message::parse)
    }
}

impl fmt::Display for Packet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} > {}, {} bytes, ", self.source, self.destination, self.payload_len)?;
        match self.tcp {
            Some(Header { control, sequence, ack: Some(ack) }) => write!(f, "{control:?} {sequence} ack {ack}"),
            Some(Header { control, sequence, ack: None }) => write!(f, "{control:?} {sequence}"),
            None => write!(f, "UDP"),
        }
    }
}

/// Returns the key of a client's flow in the tables of a node.
pub(super) fn flow_tuple(client: SocketAddrV4, service: SocketAddrV4, protocol: u8) -> Tuple {
    let end = |address: SocketAddrV4| ((*address.ip()).into(), address.port());
    node::tuple(end(client), end(service), protocol)
}

/// Computes the checksum of TCP or UDP.
pub(super) fn finish_checksum(bytes: &mut [u8]) {
    let mut ip = Ipv4Packet::new_unchecked(bytes);
    let from = ip.src_addr().into();
    let to = ip.dst_addr().into();
    match ip.next_header() {
        IpProtocol::Tcp => TcpPacket::new_unchecked(ip.payload_mut()).fill_checksum(&from, &to),
        IpProtocol::Udp => UdpPacket::new_unchecked(ip.payload_mut()).fill_checksum(&from, &to),
        _ => {}
    }
}

/// Returns an IP header, followed by room for its payload.
fn ip_packet(source: SocketAddrV4, destination: SocketAddrV4, next_header: IpProtocol, payload_len: usize) -> Vec<u8> {
    let ip = Ipv4Repr { src_addr: *source.ip(), dst_addr: *destination.ip(), next_header, payload_len, hop_limit: 64 };
    let mut bytes = vec![0; IP_HEADER_LEN + payload_len];
    ip.emit(&mut Ipv4Packet::new_unchecked(&mut bytes[..]), &ChecksumCapabilities::default());
    bytes
}
