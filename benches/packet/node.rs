//! The measured node. The agent's code loads its program and fills its maps.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result};
use aya::maps::{Map, MapData, RingBuf};
use redirector_base::clock::now;
use redirector_config::Config;
use redirector_dataplane::bpf::batch;
use redirector_dataplane::maps::{Maps, install, services};
use redirector_dataplane::program::loader;
use redirector_dataplane::program::shared::ProgramSet;
use redirector_dataplane::program::{attach, load};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::flow::{FlowEntry, FlowState};
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::service::WHOLE_SHARE;
use redirector_ebpf::tables::snat::ClaimState;
use redirector_ebpf::tables::{LocalNode, LocalStatus, MaglevEntry, PoolOverride, Slot};
use redirector_policy::backend::ServiceId;
use redirector_tables::address::mac_word;
use redirector_tables::desired;
use redirector_tables::desired::{DesiredTables, HostInterface};
use redirector_tables::liveness::LivenessTables as _;

/// The kernel's index of the node's interface, in the namespace of the cells.
pub(crate) const IFINDEX: u32 = 100;

/// Source MAC address of the packets.
pub(crate) const CLIENT_MAC: [u8; 6] = [2, 0, 0, 0, 9, 9];
/// MAC address of the node.
pub(crate) const NODE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// A pin directory that is removed with this value.
pub(crate) struct Pins(PathBuf);

impl Drop for Pins {
    fn drop(&mut self) {
        if let Err(error) = attach::unload(&self.0) {
            eprintln!("{error}");
        }
    }
}

/// The loaded node. The field order matters: maps close before the pins are removed.
pub(crate) struct Node {
    pub(crate) maps: Maps,
    /// The content of the maps.
    pub(crate) desired: DesiredTables,
    pub(crate) ebpf: aya::Ebpf,
    /// The pin directory of its maps.
    pub(crate) directory: PathBuf,
    events: RingBuf<MapData>,
    events_read: u64,
    _pins: Pins,
}

impl Node {
    /// Loads the node without attaching its program. Its interface has the index [`IFINDEX`].
    pub(crate) fn new() -> Result<Self> {
        let mut node = Self::load()?;
        node.begin_changes()?;
        Ok(node)
    }

    /// Puts the services `migrating`, `diverted` and `canary` into these states.
    fn begin_changes(&mut self) -> Result<()> {
        let registry = &self.desired.registry;
        let id = |kind, name| registry.id(kind, name).map(|id| id as u16).with_context(|| format!("no `{name}`"));
        let other = id(kind::POOL, "other")?;
        let diverted = PoolOverride { previous_pool: other, ..PoolOverride::default() };
        let canary = PoolOverride {
            previous_pool: id(kind::POOL, "ipip")?,
            canary_pool: other,
            canary_share: WHOLE_SHARE / 20,
            ..PoolOverride::default()
        };
        let mut changed = self.desired.overlay.clone();
        changed.pool_overrides.insert(ServiceId(id(kind::SERVICE, "diverted")?), diverted);
        changed.pool_overrides.insert(ServiceId(id(kind::SERVICE, "canary")?), canary);

        // The worst case: every entry moves.
        let pool = self.maps.pools.get(&id(kind::POOL, "migrating")?.into(), 0)?;
        let entry = MaglevEntry::new(id(kind::BACKEND, "migrating/b1")?, id(kind::BACKEND, "migrating/b2")?, true);
        let table = batch::new_array(&vec![entry; pool.maglev_entries as usize], "MAGLEV_TABLES")?;
        self.maps.pool_tables.set(pool.table.into(), &table, 0)?;

        self.desired.set_overlay(changed);
        Ok(services::vips_and_services(&mut self.maps, &self.desired)?)
    }

    /// Empties the ring buffer of flow events, as the agent does. Returns the number of all events so far.
    pub(crate) fn read_events(&mut self) -> u64 {
        while self.events.next().is_some() {
            self.events_read += 1;
        }
        self.events_read
    }

