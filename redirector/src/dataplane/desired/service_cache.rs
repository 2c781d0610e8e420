//! Computes the service cache, where packets look up their service first, and the VIP filter.

use std::collections::HashMap;
use std::net::IpAddr;

use redirector_ebpf::flow_hash::DestinationHash;
use redirector_ebpf::packet::{Tuple, protocol};
use redirector_ebpf::tables::service::option;
use redirector_ebpf::tables::service_cache::{LISTED_WORDS, SETS, ServiceCacheSet, set_of, vip_filter_bit};

use super::DesiredTables;
use crate::dataplane::maps::address::address;

/// The desired content of `SERVICE_CACHE` and `VIP_FILTER`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceCache {
    /// Sets of the service cache.
    pub cells: Vec<ServiceCacheSet>,
    /// Bits of the VIP filter.
    pub vip_filter: Vec<u64>,
}

impl DesiredTables {
    /// Computes the service cache. Only services on one port of one address are cached. Services for which a set has no
    /// room are found by the normal lookup. So are those that need a check of the slow path: of the client, or of the
    /// sender of a packet for a backend on this node.
    pub fn service_cache(&self) -> ServiceCache {
        let (mut cells, mut vip_filter) = (vec![ServiceCacheSet::default(); SETS], vec![0; LISTED_WORDS]);
        let key = &self.node.hash_key;
        let single = || self.vips.iter().filter(|(prefix, vip)| prefix.is_single() && vip.id != 0);
        for (prefix, _) in single() {
            let tuple = Tuple { dst: address(prefix.address()), ..Tuple::default() };
            let (word, bit) = vip_filter_bit(DestinationHash::of(key, &tuple, prefix.address().is_ipv6()));
            vip_filter[word as usize] |= bit;
        }
        let cached = single().filter(|(_, vip)| vip.is_local == 0);
        let vips: HashMap<u32, IpAddr> = cached.map(|(prefix, vip)| (vip.id, prefix.address())).collect();
        // Sorted by id, so that the same services always get the same cells.
        let mut services: Vec<_> = self.services.iter().filter(|(key, _)| key.protocol != protocol::ICMP).collect();
        services.sort_unstable_by_key(|(key, service)| (service.id, key.vip, key.protocol, key.port));
        for (of, service) in services {
            let Some(&vip) = vips.get(&of.vip).filter(|_| !service.has(option::RESTRICTED)) else { continue };
            let (dst, v6) = (address(vip), vip.is_ipv6());
            let tuple = Tuple { dst, dport: of.port, protocol: of.protocol, ..Tuple::default() };
            cells[set_of(DestinationHash::of(key, &tuple, v6)) as usize].put(of.port, of.protocol, v6, dst, *service);
        }
        ServiceCache { cells, vip_filter }
    }
}
