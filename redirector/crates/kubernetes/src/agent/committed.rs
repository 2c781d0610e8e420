//! The bundles as the agent reports them. A *bundle* is the TOML with the VIPs, services and pool of one Service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::pool::Advertise;
use crate::range::AddressRange;

/// What the cluster has committed.
#[derive(Default, Deserialize)]
pub(crate) struct Committed {
    pub(crate) revision: u64,
    pub(crate) bundles: BTreeMap<String, CommittedBundle>,
    /// The addresses that a member or the operator's configuration uses.
    pub(crate) reserved: Vec<AddressRange>,
    /// The subnets of the interfaces that have the XDP program.
    pub(crate) subnets: Vec<IpNet>,
    /// The nodes that get traffic, but may lack the newest VIPs.
    pub(crate) late_nodes: Vec<String>,
    /// The backends that the passive check has ejected, as `POOL/BACKEND`.
    pub(crate) ejected: Vec<String>,
}

#[derive(Deserialize)]
#[serde(from = "BundleView")]
pub(crate) struct CommittedBundle {
    pub(crate) text: String,
    /// The backends that have not passed their first probe yet.
    pub(crate) joining: Vec<String>,
    /// Those that fail it on most nodes.
    pub(crate) down: Vec<String>,
    tables: Tables,
}

#[derive(Deserialize)]
struct BundleView {
    text: String,
    joining: Vec<String>,
    down: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Tables {
    vip: Vec<Vip>,
    service: Vec<ServiceTable>,
    pool: Vec<PoolTable>,
}

/// A `[[vip]]`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Vip {
    pub(crate) address: IpAddr,
    pub(crate) advertise: Advertise,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) interface: Option<String>,
}

#[derive(Deserialize)]
struct ServiceTable {
    name: String,
    vip: IpAddr,
    protocol: String,
    ports: Vec<i32>,
}

#[derive(Deserialize)]
struct PoolTable {
    name: String,
    backend: Vec<BackendTable>,
}

#[derive(Deserialize)]
struct BackendTable {
    name: String,
    state: String,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port {
    /// As Redirector writes it, such as `tcp`.
    pub(crate) protocol: String,
    pub(crate) number: i32,
}

impl From<BundleView> for CommittedBundle {
    fn from(BundleView { text, joining, down }: BundleView) -> Self {
        // A bundle that another program has written belongs to no Service, and is deleted.
        Self { tables: toml::from_str(&text).unwrap_or_default(), text, joining, down }
    }
}

impl Committed {
    /// Returns the VIPs of all bundles. A shared address occurs once for each of its Services.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.bundles.values().flat_map(CommittedBundle::addresses)
    }

    /// Returns `POOL/BACKEND`, if a pool has exactly one backend that gets new connections.
    pub(crate) fn only_backend_of(&self, pool: &str) -> Option<String> {
        let mut active = self.bundles.values().flat_map(|bundle| bundle.active_backends(pool));
        let first = active.next()?;
        active.next().is_none().then(|| format!("{pool}/{first}"))
    }
}

impl CommittedBundle {
    pub(crate) fn vips(&self) -> &[Vip] {
        &self.tables.vip
    }

    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        self.vips().iter().map(|vip| vip.address).collect()
    }

    pub(crate) fn pool_names(&self) -> impl Iterator<Item = &String> {
        self.tables.pool.iter().map(|pool| &pool.name)
    }

    /// Returns the names of a pool's backends that get new connections.
    pub(crate) fn active_backends(&self, pool: &str) -> impl Iterator<Item = &String> {
        let pools = self.tables.pool.iter().filter(move |table| table.name == pool);
        pools.flat_map(|table| &table.backend).filter(|backend| backend.state == "active").map(|backend| &backend.name)
    }

    pub(crate) fn has_service(&self, name: &str) -> bool {
        self.tables.service.iter().any(|service| service.name == name)
    }

    pub(crate) fn serves_at(&self, address: IpAddr) -> bool {
        self.tables.service.iter().any(|service| service.vip == address)
    }

    pub(crate) fn has_backend(&self, name: &str) -> bool {
        self.tables.pool.iter().flat_map(|pool| &pool.backend).any(|backend| backend.name == name)
    }

    /// Returns whether the agents have a backend, and have found it healthy once.
    pub(crate) fn has_admitted(&self, name: &str) -> bool {
        self.has_backend(name) && !self.joining.iter().any(|joining| joining == name)
    }

    pub(crate) fn ports(&self) -> BTreeSet<Port> {
        let mut all = BTreeSet::new();
        for ServiceTable { protocol, ports, .. } in &self.tables.service {
            all.extend(ports.iter().map(|&number| Port { protocol: protocol.clone(), number }));
        }
        all
    }
}
