//! Computes the fast path's [service cache](redirector_ebpf::tables::service_cache), and the *VIP filter*: a bitmap of
//! the hashes of VIPs and NAT backends. Port ranges are cached in aligned *blocks* of [`BLOCK_PORTS`] ports.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;

use redirector_config::Prefix;
use redirector_ebpf::flow_hash::{DestinationHash, HashKey};
use redirector_ebpf::packet::{Tuple, protocol};
use redirector_ebpf::tables::service_cache::{
    BLOCK_PORTS, SETS, ServiceCacheSet, VIP_FILTER_WORDS, reply_filter_bit, set_of, set_of_range, vip_filter_bit,
};
use redirector_ebpf::tables::{Service, ServiceKey, Vip};

use super::DesiredTables;
use crate::address::address;

/// The desired content of `SERVICE_CACHE` and `VIP_FILTER`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceCache {
    /// Sets of the service cache.
    pub cells: Vec<ServiceCacheSet>,
    /// Bits of the VIP filter.
    pub vip_filter: Vec<u64>,
}

/// Ports of one block that belong to the same service.
struct Run {
    /// VIP, protocol and the first port of the run.
    key: ServiceKey,
    last: u16,
    service: Service,
}

struct CacheBuilder<'a> {
    cells: Vec<ServiceCacheSet>,
    hash_key: &'a HashKey,
    /// The VIPs that are one address, by id.
    vips: HashMap<u32, IpAddr>,
}

impl CacheBuilder<'_> {
    /// Returns the tuple of a service's packets, and whether it is IPv6. `None` if its VIP is not cached.
    fn destination(&self, key: &ServiceKey) -> Option<(Tuple, bool)> {
        let vip = *self.vips.get(&key.vip)?;
        Some((Tuple { dst: address(vip), dport: key.port, protocol: key.protocol, ..Tuple::default() }, vip.is_ipv6()))
    }

    fn add_port(&mut self, key: &ServiceKey, service: Service) {
        let Some((tuple, v6)) = self.destination(key) else { return };
        self.cells[set_of(DestinationHash::of(self.hash_key, &tuple, v6)) as usize].put(&tuple, v6, service);
    }

    /// Returns false if the run's set is full.
    fn add_range(&mut self, run: &Run) -> bool {
        let Some((tuple, v6)) = self.destination(&run.key) else { return true };
        self.cells[set_of_range(self.hash_key, &tuple, v6) as usize].put_range(&tuple, run.last, v6, run.service)
    }
}

impl DesiredTables {
    /// Computes the service cache. Only services on one address are cached.
    ///
    /// The normal lookup finds the others, and those whose set is full.
    pub fn service_cache(&self) -> ServiceCache {
        let mut cache = CacheBuilder {
            cells: vec![ServiceCacheSet::default(); SETS],
            hash_key: &self.node.hash_key,
            vips: self.single_vips().map(|(prefix, vip)| (vip.id, prefix.address())).collect(),
        };
        // Sorted by id, so that the same services always get the same cells.
        let mut services: Vec<_> = self.services.iter().filter(|(key, _)| key.protocol != protocol::ICMP).collect();
        services.sort_unstable_by_key(|(key, service)| (service.id, key.vip, key.protocol, key.port));
        for (key, service) in services {
            cache.add_port(key, *service);
        }

        let mut runs = self.runs();
        runs.retain(|run| !cache.add_range(run));
        // The remaining runs did not fit into their sets. Cache their ports one by one, as far as there is room.
        let ports = runs.iter().flat_map(|run| (u16::from_be(run.key.port)..=run.last).map(move |port| (run, port)));
        for (run, port) in ports.take(SETS) {
            cache.add_port(&ServiceKey { port: port.to_be(), ..run.key }, run.service);
        }
        ServiceCache { cells: cache.cells, vip_filter: self.vip_filter() }
    }

    /// Computes the VIP filter.
    pub fn vip_filter(&self) -> Vec<u64> {
        let key = &self.node.hash_key;
        let vips = self.single_vips().map(|(prefix, _)| {
            let tuple = Tuple { dst: address(prefix.address()), ..Tuple::default() };
            vip_filter_bit(DestinationHash::of(key, &tuple, prefix.address().is_ipv6()))
        });
        let backends = self.nat_sources.keys().map(|source| reply_filter_bit(key, &source.address, source.v6 != 0));

        let mut filter = vec![0; VIP_FILTER_WORDS];
        for (word, bit) in vips.chain(backends) {
            filter[word as usize] |= bit;
        }
        filter
    }

    fn single_vips(&self) -> impl Iterator<Item = (&Prefix, &Vip)> {
        self.vips.iter().filter(|(prefix, vip)| prefix.is_single() && vip.id != 0)
    }

    /// Returns the port ranges, cut at the ends of blocks, the longest first. No port has two services.
    fn runs(&self) -> Vec<Run> {
        let mut prefixes: Vec<_> = self.ranges.iter().collect();
        prefixes.sort_unstable_by_key(|((key, bits), _)| (key.vip, key.protocol, u16::from_be(key.port), *bits));
        let mut runs: Vec<Run> = Vec::new();
        for ((key, bits), &service) in prefixes {
            let start = u16::from_be(key.port);
            // The first 48 bits of the key come before the port.
            let end = start | u16::MAX.unbounded_shr(bits - 48);
            for first in (start..=end).step_by(BLOCK_PORTS.into()) {
                let last = end.min(first | (BLOCK_PORTS - 1));
                match runs.last_mut() {
                    Some(run) if run.service == service && first % BLOCK_PORTS != 0 && run.last == first - 1 => {
                        run.last = last;
                    }
                    _ => runs.push(Run { key: ServiceKey { port: first.to_be(), ..*key }, last, service }),
                }
            }
        }
        runs.sort_by_key(|run| Reverse(run.last - u16::from_be(run.key.port)));
        runs
    }
}
