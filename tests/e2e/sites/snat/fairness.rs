//! One client cannot take a service from the others: neither its ports nor its MTU. All timeouts are the defaults.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Lab, Role, source_addresses, vip4};

use super::servers::{DatagramClient, DatagramServer, read_greeting, start_greeter};
use super::site::{self, Service, advertised, ipv4_member, vip};
use super::stranger::{Stranger, crowd};
use crate::harness::examples::wait_until_all_is_well;
use crate::harness::raw_frames::{ACK, SYN};
use crate::harness::{REPLY_TIMEOUT, wait_until};

/// The port of the service that one client floods.
const FLOODED_PORT: u16 = 8000;
/// The port of another service.
const OTHER_PORT: u16 = 8008;
const DOWNLOAD_PORT: u16 = 8001;
const DOWNLOAD_BYTES: usize = 200_000;

/// A hostile client, and an innocent one in its subnet.
const HOARDER: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 66);
const NEIGHBOUR: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 0, 9));

/// A client has more ports than a source address.
const ALL_PORTS: RangeInclusive<u16> = 1..=u16::MAX;

/// A flood that has got fewer ports proves nothing.
const HOARDED_MIN: usize = 2_000;

/// The ports of a node that has rebooted.
const BOOT_PORTS: usize = 4_096;

/// More flows than that, but too few to crowd a new flow table.
const BURST_FLOWS: usize = 5_000;

/// The size of a flow table that a short flood fills.
const SMALL_TABLE: u32 = 4_096;

/// Flows of the innocent client to each service.
const FLOWS: usize = 20;

/// No client may push the path MTU of the others below this.
const MTU_MIN: usize = 1_280;
/// Length of the IPv4 and UDP headers.
const HEADER_BYTES: usize = 28;

#[test]
fn one_client_cannot_take_a_service_from_the_others() -> Result<()> {
    let mut text = ipv4_member(1) + &advertised(vip4(1), "arp");
    text.extend([FLOODED_PORT, OTHER_PORT].map(|port| Service::behind_router("udp", 1, port).tables()));
    text += &Service::behind_router("tcp", 1, DOWNLOAD_PORT).tables();
    let cluster = &site::build("snatfair", 1, text)?;
    cluster.lab.move_backends_behind_router()?;
    let lab = &cluster.lab;
    let backend = lab.host("b1")?;
    let _downloads = start_greeter(&backend, DOWNLOAD_PORT, DOWNLOAD_BYTES)?;
    let flooded_udp = DatagramServer::start(&backend, FLOODED_PORT)?;
    let other_udp = DatagramServer::start(&backend, OTHER_PORT)?;
    lab.client().ip(&[format!("address add {NEIGHBOUR} dev lo")])?;
    lab.start_agents()?;
    wait_until_all_is_well(lab)?;

    Stranger::new(lab, OTHER_PORT)?.flood_with_queries(crowd(BURST_FLOWS))?;
    wait_until("the new address uses all its ports", || Ok(other_udp.ports_of(source_addresses(1)[0]) > BOOT_PORTS))?;
    let flows = cluster.maps("n1")?.flows;
    wait_until("the flow table has room for minutes at that rate", || Ok(flows.capacity().0 == site::FLOWS4 as usize))?;

    hoard_udp_ports(lab, &flooded_udp)?;
    for port in [FLOODED_PORT, OTHER_PORT].repeat(FLOWS) {
        lab.client().run(|| ask(port, "query".to_owned()))?.with_context(|| format!("a neighbour asks port {port}"))?;
    }
    narrow_client_harms_nobody(lab)
}

#[test]
fn service_that_fills_the_flow_table_is_named_and_denies_no_other() -> Result<()> {
    let innocent = Service::new("tcp", Role::Backend(1).v4().into(), OTHER_PORT);
    let flooded = Service { mode: "l2", ..Service::new("tcp", Role::Backend(2).v4().into(), FLOODED_PORT) };
    let text = ipv4_member(1) + &advertised(vip4(1), "arp") + &innocent.tables() + &flooded.tables();
    let cluster = &site::build_with("snatfull", 1, text, SMALL_TABLE, &[vip4(1).into()])?;
    let lab = &cluster.lab;
    let _innocent = start_greeter(&lab.host("b1")?, OTHER_PORT, 0)?;
    let _flooded = start_greeter(&lab.host("b2")?, FLOODED_PORT, 0)?;
    lab.start_agents()?;
    wait_until_all_is_well(lab)?;

    let mut stranger = Stranger::new(lab, FLOODED_PORT)?;
    wait_until("status names the flooded service", || {
        stranger.flood_with_segments(crowd(4 * SMALL_TABLE as usize), &[SYN, ACK, ACK])?;
        let status = String::from_utf8(cluster.run("n1", &["status", "-o", "json"])?.stdout)?;
        Ok(status.contains(&format!("service tcp{FLOODED_PORT}-v4 fills")))
    })?;
    let connect = |_| read_greeting(Role::Client.v4().into(), vip(OTHER_PORT), REPLY_TIMEOUT).map(drop);
    lab.client().run(|| (0..FLOWS).try_for_each(connect))?
}

/// Sends two datagrams from each port, so that the flows count as streams.
fn hoard_udp_ports(lab: &Lab, server: &DatagramServer) -> Result<()> {
    /// Flows between the two datagrams of a flow. They take more than the millisecond that a stream needs.
    const DISTANCE: usize = 256;

    let sources: Vec<_> = ALL_PORTS.map(|port| SocketAddrV4::new(HOARDER, port)).collect();
    let twice = sources.chunks(DISTANCE).flat_map(|sources| sources.repeat(2));
    Stranger::new(lab, FLOODED_PORT)?.flood_with_queries(twice)?;
    let hoarded = server.ports_of(source_addresses(1)[0]);
    println!("one client has {hoarded} UDP ports");
    ensure!(hoarded >= HOARDED_MIN, "the flood got only {hoarded} ports");
    Ok(())
}

fn ask(port: u16, request: String) -> Result<()> {
    DatagramClient::send(NEIGHBOUR, vip(port), request)?.receive(REPLY_TIMEOUT)
}

/// The router's errors reach the backend, which has one path MTU for all clients of a source address.
fn narrow_client_harms_nobody(lab: &Lab) -> Result<()> {
    let download = |host: &str, source: IpAddr| {
        let greeting = lab.host(host)?.run(|| read_greeting(source, vip(DOWNLOAD_PORT), REPLY_TIMEOUT))??;
        ensure!(greeting.padding == DOWNLOAD_BYTES, "{source} got {} of {DOWNLOAD_BYTES} bytes", greeting.padding);
        Ok(())
    };
    let narrow = Role::Backend(2).addresses_behind_router()[0];
    lab.host("bridge")?.ip(&[format!("route add {narrow} dev br1 mtu lock 576")])?;
    download("b2", narrow).context("the download behind MTU 576")?;

    let mut observer = Stranger::new(lab, DOWNLOAD_PORT)?;
    download("c1", NEIGHBOUR)?;
    observer.listen(Duration::ZERO)?;
    let longest = observer.longest_packet;
    let echo = lab.client().run(|| ask(OTHER_PORT, "x".repeat(MTU_MIN - HEADER_BYTES)))?;
    let figures =
        format!("another client gets segments in packets of {longest} bytes; datagram of {MTU_MIN}: {}", echo.is_ok());
    ensure!(longest >= MTU_MIN && echo.is_ok(), "{figures}");
    println!("{figures}");
    Ok(())
}
