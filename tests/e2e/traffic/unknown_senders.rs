//! Tunnel packets from unknown senders, or for unknown addresses.

use std::fs;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use aya::maps::{Map, MapData, PerCpuArray};
use etherparse::Ethernet2Header;
use fixtures::packet::udp_between;
use lab::testbed::{Config, Role, Topology, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT};
use redirector_dataplane::program::load;
use redirector_ebpf::abi::GUE_PORT;
use redirector_ebpf::reason::Reason;

use crate::harness::{Cluster, raw_frames, wait_until};

#[test]
fn unexpected_tunnel_packets_are_not_decapsulated() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("stranger") };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    let to_vip = udp_to(vip4(1), ECHO_PORT);
    let to_other = udp_to(vip4(99), ECHO_PORT);
    for (from, packet, reason) in [
        ("c1", &to_vip, Reason::TunnelUnknownSource),
        ("n1", &to_other, Reason::OtherTunnel),
        ("n1", &to_vip, Reason::Decapsulated),
    ] {
        let before = count(&cluster, reason)?;
        cluster.lab.host(from)?.run(|| -> Result<()> {
            // The packets below are sent once, and could be lost while the backend's MAC address is unknown.
            TcpStream::connect((Role::Backend(1).v4(), HTTP_PORT))?;
            raw_frames::send(libc::IPPROTO_IPIP, Role::Backend(1).v4().into(), packet)?;
            let gue = [&[0, 4, 0, 0], packet.as_slice()].concat();
            UdpSocket::bind("0.0.0.0:0")?.send_to(&gue, (Role::Backend(1).v4(), GUE_PORT))?;
            Ok(())
        })??;
        wait_until(reason.name(), || Ok(count(&cluster, reason)? == before + 2))?;
    }

    // The tunnel ends at an address that the backend gets only later.
    let end = Ipv4Addr::new(10, 77, 2, 200);
    let mac = Role::Backend(1).mac();
    let node = cluster.lab.host("n1")?;
    node.ip(&[format!("neighbour add {end} lladdr {mac} dev eth0")])?;
    let is_counted = |reason| {
        let before = count(&cluster, reason)?;
        node.run(|| raw_frames::send(libc::IPPROTO_IPIP, end.into(), &to_vip))??;
        Ok(count(&cluster, reason)? > before)
    };
    wait_until("a tunnel to another host passes", || is_counted(Reason::OtherTunnel))?;
    cluster.lab.host("b1")?.ip(&[format!("address add {end}/32 dev lo")])?;
    wait_until("the tunnel ends at the new address", || is_counted(Reason::Decapsulated))?;
    Ok(())
}

/// Returns the packet counter of a reason in the backend's decapsulator.
fn count(cluster: &Cluster, reason: Reason) -> Result<u64> {
    let namespace = fs::metadata(format!("/run/netns/{}", cluster.lab.host("b1")?.namespace()))?.ino();
    let pins = PathBuf::from(format!("/sys/fs/bpf/redirector-decap-{namespace}-eth0"));
    let map = MapData::from_pin(load::directory(&pins).join("DECAP_REASONS")).context("the decapsulator's counters")?;
    let reasons: PerCpuArray<_, u64> = Map::PerCpuArray(map).try_into()?;
    Ok(reasons.get(&(reason as u32), 0)?.iter().sum())
}

/// Returns an IPv4 packet with a UDP datagram from the client's address.
fn udp_to(vip: Ipv4Addr, port: u16) -> Vec<u8> {
    udp_between((Role::Client.v4(), 4000).into(), (vip, port).into()).bytes().split_off(Ethernet2Header::LEN)
}
