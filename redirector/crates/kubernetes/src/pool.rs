//! Address pools, as the chart's values have them.

use std::net::IpAddr;

use anyhow::{Result, bail, ensure};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::range::AddressRange;

/// Named addresses for Services.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct AddressPool {
    pub(crate) name: String,
    pub(crate) addresses: Vec<AddressRange>,
    /// The namespaces that may use it. Empty: all.
    #[serde(default)]
    pub(crate) namespaces: Vec<String>,
    /// Whether it also serves Services that do not ask for it. `None`: it does.
    auto_assign: Option<bool>,
    /// The interface on which the nodes answer ARP and ND. `None`: the one with the subnet of the address.
    pub(crate) interface: Option<String>,
    #[serde(default)]
    advertise: Advertise,
}

/// How the network reaches an address, as `advertise` of a VIP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Advertise {
    #[default]
    Auto,
    Arp,
    Route,
    None,
}

impl AddressPool {
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|range| range.contains(address))
    }

    pub(crate) fn admits(&self, namespace: &str) -> bool {
        self.namespaces.is_empty() || self.namespaces.iter().any(|listed| listed == namespace)
    }

    pub(crate) fn is_automatic(&self) -> bool {
        self.auto_assign.unwrap_or(true)
    }

    pub(crate) fn advertise(&self) -> Advertise {
        if self.advertise == Advertise::Auto && self.interface.is_some() { Advertise::Arp } else { self.advertise }
    }

    /// Returns whether its addresses must be in a subnet of the nodes.
    pub(crate) fn needs_subnet(&self) -> bool {
        self.advertise() == Advertise::Auto
    }

    /// Returns the addresses that clients can reach, if the nodes are in these subnets.
    pub(crate) fn reachable_ranges(&self, subnets: &[IpNet]) -> Vec<AddressRange> {
        if !self.needs_subnet() {
            return self.addresses.clone();
        }
        let parts = |range: AddressRange| subnets.iter().filter_map(move |subnet| range.intersection((*subnet).into()));
        self.addresses.iter().copied().flat_map(parts).collect()
    }

    pub(crate) fn overlaps(&self, other: AddressRange) -> bool {
        self.addresses.iter().any(|range| range.intersection(other).is_some())
    }
}

/// Rejects pools that share a name or an address. One pool would otherwise lift the restrictions of the other.
pub(crate) fn check(pools: &[AddressPool]) -> Result<()> {
    for (index, pool) in pools.iter().enumerate() {
        for other in &pools[..index] {
            ensure!(pool.name != other.name, "two pools are called {}: rename one in the chart's values", pool.name);
            if let Some(range) = pool.addresses.iter().find(|range| other.overlaps(**range)) {
                bail!("{range} of the pool {} overlaps the pool {}: correct the chart's values", pool.name, other.name);
            }
        }
    }
    Ok(())
}
