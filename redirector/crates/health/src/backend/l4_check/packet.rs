//! Builds the requests of L4 checks, and parses their responses. A request encodes the id of its host (see [`Secret`]),
//! so a response can be matched without any state per request.

use std::net::{IpAddr, SocketAddr};

use etherparse::{TcpHeader, TcpHeaderSlice, TcpOptionElement, UdpHeader};
use redirector_base::net::packet::{IpPacket, port, word};
use redirector_base::net::reserved_port::BLOCK;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::snat::CHECK_PORTS;
use redirector_node::path_health::host_check::ResponseKind;

use crate::backend::responses::Ports;
use crate::path_frame::{FrameAddresses, Payload, write_payload};

/// Greatest length of a response that is read: an ICMP error quotes the headers of the request.
pub(super) const RESPONSE_MAX: usize = 160;

/// Identifies responses: the ports that requests come from, and a random number. Together with a host's id, it
/// gives the sequence numbers and IP identifications of the host's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Secret {
    pub(super) first_port: u16,
    pub(super) number: u32,
}

impl Secret {
    /// Returns the secret for requests from a source NAT address. They use [`CHECK_PORTS`], since flows have all
    /// others.
    pub(super) fn for_snat(self) -> Self {
        const { assert!(CHECK_PORTS.start.is_multiple_of(BLOCK) && CHECK_PORTS.end.is_multiple_of(BLOCK)) };
        Self { first_port: CHECK_PORTS.start + self.first_port % (CHECK_PORTS.end - CHECK_PORTS.start), ..self }
    }

    /// Returns the ports that responses go to.
    pub(super) fn ports(self) -> Ports {
        Ports { value: self.first_port, mask: !(BLOCK - 1) }
    }

    /// Returns the port that a host's requests come from. A host that several paths reach gets them from different
    /// ports, since it would treat two SYNs from one port as one connection.
    pub(super) fn port(self, host: u16) -> u16 {
        self.first_port + host % BLOCK
    }

    fn sequence(self, host: u16) -> u32 {
        self.number ^ u32::from(host)
    }

    fn host_of_sequence(self, sequence: u32) -> Option<u16> {
        u16::try_from(sequence ^ self.number).ok()
    }

    fn identification(self, host: u16) -> u16 {
        (self.number >> 16) as u16 ^ host
    }
}

/// A packet to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Asks for a connection. All SYNs of a host have the same sequence number: if a RST was lost, the server treats
    /// the next SYN as a retransmission, and responds to it again.
    Syn,
    /// Ends the half-open connection.
    Rst,
    /// An empty datagram.
    Datagram,
}

/// The TTL of requests that may pass routers.
pub(super) const ROUTED_TTL: u8 = 64;

/// Writes the frame of a request to a host's port into `frame`, and replaces its contents.
pub(super) fn write(
    frame: &mut Vec<u8>,
    request: Request,
    secret: Secret,
    host: u16,
    port: u16,
    ttl: u8,
    addresses: &FrameAddresses,
) {
    let bytes = header(request, secret.port(host), port, secret.sequence(host));
    let protocol = if request == Request::Datagram { protocol::UDP } else { protocol::TCP };
    let identification = secret.identification(host);
    write_payload(frame, addresses, &Payload { ttl, identification, ..Payload::new(protocol, &bytes) });
}

/// Returns the TCP or UDP header of a request, without its checksum.
pub(super) fn header(request: Request, source_port: u16, destination_port: u16, sequence: u32) -> Vec<u8> {
    /// The maximum segment size and the window of an ordinary client, in bytes.
    const MSS: u16 = 1460;
    const WINDOW: u16 = 44 * MSS;
    let tcp = TcpHeader::new(source_port, destination_port, sequence, WINDOW);
    match request {
        Request::Syn => {
            let options = [TcpOptionElement::MaximumSegmentSize(MSS)][..].try_into().expect("one option fits");
            TcpHeader { syn: true, options, ..tcp }.to_bytes().to_vec()
        }
        Request::Rst => TcpHeader { rst: true, sequence_number: sequence.wrapping_add(1), ..tcp }.to_bytes().to_vec(),
        Request::Datagram => {
            UdpHeader { source_port, destination_port, length: UdpHeader::LEN_U16, checksum: 0 }.to_bytes().to_vec()
        }
    }
}

