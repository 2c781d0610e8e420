//! Detects packets that arrive with an unfinished checksum (`CHECKSUM_PARTIAL`).
//!
//! A sender with checksum offload leaves the checksum to its NIC. A veth has no hardware that would complete it.

use std::io::{self, Read as _};

use socket2::Socket;

use super::packet_socket;
use super::socket::enable;

/// Puts a `struct virtio_net_hdr` before each frame; see packet(7).
const PACKET_VNET_HDR: i32 = 15;

/// The flag in the first byte of that header for an unfinished checksum.
const NEEDS_CHECKSUM: u8 = 1;

/// Most packets to read from a socket in one call.
const PACKETS_MAX: usize = 64;

/// Takes samples of the IP packets that the kernel receives on one interface.
#[derive(Debug)]
pub struct ChecksumSampler([Socket; 2]);

impl ChecksumSampler {
    /// Opens the sockets of the interface with this index.
    pub fn open(interface: u32) -> io::Result<Self> {
        Ok(Self([Self::open_socket(interface, libc::ETH_P_IP)?, Self::open_socket(interface, libc::ETH_P_IPV6)?]))
    }

    fn open_socket(interface: u32, ethertype: i32) -> io::Result<Socket> {
        let socket = packet_socket::open_bound(interface, ethertype, &[])?;
        enable(&socket, libc::SOL_PACKET, PACKET_VNET_HDR)?;
        // A small sample is enough. When the buffer is full, the kernel drops further packets without copying them.
        socket.set_recv_buffer_size(32 << 10)?;
        Ok(socket)
    }

    /// Returns whether one of the first packets since the last call had an unfinished checksum.
    pub fn has_unfinished(&self) -> bool {
        let mut has_unfinished = false;
        for mut socket in &self.0 {
            let mut header = [0; 16];
            for _ in 0..PACKETS_MAX {
                let Ok(1..) = socket.read(&mut header) else { break };
                has_unfinished |= header[0] & NEEDS_CHECKSUM != 0;
            }
        }
        has_unfinished
    }
}
