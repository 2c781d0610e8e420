//! Which Services use each address. Several may, if they have the same sharing key and different ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;

use super::{Resources, Services};
use crate::agent::{Committed, Port, Vip};
use crate::controller::service::{SHARING_KEY, full_name, ports, published_addresses, spec};

/// The claims on each address, by the full name of the Service.
#[derive(Default)]
pub(super) struct Claims(BTreeMap<IpAddr, BTreeMap<String, Claim>>);

#[derive(Default)]
struct Claim {
    /// `None` also for a Service of another balancer.
    sharing_key: Option<String>,
    /// The ports that are committed and still wanted, or granted in this plan.
    ports: BTreeSet<Port>,
}

impl Claims {
    /// Collects the addresses of all Services, and the bundles of this controller's `own` Services.
    pub(super) fn new(resources: &Resources, own: &Services, committed: &Committed) -> Self {
        let mut claims = Self::default();
        for service in &resources.services {
            let external = spec(service).external_ips.iter().flatten().filter_map(|text| text.parse().ok());
            for address in external.chain(published_addresses(service)) {
                claims.0.entry(address).or_default().insert(full_name(service), Claim::default());
            }
        }
        for (name, service) in own {
            claims.add(service, &published_addresses(service), &BTreeSet::new());
            if let Some(bundle) = committed.bundles.get(name) {
                claims.add(service, &bundle.addresses(), &(&bundle.ports() & &ports(service)));
            }
        }
        claims
    }

    pub(super) fn is_used(&self, address: IpAddr) -> bool {
        self.0.contains_key(&address)
    }

    /// Returns the addresses of the Services that have the same sharing key as this one.
    pub(super) fn shared_with(&self, service: &Service) -> Vec<IpAddr> {
        let Some(key) = SHARING_KEY.of(service) else { return Vec::new() };
        let has_key = |claim: &Claim| claim.sharing_key.as_deref() == Some(key);
        self.0.iter().filter(|(_, claims)| claims.values().any(has_key)).map(|(address, _)| *address).collect()
    }

    /// Checks that a Service can use an address beside its other users. The error names none, since they may belong to
    /// another tenant.
    pub(super) fn check(&self, service: &Service, address: IpAddr) -> Result<(), String> {
        let key = SHARING_KEY.of(service);
        if self.others(service, address).any(|other| key.is_none() || other.sharing_key.as_deref() != key) {
            let annotation = SHARING_KEY.name;
            return Err(format!(
                "{address} belongs to another Service: ask for a free address, or give both the same annotation {annotation}"
            ));
        }
        self.check_ports(service, address)
    }

    /// Checks that no other Service has one of this one's ports at an address.
    pub(super) fn check_ports(&self, service: &Service, address: IpAddr) -> Result<(), String> {
        let wanted = ports(service);
        match self.others(service, address).flat_map(|other| &other.ports).find(|port| wanted.contains(port)) {
            Some(Port { protocol, number }) => Err(format!(
                "port {number}/{protocol} of {address} belongs to another Service: this one can have that address only with \
                 other ports"
            )),
            None => Ok(()),
        }
    }

    /// Gives a Service its ports at these VIPs.
    pub(super) fn grant(&mut self, service: &Service, vips: &[Vip]) {
        let addresses: Vec<IpAddr> = vips.iter().map(|vip| vip.address).collect();
        self.add(service, &addresses, &ports(service));
    }

    fn add(&mut self, service: &Service, addresses: &[IpAddr], ports: &BTreeSet<Port>) {
        for address in addresses {
            let claim = self.0.entry(*address).or_default().entry(full_name(service)).or_default();
            claim.sharing_key = SHARING_KEY.of(service).map(str::to_owned);
            claim.ports.extend(ports.iter().cloned());
        }
    }

    fn others(&self, service: &Service, address: IpAddr) -> impl Iterator<Item = &Claim> {
        let own = full_name(service);
        self.0.get(&address).into_iter().flatten().filter(move |(name, _)| **name != own).map(|(_, claim)| claim)
    }
}
