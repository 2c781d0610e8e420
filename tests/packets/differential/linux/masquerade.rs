//! Linux as a load balancer: destination NAT and masquerading between two TUN devices.
//!
//! The kernel forwards a packet within the `write` that injects it. So a packet that cannot be read afterwards was
//! dropped, and the test never waits.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;

use fixtures::decode::{self, Ip};
use fixtures::packet::Packet;

use super::{BACKEND, SOURCE, VIP};

/// Longer than any run, so that the speed of the machine changes no result.
const TIMEOUT_S: &str = "86400";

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
        for command in [
            "link set clients up",
            "link set backends up",
            &format!("address add {SOURCE}/24 dev backends"),
            "route add default dev clients",
        ] {
            run("ip", command);
        }
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("enable forwarding");

        let rules = format!(
            "table ip balancer {{
                chain inbound {{
                    type nat hook prerouting priority dstnat;
                    ip daddr {vip} meta l4proto {{ tcp, udp }} dnat to {BACKEND};
                }};
                chain outbound {{ type nat hook postrouting priority srcnat; oifname backends masquerade; }};
            }}",
            vip = VIP.ip()
        );
        run("nft", &rules);
        prolong_timeouts().expect("set the timeouts of conntrack");
        linux
    }

    /// Sends a client's packet, and returns what the backend's side gets.
    pub(super) fn request(&self, packet: &Packet) -> Option<Ip> {
        forward(packet, &self.clients, &self.backends)
    }

    /// Sends a backend's packet, and returns what the clients' side gets.
    pub(super) fn reply(&self, packet: &Packet) -> Option<Ip> {
        forward(packet, &self.backends, &self.clients)
    }
}

fn forward(packet: &Packet, mut from: &File, to: &File) -> Option<Ip> {
    from.write_all(&packet.ip_bytes()).expect("inject a packet");
    // Linux itself answers some packets that belong to no flow.
    receive_all(from);
    let mut forwarded = receive_all(to);
    assert!(forwarded.len() <= 1, "one packet became several: {forwarded:?}");
    forwarded.pop()
}

/// Returns the IPv4 packets that wait in a device. The kernel also sends IPv6 router solicitations.
fn receive_all(mut device: &File) -> Vec<Ip> {
    let mut packets = Vec::new();
    let mut buffer = [0; 2_048];
    loop {
        match device.read(&mut buffer) {
            Ok(len) if buffer[0] >> 4 == 4 => decode::ip(&buffer[..len], false, &mut packets),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return packets,
            Err(error) => panic!("read a TUN device: {error}"),
        }
    }
}

fn create_tun(name: &str) -> File {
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
    run("tc", &format!("qdisc replace dev {name} root noqueue"));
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

fn run(program: &str, arguments: &str) {
    let status = Command::new(program).args(arguments.split_whitespace()).status();
    assert!(status.unwrap_or_else(|error| panic!("run {program}: {error}")).success(), "{program} {arguments}");
}
