//! Services, their ports and their traffic.

use redirector_agent::request::ServicesStatus;
use redirector_config::{PortRange, Prefix, Scheduler};
use redirector_dataplane::maps::{Maps, read};
use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::service::{CANARY_CLIENTS, option};
use redirector_ebpf::tables::{Service as MapService, ServiceKey};
use redirector_tables::address::ip;
use redirector_tables::error::MapsError;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::names::{Names, priority_name, protocol, variant_name};
use super::{Source, entries_of};
use crate::api::Problem;

/// A service on one VIP and protocol.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Service {
    pub name: String,
    pub vip: String,
    pub protocol: String,
    /// Ports and ranges of ports, as in the configuration. Empty for ICMP.
    pub ports: Vec<String>,
    /// Whether a backend that gets its new flows passes its checks. `None`: the agent does not respond.
    pub is_up: Option<bool>,
    pub scheduler: String,
    pub priority: String,
    pub stateful: bool,
    pub pool: String,
    /// Which of its new flows go to another pool.
    pub canary: Option<CanaryRule>,
    /// Whether the pool is in panic mode: too few of its backends are healthy, so all are used.
    pub is_panic_mode: bool,
    /// Whether its flows are tracked for now, since some are not where the pool's table puts them.
    pub has_override: bool,
    pub packets: u64,
    pub bytes: u64,
    /// New connections that this node has sent to backends. `None` for stateless UDP and ICMP, where no node sees a flow
    /// begin.
    pub connections: Option<u64>,
}

/// Which new flows of a service go to another pool.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct CanaryRule {
    /// Name of that pool.
    pub pool: String,
    /// Its share of the new flows, in hundredths of a per cent.
    pub share_parts: u16,
    /// Prefixes of the clients whose new flows it gets besides that share.
    pub clients: Vec<String>,
}

/// First and last port.
pub(crate) type Ports = (u16, u16);

pub(crate) fn services(source: &dyn Source) -> Result<Vec<Service>, Problem> {
    let local = source.local_maps()?;
    let mut services = services_in_maps(&local.maps, &local.names)?;
    if let Some(ServicesStatus { down }) = source.status_soon() {
        services.iter_mut().for_each(|service| service.is_up = Some(!down.contains(&service.name)));
    }
    Ok(services)
}

/// Returns all services, from the maps alone. `is_up` is `None`.
pub(crate) fn services_in_maps(maps: &Maps, names: &Names) -> Result<Vec<Service>, MapsError> {
    let mut entries = Vec::new();
    for (key, bits, service) in all_entries(maps)? {
        entries.push(((key.vip, key.protocol, service), port_range(&key, bits)));
    }
    entries.sort_by_cached_key(|&((vip, number, service), ports)| (names.service(service.id), vip, number, ports));
    join_ports(&mut entries);

    let mut services = Vec::new();
    for ranges in entries.chunk_by(|(one, _), (next, _)| one == next) {
        let ((vip, number, service), _) = ranges[0];
        let traffic = maps.counters.service(service.id);
        let protocol = protocol(number);
        let pool = maps.pools.get(service.pool);
        services.push(Service {
            is_up: None,
            name: names.service(service.id),
            vip: names.vip(vip),
            protocol: protocol.to_owned(),
            ports: ranges.iter().filter(|_| protocol != "icmp").map(|(_, ports)| range_text(*ports)).collect(),
            scheduler: variant_name(scheduler(&service)),
            priority: priority_name(service.class).to_owned(),
            stateful: service.is_stateful(),
            has_override: service.has_override(),
            pool: names.pool(service.pool),
            canary: canary_rule(maps, names, &service)?,
            is_panic_mode: pool.is_panic_mode != 0,
            packets: traffic.packets,
            bytes: traffic.bytes,
            connections: (protocol == "tcp" || service.is_stateful()).then_some(traffic.connections),
        });
    }
    Ok(services)
}

/// Returns the services on ranges of ports: key, prefix length of the key, service.
pub(crate) fn ranges(maps: &Maps) -> Result<Vec<(ServiceKey, u32, MapService)>, MapsError> {
    let entries = entries_of(maps.ranges.iter(), "PORT_RANGES")?;
    Ok(entries
        .into_iter()
        .map(|(prefix, service)| (service_key(prefix.data()), prefix.prefix_len(), service))
        .collect())
}