/// A response to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Response {
    pub(super) host: u16,
    pub(super) vip: IpAddr,
    pub(super) port: u16,
    pub(super) kind: ResponseKind,
}

/// Reads a packet from its IP header on. `None` if it is not a response.
pub(super) fn read(packet: &[u8], secret: Secret) -> Option<Response> {
    response(&IpPacket::read(packet)?, secret)
}

/// Returns the response in a packet, if it is one.
pub(super) fn response(packet: &IpPacket<'_>, secret: Secret) -> Option<Response> {
    match packet.protocol {
        protocol::TCP => {
            let tcp = TcpHeaderSlice::from_slice(packet.bytes).ok()?;
            let kind = match (tcp.ack(), tcp.syn(), tcp.rst()) {
                (true, true, false) => ResponseKind::Accepted,
                (true, false, true) => ResponseKind::Refused,
                _ => return None,
            };
            let host = secret.host_of_sequence(tcp.acknowledgment_number().wrapping_sub(1))?;
            let response = Response { host, vip: packet.source, port: tcp.source_port(), kind };
            (tcp.destination_port() == secret.port(host)).then_some(response)
        }
        protocol::ICMP | protocol::ICMPV6 => unreachable(packet, secret),
        _ => None,
    }
}

/// Reads a UDP server's reply from its IP header on. Returns its sender, and the port that it goes to.
pub(super) fn read_udp_reply(packet: &[u8]) -> Option<(SocketAddr, u16)> {
    let packet = IpPacket::read(packet).filter(|packet| packet.protocol == protocol::UDP)?;
    Some((SocketAddr::new(packet.source, port(packet.bytes, 0)?), port(packet.bytes, 2)?))
}

/// Reads an ICMP error of the VIP's host, or of a firewall there. Errors of routers are ignored: then the host is
/// unreachable.
fn unreachable(error: &IpPacket<'_>, secret: Secret) -> Option<Response> {
    /// Protocol and port unreachable, and prohibited by a firewall.
    const CODES: [u8; 5] = [2, 3, 9, 10, 13];
    /// Prohibited by a firewall, and port unreachable.
    const CODES_V6: [u8; 2] = [1, 4];
    let [kind, code] = *error.bytes.first_chunk()?;
    let is_refusal = match error.protocol {
        protocol::ICMPV6 => kind == 1 && CODES_V6.contains(&code),
        _ => kind == 3 && CODES.contains(&code),
    };
    // The error quotes the request after its own 8 bytes. The request's IP identification encodes the host.
    let quoted = IpPacket::read(error.bytes.get(8..)?).filter(|_| is_refusal)?;
    let host = quoted.identification ^ secret.identification(0);
    let kind = match quoted.protocol {
        protocol::UDP => ResponseKind::DatagramRefused,
        protocol::TCP if word(quoted.bytes, 4)? == secret.sequence(host) => ResponseKind::Refused,
        _ => return None,
    };
    let [source, target] = [port(quoted.bytes, 0)?, port(quoted.bytes, 2)?];
    (source == secret.port(host)).then_some(Response { host, vip: quoted.target, port: target, kind })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_match_the_rfcs() {
        let header = |request| header(request, 0x1234, 80, 0x0a0b_0c0d);
        let syn = [0x12, 0x34, 0, 80, 10, 11, 12, 13, 0, 0, 0, 0, 0x60, 2, 0xfa, 0xf0, 0, 0, 0, 0, 2, 4, 0x05, 0xb4];
        assert_eq!(header(Request::Syn), syn);
        assert_eq!(
            header(Request::Rst),
            [0x12, 0x34, 0, 80, 10, 11, 12, 14, 0, 0, 0, 0, 0x50, 4, 0xfa, 0xf0, 0, 0, 0, 0]
        );
        assert_eq!(header(Request::Datagram), [0x12, 0x34, 0, 80, 0, 8, 0, 0]);
    }
}
