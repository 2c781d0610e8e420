//! Packet sockets for the responses to checks. They see packets before the kernel's firewall and its reverse path
//! filter do, which may drop packets from a VIP.

use std::io;
use std::net::{IpAddr, SocketAddr};

use redirector_base::net::packet_socket;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::snat::CHECK_MAC_PREFIX;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use socket2::{Domain, SockFilter, Socket, Type};

/// The ports that responses go to: those that are equal to `value` in the bits of `mask`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ports {
    pub(super) value: u16,
    pub(super) mask: u16,
}

/// Opens a socket for IPv4 and one for IPv6. They receive at most `length` bytes of each packet, from its IP header on,
/// and from any interface. Packets that arrive before the filter is set do no harm.
pub(super) fn sockets(ports: Ports, length: u32) -> io::Result<[Socket; 2]> {
    Ok([open(libc::ETH_P_IP, &filter(&V4, ports, length))?, open(libc::ETH_P_IPV6, &filter(&V6, ports, length))?])
}

fn open(ethertype: i32, filter: &[SockFilter]) -> io::Result<Socket> {
    let socket = packet_socket::open(Type::DGRAM, ethertype)?;
    socket.attach_filter(filter)?;
    socket.set_nonblocking(true)?;
    enlarge(&socket);
    Ok(socket)
}

/// Opens a raw socket for the responses of one protocol to an address of this host. Unlike a packet socket, it sees
/// them after this host has undone its NAT. IPv6 packets come without their IP header.
pub(super) fn raw_socket(address: IpAddr, protocol: u8, ports: Ports) -> io::Result<Socket> {
    let address = SocketAddr::new(address, 0);
    let socket = Socket::new(Domain::for_address(address), Type::RAW.nonblocking(), Some(i32::from(protocol).into()))?;
    socket.attach_filter(&filter(if address.is_ipv4() { &V4 } else { &RAW_V6 }, ports, u32::MAX))?;
    socket.bind(&address.into())?;
    enlarge(&socket);
    Ok(socket)
}

/// Enlarges the receive buffer for some thousand responses. The kernel charges a whole page for each packet that has
/// passed XDP, so the default buffer holds only fifty.
fn enlarge(socket: &Socket) {
    // If it fails, `has_dropped` reports the losses.
    let _ = set_socket_recv_buffer_size_force(socket, 8 << 20);
}

/// Returns whether a socket has dropped packets since the last call.
pub(super) fn has_dropped(socket: &Socket) -> bool {
    packet_socket::take_drops(socket).is_ok_and(|drops| drops > 0)
}

/// Where a filter finds the fields of one IP version.
struct Fields {
    protocol_at: u32,
    /// `BPF_IND` if `transport_at` counts from the end of a header of variable length, and otherwise `BPF_ABS`.
    mode: u32,
    transport_at: u32,
    icmp: u8,
    /// The type of the ICMP error "unreachable".
    unreachable: u32,
}

const V4: Fields =
    Fields { protocol_at: 9, mode: libc::BPF_IND, transport_at: 0, icmp: protocol::ICMP, unreachable: 3 };
const V6: Fields =
    Fields { protocol_at: 6, mode: libc::BPF_ABS, transport_at: 40, icmp: protocol::ICMPV6, unreachable: 1 };
const RAW_V6: Fields = Fields { protocol_at: libc::SKF_NET_OFF as u32 + V6.protocol_at, transport_at: 0, ..V6 };

/// Accepts TCP and UDP to these ports, and ICMP "unreachable"; see `linux/filter.h`.
fn filter(fields: &Fields, ports: Ports, length: u32) -> Vec<SockFilter> {
    const EQUALS: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
    let Fields { protocol_at, mode, transport_at, icmp, unreachable } = *fields;
    // Each row has the operation, the rows to skip if it is true and if it is false, and the operand.
    let steps = [
        // Drop frames for other MAC addresses, which a promiscuous or virtual interface also receives: XDP would not
        // translate such a reply. The exception is `CHECK_MAC_PREFIX`, with which XDP marks responses to checks.
        (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE) as u32),
        (EQUALS, 0, 2, libc::PACKET_OTHERHOST.into()),
        (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, libc::SKF_LL_OFF as u32),
        (EQUALS, 0, 11, u32::from_be_bytes(CHECK_MAC_PREFIX)),
        // Load the length of an IPv4 header, and branch on the protocol.
        (libc::BPF_LDX | libc::BPF_B | libc::BPF_MSH, 0, 0, 0),
        (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, 0, protocol_at),
        (EQUALS, 1, 0, protocol::TCP.into()),
        (EQUALS, 0, 3, protocol::UDP.into()),
        // TCP and UDP: compare the destination port.
        (libc::BPF_LD | libc::BPF_H | mode, 0, 0, transport_at + 2),
        (libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, 0, 0, ports.mask.into()),
        (EQUALS, 3, 4, ports.value.into()),
        // ICMP: compare the type.
        (EQUALS, 0, 3, icmp.into()),
        (libc::BPF_LD | libc::BPF_B | mode, 0, 0, transport_at),
        (EQUALS, 0, 1, unreachable),
        (RETURN, 0, 0, length),
        (RETURN, 0, 0, 0),
    ];
    steps.map(|(code, jt, jf, k)| SockFilter::new(code as u16, jt, jf, k)).into()
}
