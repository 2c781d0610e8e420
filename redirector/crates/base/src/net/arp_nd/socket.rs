//! Network segment of an interface: packet sockets that announce VIPs and probe for them, and the multicast groups of
//! IPv6 VIPs.

use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::os::fd::{AsFd as _, BorrowedFd};

use etherparse::icmpv6::TYPE_NEIGHBOR_ADVERTISEMENT;
use socket2::{SockFilter, Socket};

use super::packet;
use super::packet::Mac;
use crate::net::{interface, packet_socket};

/// Longest frame to read, in bytes. The expected frames are shorter.
const FRAME_MAX: usize = 256;

/// Set in the first byte of a broadcast or multicast MAC address.
const GROUP_BIT: u8 = 1;

/// Socket filter that accepts neighbour advertisements without VLAN tags and extension headers; see `linux/filter.h`.
const ADVERTISEMENTS: [SockFilter; 6] = [
    // Load the next-header byte. If it is not ICMPv6, reject the frame.
    filter(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, 0, 20),
    filter(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 2, libc::IPPROTO_ICMPV6 as u32),
    filter(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, 0, 54),
    filter(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, 0, TYPE_NEIGHBOR_ADVERTISEMENT as u32),
    filter(libc::BPF_RET | libc::BPF_K, 0, 0, 0),
    filter(libc::BPF_RET | libc::BPF_K, 0, 0, FRAME_MAX as u32),
];

/// Where an ARP frame has its sender's address, and where a neighbour advertisement has the last word of its target.
const ARP_SENDER_AT: u32 = 28;
const TARGET_END_AT: u32 = 74;

/// Most addresses in a socket filter. It compares them one by one.
const FILTERED_MAX: usize = 64;

/// Returns a socket filter that accepts a frame if it has the last word of one of the addresses at `offset`.
fn address_filter(offset: u32, addresses: &[IpAddr]) -> Vec<SockFilter> {
    let mut program = vec![filter(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, offset)];
    for address in addresses {
        let last_word = match address {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(address) => address.to_bits() as u32,
        };
        program.push(filter(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, last_word));
        program.push(filter(libc::BPF_RET | libc::BPF_K, 0, 0, FRAME_MAX as u32));
    }
    program.push(filter(libc::BPF_RET | libc::BPF_K, 0, 0, 0));
    program
}

const fn filter(code: u32, jt: u8, jf: u8, k: u32) -> SockFilter {
    SockFilter::new(code as u16, jt, jf, k)
}

/// A frame by which another host has claimed an address.
#[derive(Clone, Copy, Debug)]
pub struct AddressClaim {
    pub address: IpAddr,
    /// The MAC address that the frame came from.
    pub sender: Mac,
    /// Whether the frame went to all hosts, by broadcast or multicast.
    pub is_broadcast: bool,
    /// Whether it is a [`packet::release_request`]. Its sender does not hold the address then, but wants to.
    pub is_release_request: bool,
}

/// An interface with its sockets.
pub struct Segment {
    name: String,
    index: u32,
    mac: Mac,
    arp: Socket,
    ip6: Socket,
    groups: Option<UdpSocket>,
    probes: u32,
    is_router: bool,
}

