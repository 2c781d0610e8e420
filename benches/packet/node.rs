//! The measured node. The agent's code loads its programs and fills its maps.

use std::collections::HashMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use aya::programs::Xdp;
use fixtures::node::{mac, mac_of};
use redirector_base::clock::now;
use redirector_config::Config;
use redirector_dataplane::maps::route_ranges::RangeWatch;
use redirector_dataplane::maps::{Maps, install};
use redirector_dataplane::program::shared::ProgramSet;
use redirector_dataplane::program::{attach, load, loader};
use redirector_ebpf::tables::LocalStatus;
use redirector_tables::address::mac_word;
use redirector_tables::desired::ids::Registry;
use redirector_tables::desired::{self, DesiredTables, HostInterface};
use redirector_tables::liveness::LivenessTables as _;
use xtask::step;

use crate::cells::Cell;

/// The kernel's index of the node's interface.
const IFINDEX: u32 = 100;

/// A pin directory that is removed with this value.
struct Pins(PathBuf);

impl Drop for Pins {
    fn drop(&mut self) {
        if let Err(error) = attach::unload(&self.0) {
            eprintln!("{error}");
        }
    }
}

/// The loaded node. The field order matters: maps close before the pins are removed.
pub(crate) struct Node {
    maps: Maps,
    desired: DesiredTables,
    ebpf: aya::Ebpf,
    _route_ranges: RangeWatch,
    _pins: Pins,
}

/// Moves this thread to a network namespace in which translated replies have a route.
pub(crate) fn create_network() -> Result<()> {
    redirector_base::namespace::create_network().context("cannot create a network namespace")?;
    for line in [
        format!("link add eth0 index {IFINDEX} type veth peer name eth1").as_str(),
        "link set eth0 up",
        "link set eth1 up",
        "address add 10.0.0.1/16 dev eth0",
        "route add default via 10.0.0.254",
        "neighbour add 10.0.0.254 lladdr 02:00:00:00:09:09 dev eth0",
    ] {
        step::run(Command::new("ip").args(line.split(' ')))?;
    }
    fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("cannot switch forwarding on")
}

impl Node {
    /// Loads a node that has only the cell's service, and attaches nothing.
    pub(crate) fn new(cell: &Cell, object: &[u8]) -> Result<Self> {
        let pins = Pins(format!("/sys/fs/bpf/redirector-bench-{}", std::process::id()).into());
        let directory = load::prepare(&pins.0)?;
        let config = configuration(cell, &pins.0)?;
        let desired = desired::compile(&config, [7; 16], &links(cell), Registry::default())?;
        let ebpf = loader::single(object, &directory, &config, ProgramSet::needed_by(&desired))?;

        let mut maps = Maps::open(&directory)?;
        install::install(&mut maps, &desired)?;
        maps.liveness.local_status().synced_at.store(LocalStatus::SYNCED_LONG_AGO);
        for (id, hop) in &desired.neighbours {
            install::set_neighbour(&mut maps, *id, mac_word(mac_of(hop.address)), hop.peer)?;
        }
        Ok(Self { maps, desired, ebpf, _route_ranges: RangeWatch::start(&directory)?, _pins: pins })
    }

    /// The program that an interface would run.
    pub(crate) fn program(&self) -> Result<&Xdp> {
        Ok(self.ebpf.program("redirector").context("no program redirector")?.try_into()?)
    }

    /// Stores the current time, as the kernel timer does every millisecond.
    pub(crate) fn tick(&self) {
        self.maps.liveness.timer_state().tick(now());
    }

    /// The time of the last tick.
    pub(crate) fn clock(&self) -> u64 {
        self.maps.liveness.timer_state().now.load()
    }

    /// Counts the flows in the table.
    pub(crate) fn flows(&self) -> usize {
        self.maps.flows.iter(&self.desired.node.hash_key).count()
    }
}

fn configuration(cell: &Cell, pins: &Path) -> Result<Config> {
    let Cell { mode, protocol, is_stateful, .. } = cell;
    let vip = cell.service().ip();
    let port = cell.service().port();
    let scheduler = cell.scheduler.map(|name| format!(", scheduler = '{name}'")).unwrap_or_default();
    let path = cell.vlan.map(|vlan| format!(", path = [{{ vlan = {vlan} }}]")).unwrap_or_default();
    let backend = |(number, address)| format!("{{ name = 'b{number}', address = '{address}'{path} }},");
    let backends: String = cell.backends().enumerate().map(backend).collect();
    let member = |id| {
        let source = if *mode == "snat" { format!(", source = '10.0.0.10{id}'") } else { String::new() };
        format!("{{ name = 'n{id}', address = '10.0.0.{id}', interface = 'eth0'{source} }},")
    };
    let members: String = (1..=cell.nodes).map(member).collect();
    // The default size, unless the flows would fill more than half of it.
    let flows4 = (2 * cell.flows).next_power_of_two().max(1 << 20);

    let text = format!(
        "node = {{ id = 1, pin_dir = {pins:?} }}
        interface = [{{ name = 'eth0' }}]
        member = [{members}]
        vip = [{{ address = '{vip}' }}]
        pool = [{{ name = 'pool', mode = '{mode}', backend = [{backends}] }}]
        service = [
            {{ name = 'service', vip = '{vip}', protocol = '{protocol}', ports = {port}, pool = 'pool', \
               stateful = {is_stateful}{scheduler} }},
        ]
        map_sizes = {{ flows4 = {flows4} }}

        [cluster]
        key = '000102030405060708090a0b0c0d0e0f'
        ca = 'ca.crt'
        certificate = 'node.crt'
        private_key = 'node.key'"
    );
    Ok(redirector_config::parse("node.toml", &text)?)
}

fn links(cell: &Cell) -> HashMap<String, HostInterface> {
    let own = Ipv4Addr::new(10, 0, 0, 1);
    let link = HostInterface {
        index: IFINDEX,
        mac: mac(1, 0),
        mtu: 1500,
        addresses: vec![own.into(), cell.address(own)],
        is_reachable: true,
        vlan: None,
        kernel_tag: None,
    };
    HashMap::from([("eth0".to_owned(), link)])
}
