//! Gives each Service one address of each of its families. The first of these that exists counts:
//!
//! 1. the address that the Service asks for,
//! 2. the committed one,
//! 3. the one in its status, which outlives a cluster that is restored from a backup,
//! 4. the lowest free one.

use std::collections::HashMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;

use super::{Resources, full_name, internal_addresses, published_addresses, spec};
use crate::agent::committed::Committed;
use crate::range::{AddressRange, successor};

/// Asks for addresses. Unlike `loadBalancerIP`, it can have one of each family.
const ANNOTATION: &str = "redirector.lb/addresses";

pub(super) struct Allocator {
    ranges: Vec<AddressRange>,
    /// The addresses of hosts, and the operator's VIPs.
    reserved: Vec<AddressRange>,
    /// The Service that has each address. It may be one of another balancer.
    users: HashMap<IpAddr, String>,
}

impl Allocator {
    pub(super) fn new(ranges: &[AddressRange], resources: &Resources, committed: &Committed) -> Self {
        let nodes = resources.nodes.iter().flat_map(|node| internal_addresses(node));
        let mut reserved = committed.reserved.clone();
        reserved.extend(nodes.map(|address| AddressRange { first: address, last: address }));
        reserved.retain(|one| ranges.iter().any(|range| one.first <= range.last && range.first <= one.last));

        let mut users = HashMap::new();
        for service in &resources.services {
            users.extend(published_addresses(service).into_iter().map(|address| (address, full_name(service))));
        }
        for (name, bundle) in &committed.bundles {
            users.extend(bundle.vips.iter().map(|address| (*address, name.clone())));
        }
        Self { ranges: ranges.to_vec(), reserved, users }
    }

    /// Returns the addresses of a Service that has the `committed` ones so far, or why it cannot have them.
    pub(super) fn allocate(&mut self, service: &Service, committed: &[IpAddr]) -> Result<Vec<IpAddr>, String> {
        let name = full_name(service);
        let families = spec(service).ip_families.as_deref().unwrap_or_default();
        let is_one_enough = spec(service).ip_family_policy.as_deref() == Some("PreferDualStack");
        let known = [&requested_addresses(service, families)?, committed, &published_addresses(service)].concat();
        let none_free =
            |family: &str| format!("no {family} address is free: add one to the `ranges` of the controller");

        let mut addresses = Vec::new();
        for family in families {
            match known.iter().find(|address| family_of(**address) == family) {
                // A mistake in the ranges must not take a running Service from its clients.
                Some(address) if committed.contains(address) => addresses.push(*address),
                Some(address) => addresses.push(self.check(*address, &name)?),
                None => match self.lowest_free(family) {
                    Some(address) => addresses.push(address),
                    None if is_one_enough => {}
                    None => return Err(none_free(family)),
                },
            }
        }
        if addresses.is_empty() {
            return Err(none_free(&families.join(" or ")));
        }
        self.users.extend(addresses.iter().map(|address| (*address, name.clone())));
        Ok(addresses)
    }

    fn check(&self, address: IpAddr, service: &str) -> Result<IpAddr, String> {
        // Without the ranges, a tenant could claim the address of the router.
        let problem = if !self.ranges.iter().any(|range| range.contains(address)) {
            "is outside the ranges of the controller"
        } else if self.reserved.iter().any(|range| range.contains(address)) {
            "belongs to a host, or to a VIP in Redirector's configuration"
        } else if self.users.get(&address).is_some_and(|user| user != service) {
            "belongs to another Service"
        } else {
            return Ok(address);
        };
        let ranges: Vec<String> = self.ranges.iter().map(ToString::to_string).collect();
        Err(format!("{address} {problem}: set the annotation {ANNOTATION} to a free address of {}", ranges.join(", ")))
    }

    fn lowest_free(&self, family: &str) -> Option<IpAddr> {
        let mut ranges = self.ranges.iter().filter(|range| family_of(range.first) == family);
        ranges.find_map(|range| self.lowest_free_in(range))
    }

    fn lowest_free_in(&self, range: &AddressRange) -> Option<IpAddr> {
        let mut address = range.first;
        while address <= range.last {
            address = match self.reserved.iter().find(|reserved| reserved.contains(address)) {
                // A prefix of IPv6 is too long to walk through.
                Some(reserved) => successor(reserved.last)?,
                None if self.users.contains_key(&address) || is_edge_of_subnet(address) => successor(address)?,
                None => return Some(address),
            };
        }
        None
    }
}

/// Returns whether an address is that of the network, of its broadcast, or of its routers, in a subnet of usual size.
fn is_edge_of_subnet(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => matches!(v4.octets(), [.., 0 | 255]),
        IpAddr::V6(v6) => matches!(v6.segments(), [.., 0, 0, 0, 0]),
    }
}

/// Returns the family of an address, as Kubernetes writes it.
fn family_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// Returns the text by which a Service asks for addresses.
pub(super) fn request(service: &Service) -> Option<&String> {
    service.annotations().get(ANNOTATION).or(spec(service).load_balancer_ip.as_ref()).filter(|text| !text.is_empty())
}

fn requested_addresses(service: &Service, families: &[String]) -> Result<Vec<IpAddr>, String> {
    let mut open = families.to_vec();
    let mut addresses = Vec::new();
    for text in request(service).into_iter().flat_map(|list| list.split(',')) {
        let Ok(address) = text.trim().parse() else {
            return Err(format!("{text:?} is not an address: correct loadBalancerIP, or the annotation {ANNOTATION}"));
        };
        let Some(index) = open.iter().position(|family| family == family_of(address)) else {
            return Err(format!("{address} is not possible: ask for at most one address of each of the ipFamilies"));
        };
        open.remove(index);
        addresses.push(address);
    }
    Ok(addresses)
}
