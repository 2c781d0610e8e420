//! Linux as a load balancer: destination NAT and masquerading between two TUN devices.
//!
//! The kernel forwards a packet within the `write` that injects it. So a packet that cannot be read afterwards was
//! dropped, and the test never waits.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;

use fixtures::decode::{self, Ip};
use fixtures::packet::Packet;

use super::{BACKEND, BACKEND6, SOURCE, SOURCE6, VIP, VIP6};
use crate::run;

/// Longer than any run, so that the speed of the machine changes no result.
pub(super) const TIMEOUT_S: &str = "86400";

/// The two sides of a network namespace that translates. It ends with them and with its thread.
pub(super) struct Masquerade {
    clients: File,
    backends: File,
}

impl Masquerade {
    /// Moves this thread into a new network namespace, and configures it.
    pub(super) fn new() -> Self {
        redirector_base::namespace::create_network().expect("create a network namespace");
        let linux = Self { clients: create_tun("clients"), backends: create_tun("backends") };
        run("ip link set clients up");
        run("ip link set backends up");
        run(&format!("ip address add {SOURCE}/24 dev backends"));
        run("ip route add default dev clients");
        run(&format!("ip route add {} dev backends", BACKEND6.ip()));
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("enable forwarding");
        fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1").expect("enable forwarding");

        let rules = format!(
            "table inet balancer {{
                chain inbound {{
                    type nat hook prerouting priority dstnat;
                    ip daddr {vip} meta l4proto {{ tcp, udp }} dnat ip to {BACKEND};
                    ip6 daddr {vip6} meta l4proto udp dnat ip6 to {BACKEND6};
                }};
                chain outbound {{
                    type nat hook postrouting priority srcnat;
                    oifname backends snat ip6 to {SOURCE6};
                    oifname backends masquerade;
                }};
            }}",
            vip = VIP.ip(),
            vip6 = VIP6.ip()
        );
        run(&format!("nft {rules}"));
        prolong_timeouts().expect("set the timeouts of conntrack");
        linux
    }

    /// Sends a client's packet, and returns what the backend's side gets.
    pub(super) fn request(&self, packet: &Packet) -> Option<Ip> {
        decode_ipv4(&self.request_bytes(&packet.ip_bytes()))
    }

    /// Like [`Self::request`], for any IP packet. The fragment that completes a datagram releases all of them.
    pub(super) fn request_bytes(&self, packet: &[u8]) -> Vec<Vec<u8>> {
        forward(packet, &self.clients, &self.backends)
    }

    /// Sends a backend's packet, and returns what the clients' side gets.
    pub(super) fn reply(&self, packet: &Packet) -> Option<Ip> {
        decode_ipv4(&forward(&packet.ip_bytes(), &self.backends, &self.clients))
    }
}

fn forward(packet: &[u8], mut from: &File, to: &File) -> Vec<Vec<u8>> {
    from.write_all(packet).expect("inject a packet");
    // Linux itself answers some packets that belong to no flow.
    receive_all(from);
    receive_all(to)
}

/// Returns the only IPv4 packet. The kernel also sends IPv6 packets of its own.
fn decode_ipv4(packets: &[Vec<u8>]) -> Option<Ip> {
    let mut forwarded = Vec::new();
    for packet in packets.iter().filter(|packet| packet[0] >> 4 == 4) {
        decode::ip(packet, false, &mut forwarded);
    }
    assert!(forwarded.len() <= 1, "one packet became several: {forwarded:?}");
    forwarded.pop()
}

/// Returns the packets that wait in a device.
fn receive_all(mut device: &File) -> Vec<Vec<u8>> {
    let mut packets = Vec::new();
    let mut buffer = [0; 2_048];
    loop {
        match device.read(&mut buffer) {
            Ok(len) => packets.push(buffer[..len].to_vec()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return packets,
            Err(error) => panic!("read a TUN device: {error}"),
        }
    }
}

pub(super) fn create_tun(name: &str) -> File {
    let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun");
    let device = device.expect("open /dev/net/tun");
    // SAFETY: an all-zero `ifreq` is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *place = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: `TUNSETIFF` takes an `ifreq`, which outlives the call.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    assert_eq!(result, 0, "create the TUN device {name}: {}", io::Error::last_os_error());

    // While another CPU sends from a device's queue, such as a router solicitation, `write` leaves its packet to that CPU.
    // The packet would then arrive too late, and count as dropped.
    run(&format!("tc qdisc replace dev {name} root noqueue"));
    device
}

/// Sets the TCP and UDP timeouts, which belong to this thread's network namespace.
fn prolong_timeouts() -> io::Result<()> {
    for setting in fs::read_dir("/proc/sys/net/netfilter")? {
        let path = setting?.path();
        let name = path.to_string_lossy();
        if name.contains("nf_conntrack_tcp_timeout") || name.contains("nf_conntrack_udp_timeout") {
            fs::write(&path, TIMEOUT_S)?;
        }
    }
    Ok(())
}
