//! Network segment of an interface: packet sockets that announce VIPs and probe for them, and the multicast groups of
//! IPv6 VIPs.

use std::ffi::CString;
use std::io;
use std::mem::{size_of, size_of_val, zeroed};
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use super::packet;
use super::packet::{ADVERTISEMENT, ICMPV6, Mac};

/// Longest frame to read, in bytes. The expected frames are shorter.
const FRAME_MAX: usize = 256;

/// Socket filter that accepts neighbour advertisements without VLAN tags and extension headers; see `linux/filter.h`.
const ADVERTISEMENTS: [libc::sock_filter; 6] = [
    // Load the next-header byte. If it is not ICMPv6, jump to the end.
    filter(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, 0, 20),
    filter(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 3, ICMPV6 as u32),
    filter(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, 0, 54),
    filter(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, ADVERTISEMENT as u32),
    filter(libc::BPF_RET | libc::BPF_K, 0, 0, FRAME_MAX as u32),
    filter(libc::BPF_RET | libc::BPF_K, 0, 0, 0),
];

const fn filter(code: u32, jt: u8, jf: u8, k: u32) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt, jf, k }
}

/// An interface with its sockets.
pub struct Segment {
    name: CString,
    index: u32,
    mac: Mac,
    arp: OwnedFd,
    ip6: OwnedFd,
    groups: Option<UdpSocket>,
    probes: u32,
}

/// Returns the kernel's index of an interface.
pub fn index(name: &str) -> io::Result<u32> {
    let name = CString::new(name)?;
    // SAFETY: `name` is a NUL-terminated string that outlives the call.
    match unsafe { libc::if_nametoindex(name.as_ptr()) } {
        0 => Err(io::Error::last_os_error()),
        index => Ok(index),
    }
}

impl Segment {
    /// Opens the sockets of an interface with this MAC address.
    pub fn open(name: &str, mac: Mac) -> io::Result<Self> {
        let index = index(name)?;
        let arp = socket(index, libc::ETH_P_ARP, &[])?;
        let ip6 = socket(index, libc::ETH_P_IPV6, &ADVERTISEMENTS)?;
        // Without IPv6 on this host, there are no IPv6 VIPs.
        let groups = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).ok();
        Ok(Self { name: CString::new(name)?, index, mac, arp, ip6, groups, probes: 0 })
    }

    /// Returns the sockets to poll for reading.
    pub fn descriptors(&self) -> [RawFd; 2] {
        [self.arp.as_raw_fd(), self.ip6.as_raw_fd()]
    }

    /// Sends one frame of the announcement of a VIP.
    pub fn announce(&self, vip: IpAddr, frame: usize) -> io::Result<()> {
        packet::announcement(vip, self.mac).get(frame).map_or(Ok(()), |frame| self.send(frame))
    }

    /// Asks whether another node answers for a VIP.
    pub fn probe(&mut self, vip: IpAddr) -> io::Result<()> {
        self.probes = self.probes.wrapping_add(1);
        self.send(&packet::probe(vip, self.mac, self.probes))
    }

    fn send(&self, frame: &[u8]) -> io::Result<()> {
        // SAFETY: pointer and length describe the live slice `frame`.
        match unsafe { libc::send(self.arp.as_raw_fd(), frame.as_ptr().cast(), frame.len(), 0) } {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        }
    }

    /// Returns the addresses that other nodes have claimed since the last call.
    pub fn claimed_addresses(&self) -> Vec<IpAddr> {
        let mut claimed = Vec::new();
        for socket in self.descriptors() {
            let mut frame = [0u8; FRAME_MAX];
            loop {
                // SAFETY: pointer and length describe the live buffer `frame`. Longer frames are truncated.
                let len = unsafe { libc::recv(socket, frame.as_mut_ptr().cast(), frame.len(), 0) };
                let Ok(len) = usize::try_from(len) else { break };
                claimed.extend(packet::claimed_address(&frame[..len.min(FRAME_MAX)], self.mac));
            }
        }
        claimed
    }

    /// Joins the solicited-node group of an address. The interface's multicast filter stays open after the agent stops,
    /// because XDP still answers. Switches with multicast snooping see the membership only while the agent runs.
    pub fn join(&self, address: Ipv6Addr) -> io::Result<()> {
        let group = packet::solicited_node(address);
        self.accept_multicast(packet::group_mac(group))?;
        match self.groups.as_ref().map(|socket| socket.join_multicast_v6(&group, self.index)) {
            // Another VIP uses the same group.
            Some(Err(error)) if error.raw_os_error() == Some(libc::EADDRINUSE) => Ok(()),
            Some(result) => result,
            None => Ok(()),
        }
    }

    fn accept_multicast(&self, group: Mac) -> io::Result<()> {
        // SAFETY: the struct has only integers and arrays of integers, so all zeros is valid.
        let mut request: libc::ifreq = unsafe { zeroed() };
        for (to, from) in request.ifr_name.iter_mut().zip(self.name.as_bytes()).take(libc::IFNAMSIZ - 1) {
            *to = *from as libc::c_char;
        }
        // SAFETY: as above.
        let mut address: libc::sockaddr = unsafe { zeroed() };
        for (to, from) in address.sa_data.iter_mut().zip(group) {
            *to = from as libc::c_char;
        }
        request.ifr_ifru.ifru_hwaddr = address;
        // SAFETY: the call takes an `ifreq`, and `request` outlives it.
        match unsafe { libc::ioctl(self.arp.as_raw_fd(), libc::SIOCADDMULTI as _, &raw mut request) } {
            -1 => match io::Error::last_os_error() {
                error if error.raw_os_error() == Some(libc::EEXIST) => Ok(()),
                error => Err(error),
            },
            _ => Ok(()),
        }
    }
}

/// Opens a packet socket for one interface and ethertype. The socket is bound after the filter is set, so no unfiltered
/// frame arrives.
fn socket(index: u32, ethertype: i32, program: &[libc::sock_filter]) -> io::Result<OwnedFd> {
    let checked = |result: libc::c_int| if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) };
    let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // SAFETY: the arguments are integers. The new descriptor is checked, and has no other owner.
    let socket = unsafe { OwnedFd::from_raw_fd(checked(libc::socket(libc::AF_PACKET, kind, 0))?) };
    if !program.is_empty() {
        let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_ptr().cast_mut() };
        let (value, len) = (&raw const program, size_of_val(&program) as u32);
        // SAFETY: the program outlives the call. The kernel copies it and does not write to it.
        checked(unsafe {
            libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, value.cast(), len)
        })?;
    }
    // SAFETY: the struct has only integers and arrays of integers, so all zeros is valid.
    let mut address: libc::sockaddr_ll = unsafe { zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = (ethertype as u16).to_be();
    address.sll_ifindex = index as i32;
    let len = size_of::<libc::sockaddr_ll>() as u32;
    // SAFETY: pointer and length describe the live `address`.
    checked(unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), len) })?;
    Ok(socket)
}
