//! Reads and writes the maps of *held* VIPs: those for which XDP answers ARP and neighbour discovery on this node.
//!
//! While the agent is inactive, XDP may give up a VIP, so that a peer can hold it. The VIP is then *evicted*.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use aya::maps::{HashMap, Map, MapData};
use redirector_config::{Advertise, Config};
use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::HeldVip;
use redirector_ebpf::tables::liveness::LocalStatus;
use redirector_tables::address::{address, ip};
use redirector_tables::error::MapsError;
use redirector_types::time::Time;

use crate::bpf::mmap::Mapped;
use crate::maps::{Maps, open, read, written};

/// What the maps say about evictions. Reading it is cheap, since it opens only three maps.
pub struct Evictions {
    /// The VIPs that XDP has left to a peer.
    pub vips: BTreeSet<IpAddr>,
    /// When an agent was last active.
    pub agent_active_at: Time,
}

impl Evictions {
    /// Reads the maps that are pinned in `directory`.
    pub fn read(directory: &Path) -> Result<Self, MapsError> {
        let held4: HashMap<MapData, u32, u32> = open(directory, "HELD_VIPS4", Map::HashMap)?;
        let held6: HashMap<MapData, Address, u32> = open(directory, "HELD_VIPS6", Map::HashMap)?;
        let status = Mapped::<LocalStatus>::of_size(directory, "LOCAL_STATUS", 1)?;

        let v4 = held4.iter().flatten().map(|(word, held)| (ip(&Address::v4(word), false), held));
        let v6 = held6.iter().flatten().map(|(words, held)| (ip(&words, true), held));
        let evicted = v4.chain(v6).filter(|(_, held)| HeldVip(*held) == HeldVip::EVICTED);
        Ok(Self {
            vips: evicted.map(|(vip, _)| vip).collect(),
            agent_active_at: Time::from_nanos(status.shared(0).agent.load()),
        })
    }
}

/// Returns the VIPs for which XDP answers on this node.
pub fn held(maps: &Maps) -> Result<BTreeSet<IpAddr>, MapsError> {
    let mut vips = held_or_evicted(maps)?;
    vips.retain(|vip| !is_evicted(maps, *vip));
    Ok(vips)
}

/// Returns the held VIPs, and the evicted ones.
pub fn held_or_evicted(maps: &Maps) -> Result<BTreeSet<IpAddr>, MapsError> {
    let v4 = maps.held4.keys().map(|key| key.map(|word| ip(&Address::v4(word), false)).map_err(read("HELD_VIPS4")));
    let v6 = maps.held6.keys().map(|key| key.map(|words| ip(&words, true)).map_err(read("HELD_VIPS6")));
    v4.chain(v6).collect()
}

/// Returns whether XDP has left a VIP to a peer, since the agent was inactive.
pub fn is_evicted(maps: &Maps, vip: IpAddr) -> bool {
    entry(maps, vip) == Some(HeldVip::EVICTED)
}

fn entry(maps: &Maps, vip: IpAddr) -> Option<HeldVip> {
    let word = match vip {
        IpAddr::V4(_) => maps.held4.get(&address(vip).words[0], 0),
        IpAddr::V6(_) => maps.held6.get(&address(vip), 0),
    };
    word.ok().map(HeldVip)
}

/// Stops XDP's answers for a VIP.
pub fn remove(maps: &mut Maps, vip: IpAddr) -> Result<(), MapsError> {
    match vip {
        IpAddr::V4(_) => maps.held4.remove(&address(vip).words[0]).map_err(written("HELD_VIPS4")),
        IpAddr::V6(_) => maps.held6.remove(&address(vip)).map_err(written("HELD_VIPS6")),
    }
}

/// Lets XDP answer for a VIP.
pub fn write(maps: &mut Maps, vip: IpAddr, held: HeldVip) -> Result<(), MapsError> {
    match vip {
        IpAddr::V4(_) => maps.held4.insert(address(vip).words[0], held.0, 0).map_err(written("HELD_VIPS4")),
        IpAddr::V6(_) => maps.held6.insert(address(vip), held.0, 0).map_err(written("HELD_VIPS6")),
    }
}

/// Delays the eviction from floating VIPs, so that a slow start of this agent moves none. `pins` may have no maps yet.
pub fn note_restart(pins: &Path, config: &Config) -> Result<(), MapsError> {
    let mut floating = config.vips.iter().filter(|vip| vip.advertise == Advertise::Floating).peekable();
    if floating.peek().is_none() {
        return Ok(());
    }
    let Ok(mut maps) = Maps::open(pins) else { return Ok(()) };
    for vip in floating.map(|vip| vip.address.address()) {
        if let Some(held) = entry(&maps, vip).filter(|held| *held != HeldVip::EVICTED) {
            write(&mut maps, vip, HeldVip(held.0 | HeldVip::RESTARTING))?;
        }
    }
    Ok(())
}
