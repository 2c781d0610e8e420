//! The interface and the subnet of this host.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result};
use if_addrs::IfAddr;
use ipnet::IpNet;

use crate::pool::AddressPool;

/// The interface that has the address of the Node.
pub(crate) struct Uplink {
    pub(crate) interface: String,
    pub(super) subnet: IpNet,
}

impl Uplink {
    pub(crate) fn find(address: IpAddr) -> Result<Self> {
        let all = if_addrs::get_if_addrs().context("cannot read the addresses of this host")?;
        let own = all.into_iter().find(|interface| interface.ip() == address);
        let own =
            own.with_context(|| format!("no interface has the Node's address {address}: check kubelet's --node-ip"))?;
        let length = match own.addr {
            IfAddr::V4(v4) => v4.prefixlen,
            IfAddr::V6(v6) => v6.prefixlen,
        };
        Ok(Self { interface: own.name, subnet: IpNet::new(address, length)?.trunc() })
    }

    /// Returns whether the agents should run in this subnet: it has addresses of a pool, or else the most Nodes. The first
    /// agent decides that for all, since the others must be its neighbours.
    pub(super) fn is_preferred(&self, nodes: &[IpAddr], pools: &[AddressPool]) -> bool {
        // Kubernetes does not know the subnets of other Nodes, so they are taken to have the same size.
        let mut counts: BTreeMap<IpNet, usize> = BTreeMap::new();
        for subnet in nodes.iter().filter_map(|address| IpNet::new(*address, self.subnet.prefix_len()).ok()) {
            *counts.entry(subnet.trunc()).or_default() += 1;
        }
        let rank = |subnet: &IpNet| (pools.iter().any(|pool| pool.overlaps((*subnet).into())), counts.get(subnet));
        counts.keys().all(|other| rank(other) <= rank(&self.subnet))
    }
}

pub(super) fn has_interface(name: &str) -> bool {
    Path::new("/sys/class/net").join(name).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnet_of_a_pool_comes_before_that_of_most_nodes() {
        let nodes = ["10.0.1.1", "10.0.2.1", "10.0.2.2"].map(|address| address.parse().unwrap());
        for (range, expected) in [("10.0.1.100", [true, false]), ("192.0.2.0/24", [false, true])] {
            let pools = [serde_json::from_value(serde_json::json!({ "name": "p", "addresses": [range] })).unwrap()];
            let uplink = |subnet: &str| Uplink { interface: String::new(), subnet: subnet.parse().unwrap() };
            assert_eq!(
                ["10.0.1.0/24", "10.0.2.0/24"].map(|subnet| uplink(subnet).is_preferred(&nodes, &pools)),
                expected
            );
        }
    }
}