    fn load() -> Result<Self> {
        static LOADED: AtomicU32 = AtomicU32::new(0);
        let number = LOADED.fetch_add(1, Ordering::Relaxed);
        let pins = PathBuf::from(format!("/sys/fs/bpf/redirector-bench-{}-{number}", std::process::id()));
        let text = include_str!("node.toml").replace("PINS", &pins.display().to_string());
        let config = redirector_config::parse("node.toml", &text)?;
        let directory = load::prepare(&pins)?;
        let pins = Pins(pins);
        let ebpf = loader::single(redirector_object::OBJECT, &directory, &config, ProgramSet::ALL)?;
        let (maps, desired) = fill(&directory, &config)?;
        let events = RingBuf::try_from(Map::RingBuf(MapData::from_pin(directory.join("FLOW_EVENTS"))?))?;
        Ok(Self { maps, desired, ebpf, directory, events, events_read: 0, _pins: pins })
    }

    /// Gives the flow tables their full size, as the agent does when they fill.
    pub(crate) fn grow(&self) -> Result<()> {
        self.maps.flows.grow_fully(&self.desired.table_needs)?;
        self.maps.flows.update_filters(self.maps.flows.layouts());
        Ok(())
    }

    /// Gives all slots these ranks, and no previous owner.
    pub(crate) fn set_ranks(&mut self, ranks: [u8; 4]) -> Result<()> {
        let slot = Slot { ranks, version: 1, ..Slot::default() };
        let table = batch::new_array(&vec![slot; self.desired.slots.len()], "SLOTS")?;
        self.maps.slots.set(0, &table, 0).context("the slot table")
    }

    /// Ends the deferral of all flows, so that their entries look like copies.
    pub(crate) fn end_deferrals(&self) {
        let key = &self.desired.node.hash_key;
        for flow in self.maps.flows.iter(key) {
            self.maps.flows.end_deferral(key, flow.v6, flow.index(), |_| true);
        }
    }

    /// The number of connections that have been deferred so far.
    pub(crate) fn deferred(&self) -> u64 {
        self.maps.flows.deferred_by_cpu().sum()
    }

    /// Sets whether packets may be replies to translate.
    pub(crate) fn expect_replies(&mut self, has_nat: bool) -> Result<()> {
        Ok(self.maps.node.set(0, LocalNode { has_nat: has_nat.into(), ..self.desired.node }, 0)?)
    }

    /// Stores the current time, as the kernel timer does every millisecond.
    pub(crate) fn tick(&self) {
        self.maps.liveness.timer_state().tick(now());
    }

    /// The counter of a reason.
    pub(crate) fn count(&self, reason: Reason) -> Result<u64> {
        Ok(self.maps.reasons.get(&(reason as u32), 0)?.iter().sum())
    }

    /// Empties the port table of source NAT, with its cursors.
    pub(crate) fn free_source_ports(&self) {
        for claim in (0..).map_while(|place| self.maps.flows.port_claims(place)).flat_map(|claims| &claims.claims) {
            claim.take(claim.state(), ClaimState::default(), 0);
        }
    }

    /// Removes all flows from the table, or only those that are not established.
    pub(crate) fn sweep(&mut self, established_too: bool) {
        let key = self.desired.node.hash_key;
        let is_over = |entry: FlowEntry| established_too || entry.state() != FlowState::Established;
        self.maps.flows.sweep((0, 1), &key, |_| false, |entry, _| is_over(entry), |_, _, _| ());
    }
}

fn fill(directory: &Path, config: &Config) -> Result<(Maps, DesiredTables)> {
    let addresses = ["10.0.0.1", "2001:db8::1"].into_iter().filter_map(|address| address.parse().ok()).collect();
    let link = HostInterface {
        index: IFINDEX,
        mac: NODE_MAC,
        mtu: 1500,
        addresses,
        is_reachable: true,
        vlan: None,
        kernel_tag: None,
    };
    let links = HashMap::from([("eth0".to_owned(), link)]);
    let mut maps = Maps::open(directory)?;
    let desired = desired::compile(config, [7; 16], &links, maps.registry()?)?;
    install::install(&mut maps, &desired)?;
    maps.liveness.local_status().synced_at.store(LocalStatus::SYNCED_LONG_AGO);
    for (id, hop) in &desired.neighbours {
        let [high, low] = (*id as u16).to_be_bytes();
        let mac = [2, 0, 0, 1, high, low];
        install::set_neighbour(&mut maps, *id, mac_word(mac), hop.peer)?;
    }
    Ok((maps, desired))
}
