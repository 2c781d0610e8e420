//! A backend that decapsulates packets, in memory.

use std::net::IpAddr;

use redirector::dataplane::maps::address::{ip, mac_word};
use redirector::dataplane::maps::in_memory::MemoryFrame;
use redirector_ebpf::abi::GUE_PORT;
use redirector_ebpf::decap::{self, DecapParams, DecapTables};
use redirector_ebpf::heartbeat::Heartbeat;
use redirector_ebpf::packet::Address;
use redirector_ebpf::reason::Reason;

use super::node::{self, mac};
use super::packet::Packet;

/// A backend that accepts tunnels from node 1 of the standard cluster.
pub struct Backend {
    /// Nodes from which it accepts tunnels.
    pub sources: Vec<IpAddr>,
    /// Allowed destinations of inner packets.
    pub vips: Vec<IpAddr>,
    /// Its own addresses.
    pub addresses: Vec<IpAddr>,
    /// Its MAC address, heartbeat key and cluster.
    pub config: DecapParams,
}

/// The time on the backend's clock, in nanoseconds.
pub const NOW: u64 = 77_000_000_000;

/// A configuration with a key, so that the backend replies to heartbeats.
fn config() -> DecapParams {
    DecapParams {
        mac: mac_word(mac(9, 0)),
        key: PATH_KEY,
        boot_id: 0xb00d,
        cluster: 7,
        gue_port: GUE_PORT.to_be(),
        key_id: 5,
        pad: 0,
    }
}

/// The key of heartbeats to backends.
pub const PATH_KEY: [u64; 2] = [0x1716_1514_1312_1110, 0x1f1e_1d1c_1b1a_1918];

impl Default for Backend {
    fn default() -> Self {
        let all = |list: &[&str]| list.iter().map(|text| text.parse().expect("an address")).collect();
        Self {
            sources: all(&["10.0.0.1", "2001:db8:1::1"]),
            vips: all(&["198.51.100.10", "2001:db8:100::10"]),
            addresses: all(&["10.9.0.1", "10.9.0.2", "2001:db8:9::1", "2001:db8:9::2"]),
            config: config(),
        }
    }
}

impl DecapTables for Backend {
    fn is_source(&self, address: &Address, v6: bool) -> bool {
        self.sources.contains(&ip(address, v6))
    }

    fn is_vip(&self, address: &Address, v6: bool) -> bool {
        self.vips.contains(&ip(address, v6))
    }

    fn is_own(&self, address: &Address, v6: bool) -> bool {
        self.addresses.contains(&ip(address, v6))
    }

    fn config(&self) -> Option<&DecapParams> {
        Some(&self.config)
    }

    fn now(&self) -> u64 {
        NOW
    }
}

impl Backend {
    /// Runs the decap program's logic on a frame. Returns the reason and the resulting frame.
    pub fn run(&self, frame: &[u8]) -> (Reason, Vec<u8>) {
        let mut memory = MemoryFrame::new(frame);
        let reason = decap::run(&mut memory, self, &mut Heartbeat::default());
        (reason, memory.bytes().to_vec())
    }
}

/// The frame that the backend receives after node 1 has served this packet.
pub fn tunnelled(packet: &Packet) -> Vec<u8> {
    let done = node::send(&node::node(1), &packet.bytes());
    assert_eq!(done.verdict.reason, Reason::Served);
    let mut frame = done.bytes;
    // A switch removes the VLAN tag at an access port.
    if frame[12..14] == [0x81, 0] {
        frame.drain(12..16);
    }
    frame[..6].copy_from_slice(&mac(9, 0));
    frame
}
