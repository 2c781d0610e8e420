//! Allocates one address per IP family to each Service. The first of these that exists is used:
//!
//! 1. the address that the Service asks for,
//! 2. the committed one, or else the one in its status, unless the Service asks for another pool,
//! 3. the one that it had before an uninstallation, if that is still free,
//! 4. that of Services with the same sharing key, if its ports are free there,
//! 5. the lowest free one. Those that end in .0 or .255 come last.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;

use super::claims::Claims;
use super::{Resources, Services, list};
use crate::agent::{Committed, Vip};
use crate::controller::service::{
    ADDRESSES, POOL, address_request, families, family_of, is_assigned, last_addresses, published_addresses, spec,
};
use crate::controller::survey::Findings;
use crate::node::{external_addresses, internal_addresses};
use crate::pool::{AddressPool, Advertise};
use crate::range::{AddressRange, successor};

pub(super) struct Allocator<'a> {
    pools: &'a [AddressPool],
    subnets: &'a [IpNet],
    /// The addresses of hosts and of subnets, and the operator's VIPs.
    reserved: Vec<AddressRange>,
    /// The addresses that a Service gets only on request, and only while no host answers for them.
    avoided: BTreeSet<IpAddr>,
    pub(super) claims: Claims,
}

impl<'a> Allocator<'a> {
    pub(super) fn new(
        pools: &'a [AddressPool],
        resources: &Resources,
        own: &Services,
        committed: &'a Committed,
        findings: &Findings,
    ) -> Self {
        let nodes = resources.nodes.iter().flat_map(|node| internal_addresses(node));
        let edges = committed.subnets.iter().flat_map(|subnet| [subnet.network(), subnet.broadcast()]);
        let mut reserved = committed.reserved.clone();
        reserved.extend(nodes.chain(edges).map(AddressRange::from));

        // Each lookup scans this list, so it keeps only the ranges that overlap a pool or a committed VIP.
        let in_use: Vec<IpAddr> = committed.addresses().collect();
        reserved.retain(|range| {
            pools.iter().any(|pool| pool.overlaps(*range)) || in_use.iter().any(|address| range.contains(*address))
        });

        // Some operators publish the address of their ingress as the ExternalIP of the Nodes.
        let external = resources.nodes.iter().flat_map(|node| external_addresses(node));
        let avoided = external.chain(findings.addresses.occupied()).collect();
        Self { pools, subnets: &committed.subnets, reserved, avoided, claims: Claims::new(resources, own, committed) }
    }

    /// Returns whether a Service must look for another address, if it has not published this one yet.
    pub(super) fn avoids(&self, address: IpAddr) -> bool {
        self.avoided.contains(&address) || self.check_reserved(address).is_err()
    }

    /// Checks that a Service can keep the addresses in its status, and its `committed` ones.
    pub(super) fn check_present(&self, service: &Service, committed: &[Vip]) -> Result<(), String> {
        for address in committed.iter().map(|vip| vip.address).chain(published_addresses(service)) {
            // kube-proxy reads only the status, and would send the clients of the other Service to this one.
            self.claims.check_ports(service, address)?;
            // A new host may have taken the address. But another balancer's, such as kube-vip's, is on a Node by
            // design.
            if is_assigned(service) {
                self.check_reserved(address)?;
            }
        }
        Ok(())
    }

    fn check_reserved(&self, address: IpAddr) -> Result<(), String> {
        if self.reserved.iter().any(|range| range.contains(address)) {
            return Err(format!(
                "{address} belongs to a host, to the subnet or to a VIP in Redirector's configuration: the Service needs \
                 another address"
            ));
        }
        Ok(())
    }

    /// Returns the VIPs of a Service that has the `committed` ones so far, or why it cannot have them.
    pub(super) fn choose(&self, service: &Service, committed: &[Vip]) -> Result<Vec<Vip>, String> {
        let pools = self.pools_for(service)?;
        let mut known = requested_addresses(service)?;
        let present = committed.iter().map(|vip| vip.address).chain(published_addresses(service));
        known.extend(present.filter(|address| !self.is_in_other_pool(service, *address)));

        let is_one_enough = spec(service).ip_family_policy.as_deref() == Some("PreferDualStack");
        let mut vips = Vec::new();
        let mut shortage = None;
        for family in families(service) {
            let address = known.iter().copied().find(|address| family_of(*address) == family);
            match address.or_else(|| self.find_address(service, &pools, family)) {
                Some(address) => vips.push(self.vip(service, address)?),
                None => shortage = shortage.or_else(|| Some(self.describe_shortage(&pools, family))),
            }
        }
        match shortage {
            Some(problem) if vips.is_empty() || !is_one_enough => Err(problem),
            _ => Ok(vips),
        }
    }

