//! VIPs, services and pools that a controller manages, such as the one for Kubernetes. They are not part of a
//! configuration version, so `apply` and `rollback` leave them alone. Each node adds them to its configuration.
//!
//! Managed and configured objects never refer to each other. If both claim an address or a name, the configuration wins.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::parse::sections;
use crate::{
    Advertise, Config, Diagnostics, Mode, NamedObjects, PoolConfig, Prefix, ServiceConfig, VipConfig, read_tables,
    validate,
};

/// Objects that a controller puts and deletes together, such as those of one Kubernetes Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bundle {
    /// The source of the objects, as TOML. The controller compares it with what it wants.
    pub text: String,
    /// The bundle's VIPs. Several bundles may use one VIP on different ports; the settings of the first bundle apply.
    pub vips: Vec<VipConfig>,
    /// The services at these VIPs.
    pub services: Vec<ServiceConfig>,
    /// Its pools. Services of other bundles may use them too.
    pub pools: Vec<Arc<PoolConfig>>,
}

/// New bundles by name. `None` deletes one.
pub type BundleChanges = BTreeMap<String, Option<Arc<Bundle>>>;

/// All managed objects of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManagedObjects {
    /// Grows with each change.
    pub revision: u64,
    /// The bundles, by name.
    pub bundles: Arc<BTreeMap<String, Arc<Bundle>>>,
}

/// Why managed objects cannot run beside a configuration. It is one line, so that a controller can pass it on.
#[derive(Debug, thiserror::Error)]
pub enum ManagedError {
    #[error("{0}")]
    Invalid(String),
    #[error("a controller cannot manage {0}: write that in the configuration")]
    Unsupported(&'static str),
    #[error("service {0} needs its [[vip]] in the same bundle, and its [[pool]] in any bundle")]
    Incomplete(String),
    #[error(
        "{object} would belong to the configuration and to {bundle}, which a controller manages: change one of them"
    )]
    Conflict { bundle: String, object: String },
}

impl From<Diagnostics> for ManagedError {
    fn from(diagnostics: Diagnostics) -> Self {
        let first = diagnostics.list().first().map(|diagnostic| format!("{}: {}", diagnostic.message, diagnostic.fix));
        Self::Invalid(first.unwrap_or_default())
    }
}

impl Bundle {
    /// Reads a text with `[[vip]]`, `[[service]]` and `[[pool]]`.
    pub fn parse(text: &str) -> Result<Self, ManagedError> {
        let bundle = read_tables("", text, |root| sections::bundle(root, text))?;
        if bundle.vips.iter().any(|vip| vip.advertise == Advertise::Floating || !vip.nodes.is_empty()) {
            return Err(ManagedError::Unsupported("a VIP that floats or has `nodes`"));
        }
        if bundle.services.iter().any(|service| service.canary.is_some()) {
            return Err(ManagedError::Unsupported("a canary"));
        }
        if bundle.pools.iter().any(|pool| pool.uses_dns() || pool.one_active || pool.backup.is_some()) {
            return Err(ManagedError::Unsupported("a pool with `dns`, `backup`, `one_active` or a group"));
        }
        if bundle.pools.iter().any(|pool| pool.mode != Mode::L2 && !pool.mode.is_tunnel()) {
            return Err(ManagedError::Unsupported("a pool with NAT"));
        }
        // A controller chooses the backends, so it could have the nodes send it their passwords.
        if bundle.pools.iter().flat_map(|pool| pool.probes()).any(|probe| probe.login.password_file.is_some()) {
            return Err(ManagedError::Unsupported("a probe with `password_file`"));
        }
        Ok(bundle)
    }

    /// Returns a service that lacks its VIP, or whose pool is not among `pools`.
    fn incomplete_service(&self, pools: &HashSet<String>) -> Option<&ServiceConfig> {
        self.services
            .iter()
            .find(|service| self.vips.iter().all(|vip| vip.address != service.vip) || !pools.contains(&service.pool))
    }
}

/// The addresses and names of a configuration.
struct Configured<'a> {
    vips: &'a [VipConfig],
    services: HashSet<&'a String>,
    pools: HashSet<&'a String>,
}

impl<'a> Configured<'a> {
    fn new(vips: &'a [VipConfig], named: NamedObjects<'a>) -> Self {
        let services = named.services.iter().map(|service| &service.name).collect();
        let pools = named.pools.iter().map(|pool| &pool.name).collect();
        Self { vips, services, pools }
    }

    /// Describes an object of a bundle that the configuration has too.
    fn conflict_with(&self, bundle: &Bundle) -> Option<String> {
        if let Some(vip) = bundle.vips.iter().find(|vip| self.vips.iter().any(|own| own.address.overlaps(vip.address)))
        {
            return Some(format!("VIP {}", vip.address));
        }
        if let Some(service) = bundle.services.iter().find(|service| self.services.contains(&service.name)) {
            return Some(format!("service {}", service.name));
        }
        let pool = bundle.pools.iter().find(|pool| self.pools.contains(&pool.name))?;
        Some(format!("pool {}", pool.name))
    }
}

impl ManagedObjects {
    /// Returns whether no controller has ever changed them.
    pub fn is_unused(&self) -> bool {
        self.revision == 0
    }

    /// Returns the pools of all bundles.
    pub fn pools(&self) -> impl Iterator<Item = &Arc<PoolConfig>> {
        self.bundles.values().flat_map(|bundle| &bundle.pools)
    }

    fn pool_names(&self) -> HashSet<String> {
        self.pools().map(|pool| pool.name.clone()).collect()
    }