/// As [`ranges`], with the services on single ports.
pub(super) fn all_entries(maps: &Maps) -> Result<Vec<(ServiceKey, u32, MapService)>, MapsError> {
    let single = entries_of(maps.services.iter(), "SERVICES")?.into_iter().map(|(key, service)| (key, 64, service));
    Ok(single.chain(ranges(maps)?).collect())
}

/// Decodes a key of the trie `PORT_RANGES`.
fn service_key([vip, rest]: [u32; 2]) -> ServiceKey {
    let [protocol, pad, port @ ..] = rest.to_ne_bytes();
    ServiceKey { vip, protocol, pad, port: u16::from_ne_bytes(port) }
}

/// Returns the ports that a key with this prefix length matches.
pub(crate) fn port_range(key: &ServiceKey, bits: u32) -> Ports {
    let first = u16::from_be(key.port);
    // The port is the last 16 of the key's 64 bits.
    let wildcard_bits = 64 - bits.clamp(48, 64);
    (first, first | ((1u32 << wildcard_bits) - 1) as u16)
}

/// Merges adjacent entries of a sorted list that have the same value and consecutive ports: 80-81 and 82 become 80-82.
pub(crate) fn join_ports<T: PartialEq>(entries: &mut Vec<(T, Ports)>) {
    entries.dedup_by(|(next, (first, last)), (kept, (_, end))| {
        let follows = next == kept && end.checked_add(1) == Some(*first);
        if follows {
            *end = *last;
        }
        follows
    });
}

fn range_text((first, last): Ports) -> String {
    PortRange { first, last }.to_string()
}

fn scheduler(service: &MapService) -> Scheduler {
    match service.options & (option::ROUND_ROBIN | option::LEAST_CONNECTIONS | option::PER_DATAGRAM) {
        0 => Scheduler::Hash,
        option::ROUND_ROBIN => Scheduler::RoundRobin,
        option::LEAST_CONNECTIONS => Scheduler::LeastConnections,
        _ => Scheduler::PerDatagram,
    }
}

/// Returns the prefixes in the trie `CLIENTS`, each with the number of its list.
pub(crate) fn client_prefixes(maps: &Maps) -> Result<impl Iterator<Item = (u32, Prefix)>, MapsError> {
    Ok(entries_of(maps.clients.iter(), "CLIENTS")?.into_iter().map(|(key, v6)| {
        let [list, words @ ..] = key.data();
        let length = key.prefix_len().saturating_sub(u32::BITS);
        (list, Prefix::around(ip(&Address { words }, v6 != 0), length as u8))
    }))
}

/// Reads the canary of a service from the maps.
fn canary_rule(maps: &Maps, names: &Names, service: &MapService) -> Result<Option<CanaryRule>, MapsError> {
    if !service.has_override() {
        return Ok(None);
    }
    let pool_override = maps.pool_overrides.get(&service.id.into(), 0).map_err(read("POOL_OVERRIDES"))?;
    if pool_override.canary_pool == 0 {
        return Ok(None);
    }
    let own_list = u32::from(service.id) | CANARY_CLIENTS;
    let listed = client_prefixes(maps)?.filter(|(list, _)| *list == own_list);
    let mut clients: Vec<Prefix> = listed.map(|(_, prefix)| prefix).collect();
    clients.sort_unstable();
    // After a canary ends, the pool override still names its pool.
    Ok((pool_override.canary_share != 0 || !clients.is_empty()).then(|| CanaryRule {
        pool: names.pool(pool_override.canary_pool),
        share_parts: pool_override.canary_share,
        clients: clients.iter().map(Prefix::to_string).collect(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(port: u16) -> ServiceKey {
        ServiceKey { vip: 1, protocol: 6, pad: 0, port: port.to_be() }
    }

    #[test]
    fn key_matches_the_ports_below_its_prefix() {
        assert_eq!(port_range(&key(80), 64), (80, 80));
        assert_eq!(port_range(&key(0), 48), (0, u16::MAX));
        assert_eq!(port_range(&key(5004), 62), (5004, 5007));
    }

    #[test]
    fn only_consecutive_ports_of_equal_entries_are_joined() {
        let mut entries = vec![('a', (1, 1)), ('a', (2, 3)), ('a', (4, 4)), ('a', (6, 6)), ('b', (7, u16::MAX))];
        join_ports(&mut entries);
        assert_eq!(entries, [('a', (1, 4)), ('a', (6, 6)), ('b', (7, u16::MAX))]);
    }
}