    /// Returns the pools from which a Service may get a new address, the preferred one first.
    fn pools_for(&self, service: &Service) -> Result<Vec<&'a AddressPool>, String> {
        let namespace = service.namespace().unwrap_or_default();
        let mut pools: Vec<_> = self.pools.iter().filter(|pool| pool.admits(&namespace)).collect();
        let Some(name) = POOL.of(service) else {
            pools.retain(|pool| pool.is_automatic());
            pools.sort_by_key(|pool| pool.namespaces.is_empty());
            return Ok(pools);
        };
        match pools.iter().find(|pool| pool.name == name) {
            Some(pool) => Ok(vec![pool]),
            None => {
                let names = list(pools.iter().map(|pool| &pool.name));
                Err(format!("the namespace {namespace} has no pool {name}: ask for one of its pools ({names})"))
            }
        }
    }

    fn pool_of(&self, address: IpAddr) -> Option<&'a AddressPool> {
        self.pools.iter().find(|pool| pool.contains(address))
    }

    fn is_in_other_pool(&self, service: &Service, address: IpAddr) -> bool {
        POOL.of(service).zip(self.pool_of(address)).is_some_and(|(wanted, pool)| pool.name != wanted)
    }

    /// Returns the VIP with this address, if a Service may have it.
    fn vip(&self, service: &Service, address: IpAddr) -> Result<Vip, String> {
        let namespace = service.namespace().unwrap_or_default();
        // Without the pools, a tenant could claim the address of the router.
        let Some(pool) = self.pool_of(address).filter(|pool| pool.admits(&namespace)) else {
            let ranges =
                list(self.pools.iter().filter(|pool| pool.admits(&namespace)).flat_map(|pool| &pool.addresses));
            return Err(format!(
                "{address} is outside the ranges of this namespace ({ranges}): add it to the chart's values, or set the \
                 annotation {} to another address",
                ADDRESSES.name
            ));
        };
        if self.is_in_other_pool(service, address) {
            return Err(format!("{address} is in the pool {}: ask for that pool, or for another address", pool.name));
        }
        if !pool.reachable_ranges(self.subnets).iter().any(|range| range.contains(address)) {
            return Err(self.describe_unreachable(&address.to_string(), pool));
        }
        self.check_reserved(address)?;
        self.claims.check(service, address)?;

        let advertise = pool.advertise();
        Ok(Vip { address, advertise, interface: pool.interface.clone().filter(|_| advertise == Advertise::Arp) })
    }

    fn find_address(&self, service: &Service, pools: &[&AddressPool], family: &str) -> Option<IpAddr> {
        let preferred = last_addresses(service).into_iter().chain(self.claims.shared_with(service));
        let mut preferred = preferred.filter(|address| !self.avoided.contains(address));
        let is_possible = |address: &IpAddr| family_of(*address) == family && self.vip(service, *address).is_ok();
        preferred.find(is_possible).or_else(|| self.lowest_free(pools, family))
    }

    fn lowest_free(&self, pools: &[&AddressPool], family: &str) -> Option<IpAddr> {
        let mut last_resort = None;
        let ranges = pools.iter().flat_map(|pool| pool.reachable_ranges(self.subnets));
        for range in ranges.filter(|range| family_of(range.first) == family) {
            let mut next = Some(range.first);
            while let Some(address) = next.and_then(|first| self.lowest_free_in(AddressRange { first, ..range })) {
                if !is_edge_of_subnet(address) {
                    return Some(address);
                }
                // In the nodes' subnets, the real network and broadcast addresses are reserved, so this one is usable.
                // Elsewhere it may be one of them, so use it only if the operator has listed it alone.
                if range.first == range.last || self.subnets.iter().any(|subnet| subnet.contains(&address)) {
                    last_resort.get_or_insert(address);
                }
                next = successor(address);
            }
        }
        last_resort
    }

    fn lowest_free_in(&self, range: AddressRange) -> Option<IpAddr> {
        let mut address = range.first;
        while address <= range.last {
            address = match self.reserved.iter().find(|reserved| reserved.contains(address)) {
                // Skip the whole range: an IPv6 prefix is too large to iterate over.
                Some(reserved) => successor(reserved.last)?,
                None if self.claims.is_used(address) || self.avoided.contains(&address) => successor(address)?,
                None => return Some(address),
            };
        }
        None
    }

    fn describe_shortage(&self, pools: &[&AddressPool], family: &str) -> String {
        if pools.is_empty() {
            return format!(
                "no pool assigns addresses in this namespace automatically: set the annotation {}",
                POOL.name
            );
        }

        for pool in pools {
            let reachable = pool.reachable_ranges(self.subnets);
            for range in pool.addresses.iter().filter(|range| family_of(range.first) == family) {
                if reachable.iter().all(|part| range.intersection(*part).is_none()) {
                    return self.describe_unreachable(&range.to_string(), pool);
                }
            }
        }

        let names = list(pools.iter().map(|pool| &pool.name));
        let mut note =
            format!("no {family} address is free in its pools ({names}): add addresses in the chart's values");
        if let Some(address) = self.avoided.iter().find(|address| pools.iter().any(|pool| pool.contains(**address))) {
            note += &format!(". {address} is left out, since a host answers for it");
        }
        note
    }

    fn describe_unreachable(&self, addresses: &str, pool: &AddressPool) -> String {
        format!(
            "{addresses} of the pool {} is in no subnet of the nodes ({}): correct the range in the chart's values, or \
             set `interface` or `advertise` of the pool",
            pool.name,
            list(self.subnets)
        )
    }
}

/// Returns whether it is the network or broadcast address of a /24, or the subnet-router anycast address of a /64.
fn is_edge_of_subnet(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => matches!(v4.octets(), [.., 0 | 255]),
        IpAddr::V6(v6) => matches!(v6.segments(), [.., 0, 0, 0, 0]),
    }
}

fn requested_addresses(service: &Service) -> Result<Vec<IpAddr>, String> {
    let mut unused_families = families(service).to_vec();
    let mut addresses = Vec::new();
    for text in address_request(service).into_iter().flat_map(|list| list.split(',')) {
        let Ok(address) = text.trim().parse() else {
            return Err(format!("{text:?} is not an address: correct loadBalancerIP, or the annotation that names it"));
        };
        let Some(index) = unused_families.iter().position(|family| family == family_of(address)) else {
            return Err(format!("{address} is not possible: ask for at most one address of each of the ipFamilies"));
        };
        unused_families.remove(index);
        addresses.push(address);
    }
    Ok(addresses)
}