    /// Returns the next revision.
    pub fn changed(&self, changes: &BundleChanges) -> Self {
        let mut bundles = BTreeMap::clone(&self.bundles);
        for (name, bundle) in changes {
            match bundle {
                Some(bundle) => bundles.insert(name.clone(), bundle.clone()),
                None => bundles.remove(name),
            };
        }
        Self { revision: self.revision + 1, bundles: Arc::new(bundles) }
    }

    /// Returns the bundles that do not conflict with a configuration. [`Self::check`] rejects most conflicts earlier,
    /// but two concurrent changes or the revert of an unconfirmed version can still cause one.
    pub fn without_conflicts(&self, vips: &[VipConfig], named: NamedObjects<'_>) -> Self {
        if self.bundles.is_empty() {
            return self.clone();
        }
        let configured = Configured::new(vips, named);
        let mut kept = self.clone();
        // Repeat, since a removed bundle may contain a pool that another bundle needs.
        loop {
            let pools = kept.pool_names();
            let mut deletions = BundleChanges::new();
            for (name, bundle) in kept.bundles.iter() {
                if configured.conflict_with(bundle).is_some() || bundle.incomplete_service(&pools).is_some() {
                    deletions.insert(name.clone(), None);
                }
            }
            if deletions.is_empty() {
                return kept;
            }
            kept = kept.changed(&deletions);
        }
    }

    /// Returns a configuration that has these objects too.
    pub fn add_to(&self, mut config: Config) -> Config {
        if self.bundles.is_empty() {
            return config;
        }
        let mut addresses = HashSet::new();
        for bundle in self.without_conflicts(&config.vips, config.named()).bundles.values() {
            let new_vips = bundle.vips.iter().filter(|vip| addresses.insert(vip.address));
            config.vips.extend(new_vips.map(|vip| VipConfig { is_managed: true, ..vip.clone() }));
            config.services.extend_from_slice(&bundle.services);
            config.pools.extend_from_slice(&bundle.pools);
        }
        config.with_local_names()
    }

    /// As [`Self::add_to`] for a valid configuration, and checks the result.
    pub fn check(&self, config: &Config) -> Result<Config, ManagedError> {
        if self.bundles.is_empty() {
            return Ok(config.clone());
        }
        let configured = Configured::new(&config.vips, config.named());
        let pools = self.pool_names();
        for (name, bundle) in self.bundles.iter() {
            if let Some(object) = configured.conflict_with(bundle) {
                return Err(ManagedError::Conflict { bundle: name.clone(), object });
            }
            if let Some(service) = bundle.incomplete_service(&pools) {
                return Err(ManagedError::Incomplete(service.name.clone()));
            }
        }
        let complete = self.add_to(config.clone());
        validate::check_without_text(&complete)?;
        Ok(complete)
    }
}

impl Config {
    /// Returns the addresses that a new VIP cannot have: those of existing VIPs, nodes, next hops and backends.
    pub fn used_addresses(&self) -> impl Iterator<Item = Prefix> {
        self.vips.iter().map(|vip| vip.address).chain(validate::addresses::reserved(self).map(Prefix::from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POOL: &str = "[[pool]]\nname = 'shared'\nbackend = [{ name = 'b', address = '10.0.0.1' }]\n";

    fn service(name: &str, vip: &str) -> String {
        format!(
            "[[vip]]\naddress = '{vip}'\n\
             [[service]]\nname = '{name}'\nvip = '{vip}'\nprotocol = 'tcp'\nports = 80\npool = 'shared'\n"
        )
    }

    fn managed(texts: &[&str]) -> ManagedObjects {
        let put = |(number, text): (usize, &&str)| (number.to_string(), Some(Arc::new(Bundle::parse(text).unwrap())));
        ManagedObjects::default().changed(&texts.iter().enumerate().map(put).collect())
    }

    fn config(text: &str) -> Config {
        crate::parse("test", &format!("[[interface]]\nname = 'eth0'\n{text}")).unwrap()
    }

    #[test]
    fn configuration_wins_a_conflict() {
        let managed = managed(&[POOL, &service("a", "192.0.2.1"), &service("b", "192.0.2.9")]);
        for (text, services) in [("", 2), ("[[vip]]\naddress = '192.0.2.0/29'", 1), (POOL, 0)] {
            assert_eq!(managed.add_to(config(text)).services.len(), services, "{text}");
            assert_eq!(managed.check(&config(text)).is_ok(), text.is_empty(), "{text}");
        }
    }

    #[test]
    fn bundles_are_checked_as_a_whole() {
        let first = service("a", "192.0.2.1");
        for other in [service("b", "192.0.2.1"), service("a", "192.0.2.2"), service("b", "10.0.0.1")] {
            assert!(matches!(managed(&[POOL, &first, &other]).check(&config("")), Err(ManagedError::Invalid(_))));
        }
        assert!(matches!(managed(&[&first]).check(&config(POOL)), Err(ManagedError::Incomplete(_))));
    }

    #[test]
    fn bundle_has_no_other_tables() {
        for text in ["[limits]", "[[member]]\nname = 'n2'", "[[pool]]\nname = 'p'\ndns = 'example.org'"] {
            assert!(Bundle::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn bundles_share_a_vip_on_different_ports() {
        let second = service("b", "192.0.2.1").replace("80", "443");
        let complete = managed(&[POOL, &service("a", "192.0.2.1"), &second]).check(&config("")).unwrap();
        assert_eq!((complete.vips.len(), complete.services.len()), (1, 2));
    }
}
