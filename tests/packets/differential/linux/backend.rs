//! A backend whose kernel reassembles: a UDP socket behind a TUN device.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{SocketAddr, UdpSocket};

use super::masquerade::{TIMEOUT_S, create_tun};
use crate::run;

/// Bytes for incomplete datagrams. The kernel would drop most of a flood with its default.
const REASSEMBLY_MEMORY: &str = "268435456";

pub(super) struct Backend {
    device: File,
    socket: UdpSocket,
}

impl Backend {
    /// Moves this thread into a new network namespace, and listens there.
    pub(super) fn new(address: SocketAddr) -> Self {
        redirector_base::namespace::create_network().expect("create a network namespace");
        let device = create_tun("nodes");
        run("ip link set lo up");
        run("ip link set nodes up");
        run("ip route add default dev nodes");
        // An IPv6 address would become usable only after a moment.
        run(&format!("ip route add local {} dev nodes", address.ip()));
        for family in ["ipv4/ipfrag", "ipv6/ip6frag"] {
            fs::write(format!("/proc/sys/net/{family}_time"), TIMEOUT_S).expect("set the reassembly time");
            fs::write(format!("/proc/sys/net/{family}_high_thresh"), REASSEMBLY_MEMORY).expect("set its memory");
        }
        // Linux forgets a fragment after 64 others from its source. Other systems do not.
        fs::write("/proc/sys/net/ipv4/ipfrag_max_dist", "0").expect("allow any reordering");

        let socket = UdpSocket::bind(("::", address.port())).expect("bind the backend's port");
        socket.set_nonblocking(true).expect("make the socket non-blocking");
        Self { device, socket }
    }

    /// Injects an IP packet. Returns the source port and the data of the datagram that it completes.
    pub(super) fn receive(&mut self, packet: &[u8]) -> Option<(u16, Vec<u8>)> {
        self.device.write_all(packet).expect("inject a packet");
        let mut buffer = [0; 2_048];
        match self.socket.recv_from(&mut buffer) {
            Ok((len, source)) => Some((source.port(), buffer[..len].to_vec())),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(error) => panic!("read the backend's socket: {error}"),
        }
    }
}
