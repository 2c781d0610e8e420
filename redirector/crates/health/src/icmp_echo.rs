//! ICMP echo (RFC 792, RFC 4443) for probes and pings. It uses raw sockets: `ping_group_range` is empty by default.

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type, icmpv4, icmpv6};
use socket2::{Domain, Protocol, SockFilter};

/// Returns the protocol of a raw socket for echoes.
pub(crate) fn protocol(domain: Domain) -> Protocol {
    if domain == Domain::IPV4 { Protocol::ICMPV4 } else { Protocol::ICMPV6 }
}

/// Builds an echo request. The kernel sets the checksum for IPv6.
pub(crate) fn request(domain: Domain, id: u16, seq: u16, data: &[u8]) -> Vec<u8> {
    let echo = IcmpEchoHeader { id, seq };
    if domain == Domain::IPV4 {
        [&Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), data).to_bytes()[..], data].concat()
    } else {
        [&Icmpv6Header::new(Icmpv6Type::EchoRequest(echo)).to_bytes()[..], data].concat()
    }
}

/// Returns a socket filter for the echo replies with this identifier. Other ICMP could fill the socket's buffer, which
/// would look like loss.
pub(crate) fn reply_filter(domain: Domain, id: u16) -> [SockFilter; 7] {
    // Only IPv4 packets begin with their IP header.
    let (reply_type, load_offset) = match domain {
        Domain::IPV4 => (icmpv4::TYPE_ECHO_REPLY, libc::BPF_B | libc::BPF_MSH),
        _ => (icmpv6::TYPE_ECHO_REPLY, libc::BPF_IMM),
    };
    [
        // X = offset of the ICMP header. Compare the type, compare the identifier, then accept or drop.
        instruction(libc::BPF_LDX | load_offset, 0, 0),
        instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_IND, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 3, reply_type.into()),
        instruction(libc::BPF_LD | libc::BPF_H | libc::BPF_IND, 0, 4),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, id.into()),
        instruction(libc::BPF_RET | libc::BPF_K, 0, u32::MAX),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0),
    ]
}

fn instruction(code: u32, skip_if_false: u8, value: u32) -> SockFilter {
    SockFilter::new(code as u16, 0, skip_if_false, value)
}
