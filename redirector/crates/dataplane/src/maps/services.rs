//! Writes the maps of VIPs and services, and the VIP filter and the service cache that XDP checks before them.

use std::collections::HashMap as Table;
use std::net::IpAddr;

use aya::maps::lpm_trie::Key;
use redirector_ebpf::tables::service_cache::{SETS, ServiceCacheSet};
use redirector_tables::address::address;
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::service_cache::ServiceCache;
use redirector_tables::error::MapsError;

use super::update::{update, update_trie};
use super::{Maps, written};

/// Writes the VIPs and services, with their pool overrides.
///
/// # Errors
/// Fails if the kernel rejects a read or a write. Earlier writes are not undone.
pub fn vips_and_services(maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
    for (&id, pool_override) in &desired.overlay.pool_overrides {
        maps.pool_overrides.set(id.0.into(), pool_override, 0).map_err(written("POOL_OVERRIDES"))?;
    }
    for (&id, share) in &desired.port_shares {
        maps.port_shares.set(id.into(), share, 0).map_err(written("PORT_SHARES"))?;
    }
    // Add clients before the services and remove them after, so that a restricted service never lacks its list.
    for ((bits, data), value) in &desired.clients {
        maps.clients.insert(&Key::new(*bits, *data), value, 0).map_err(written("CLIENTS"))?;
    }
    update(&mut maps.services, &desired.services, "SERVICES")?;
    let ranges: Table<_, _> =
        desired.ranges.iter().map(|((key, bits), service)| ((*bits, key.words()), *service)).collect();
    update_trie(&mut maps.ranges, &ranges, "PORT_RANGES")?;

    let mut vips4 = Table::new();
    let mut vips6 = Table::new();
    let mut prefixes4 = Table::new();
    let mut prefixes6 = Table::new();
    for (prefix, vip) in &desired.vips {
        let words = address(prefix.address());
        let bits = u32::from(prefix.length());
        match (prefix.address(), prefix.is_single()) {
            (IpAddr::V4(_), true) => drop(vips4.insert(words.words[0], *vip)),
            (IpAddr::V6(_), true) => drop(vips6.insert(words, *vip)),
            (IpAddr::V4(_), false) => drop(prefixes4.insert((bits, words.words[0]), *vip)),
            (IpAddr::V6(_), false) => drop(prefixes6.insert((bits, words.words), *vip)),
        }
    }
    let ServiceCache { cells, vip_filter } = desired.service_cache();
    // Addresses outside the VIP filter bypass the service lookup, so a VIP is added to it first and removed last.
    widen_vip_filter(maps, &vip_filter);
    update(&mut maps.vips4, &vips4, "VIPS4")?;
    update(&mut maps.vips6, &vips6, "VIPS6")?;
    update_trie(&mut maps.prefixes4, &prefixes4, "VIP_PREFIXES4")?;
    update_trie(&mut maps.prefixes6, &prefixes6, "VIP_PREFIXES6")?;
    if maps.service_cache() != cells {
        replace_service_cache(maps, &cells)?;
    }
    update_trie(&mut maps.clients, &desired.clients, "CLIENTS")?;
    (0_u32..).zip(vip_filter).for_each(|(index, word)| maps.vip_filter.set(index, word));
    Ok(())
}

/// Fills the half of the service cache that packets do not use, and lets them use it.
fn replace_service_cache(maps: &mut Maps, sets: &[ServiceCacheSet]) -> Result<(), MapsError> {
    let start = SETS as u32 - maps.service_cache_start.get() as u32;
    (start..).zip(sets).for_each(|(index, set)| maps.service_cache.set(index, *set));
    maps.service_cache_start.set(start.into());
    maps.wait_for_packets()
}

/// Adds bits to the VIP filter.
pub(super) fn widen_vip_filter(maps: &Maps, added: &[u64]) {
    (0_u32..).zip(added).for_each(|(index, word)| maps.vip_filter.set(index, maps.vip_filter.get(index) | word));
}