impl Segment {
    /// Opens the sockets of an interface with this MAC address.
    pub fn open(name: &str, mac: Mac) -> io::Result<Self> {
        let index = interface::index(name)?;
        let arp = packet_socket::open_bound(index, libc::ETH_P_ARP, &[])?;
        let ip6 = packet_socket::open_bound(index, libc::ETH_P_IPV6, &ADVERTISEMENTS)?;
        // Without IPv6 on this host, there are no IPv6 VIPs.
        let groups = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).ok();
        Ok(Self {
            name: name.to_owned(),
            index,
            mac,
            arp,
            ip6,
            groups,
            probes: 0,
            is_router: interface::is_ipv6_router(name),
        })
    }

    /// Lets the kernel drop most frames that claim none of these addresses, so that they wake no reader. It does nothing
    /// if the addresses are many.
    pub fn ignore_claims_except(&self, addresses: &[IpAddr]) -> io::Result<()> {
        if addresses.len() > FILTERED_MAX {
            return Ok(());
        }
        let [is_advertisement @ .., _accept] = ADVERTISEMENTS;
        let for_ip6: Vec<_> = is_advertisement.into_iter().chain(address_filter(TARGET_END_AT, addresses)).collect();
        self.ip6.attach_filter(&for_ip6)?;
        self.arp.attach_filter(&address_filter(ARP_SENDER_AT, addresses))
    }

    /// Returns the sockets to poll for reading.
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.arp.as_fd(), self.ip6.as_fd()]
    }

    /// Sends the frame with this index among those of [`packet::announcement`]. Does nothing if there are fewer.
    pub fn announce(&self, vip: IpAddr, frame: usize) -> io::Result<()> {
        packet::announcement(vip, self.mac, self.is_router).get(frame).map_or(Ok(()), |frame| self.send(frame))
    }

    /// Asks whether another node answers for a VIP.
    pub fn probe(&mut self, vip: IpAddr) -> io::Result<()> {
        self.probes = self.probes.wrapping_add(1);
        self.send(&packet::probe(vip, self.mac, self.probes))
    }

    pub fn send_marked_probe(&self, vip: IpAddr, mark: [u8; 6]) -> io::Result<()> {
        self.send(&packet::marked_probe(vip, self.mac, mark))
    }

    pub fn request_release(&self, vip: IpAddr, holder: Mac) -> io::Result<()> {
        self.send(&packet::release_request(vip, self.mac, holder))
    }

    /// Asks a neighbour with a known MAC address to confirm its address.
    pub fn ask_neighbour(&self, source: IpAddr, neighbour: IpAddr, mac: Mac) -> io::Result<()> {
        self.send(&packet::request(source, self.mac, neighbour, Some(mac)).ok_or(io::ErrorKind::InvalidInput)?)
    }

    fn send(&self, frame: &[u8]) -> io::Result<()> {
        self.arp.send(frame).map(drop)
    }

    /// Returns the claims of other hosts since the last call.
    pub fn claims(&self) -> Vec<AddressClaim> {
        self.read_claims(|_| true)
    }

    /// As [`Segment::claims`], but only replies to this host. They show that both directions work.
    pub fn replies(&self) -> Vec<AddressClaim> {
        self.read_claims(|frame| frame.starts_with(&self.mac) && !packet::is_arp_request(frame))
    }

    fn read_claims(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Vec<AddressClaim> {
        let mut claimed = Vec::new();
        for mut socket in [&self.arp, &self.ip6] {
            let mut frame = [0u8; FRAME_MAX];
            while let Ok(len) = socket.read(&mut frame) {
                let frame = &frame[..len];
                let Some(address) = packet::claimed_address(frame, self.mac).filter(|_| is_wanted(frame)) else {
                    continue;
                };
                let sender = std::array::from_fn(|byte| frame[6 + byte]);
                // Any destination counts: a request to another node, which a switch may flood, is no claim either.
                let request = packet::release_request(address, sender, std::array::from_fn(|byte| frame[byte]));
                let is_release_request = frame.starts_with(&request);
                claimed.push(AddressClaim {
                    address,
                    sender,
                    is_broadcast: frame[0] & GROUP_BIT != 0,
                    is_release_request,
                });
            }
        }
        claimed
    }

    /// Joins the solicited-node group of an address. The interface's multicast filter stays open after the agent stops,
    /// because XDP still answers. The membership ends with the agent, unless the kernel keeps it: see `netlink::multicast`.
    ///
    /// # Errors
    /// The kernel rejects the filter entry or the membership, for example since the interface is gone. Joining twice is
    /// not an error.
    pub fn join(&self, address: Ipv6Addr) -> io::Result<()> {
        let group = packet::solicited_node(address);
        interface::accept_multicast(&self.name, packet::group_mac(group))?;
        match self.groups.as_ref().map(|socket| socket.join_multicast_v6(&group, self.index)) {
            // Another VIP uses the same group.
            Some(Err(error)) if error.raw_os_error() == Some(libc::EADDRINUSE) => Ok(()),
            Some(result) => result,
            None => Ok(()),
        }
    }
}
