//! Backends that the DNS name of a pool has given. They are no part of a configuration version: a node adds them to the
//! configuration when it computes its tables.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::parse::values;
use super::{BackendConfig, BackendState, Config, Mode, PathConfig, PoolConfig, ServiceConfig, checked, validate};

/// A host in a DNS answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DnsRecord {
    /// Its address.
    pub address: IpAddr,
    /// The port of its SRV record.
    pub port: Option<u16>,
    /// The weight of its SRV record, or 1.
    pub weight: u16,
}

/// The last good answer for each pool with a DNS name, by the pool's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedBackends(Arc<BTreeMap<String, Vec<BackendConfig>>>);

impl ResolvedBackends {
    /// Returns the backends of a pool.
    pub fn of(&self, pool: &str) -> &[BackendConfig] {
        self.0.get(pool).map_or(&[], Vec::as_slice)
    }

    /// Returns these backends with new answers. Only those of `pools` that have a DNS name keep theirs.
    pub fn updated(&self, answers: &BTreeMap<String, Vec<BackendConfig>>, pools: &[Arc<PoolConfig>]) -> Self {
        let newest = |pool: &Arc<PoolConfig>| {
            let backends = answers.get(&pool.name).or(self.0.get(&pool.name))?;
            Some((pool.name.clone(), backends.clone()))
        };
        Self(Arc::new(pools.iter().filter(|pool| pool.dns.is_some()).filter_map(newest).collect()))
    }

    /// Returns the backends that a pool has beside its configured ones.
    pub fn added_to<'a>(&'a self, pool: &'a PoolConfig) -> impl Iterator<Item = &'a BackendConfig> {
        let resolved = if pool.dns.is_some() { self.of(&pool.name) } else { &[] };
        resolved.iter().filter(|backend| !is_configured(pool, backend))
    }

    /// Returns a configuration whose pools have these backends too.
    pub fn add_to<'a>(&self, config: &'a Config) -> Cow<'a, Config> {
        let mut complete = Cow::Borrowed(config);
        for (index, pool) in config.pools.iter().enumerate().filter(|(_, pool)| pool.dns.is_some()) {
            Arc::make_mut(&mut complete.to_mut().pools[index]).backends.extend(self.added_to(pool).cloned());
        }
        complete
    }
}

/// Returns whether a configured backend replaces one from DNS. So an operator can drain that, or give it a weight.
fn is_configured(pool: &PoolConfig, resolved: &BackendConfig) -> bool {
    let is_same = |backend: &BackendConfig| (backend.address, backend.port) == (resolved.address, resolved.port);
    pool.backends.iter().any(|backend| backend.name == resolved.name || is_same(backend))
}

impl DnsRecord {
    /// Returns its backend. The name depends on nothing else in the answer, so the backend keeps its Maglev entries.
    fn backend(&self, mode: Mode) -> BackendConfig {
        // Only NAT can change the port.
        let port = self.port.filter(|_| mode.is_translated());
        let host = self.address.to_string().replace(':', "-");
        BackendConfig {
            name: port.map_or(host.clone(), |port| format!("{host}_{port}")),
            address: self.address,
            port,
            // RFC 2782 gives a target of weight 0 a very small share.
            weight: self.weight.max(1).into(),
            state: BackendState::Active,
            paths: vec![PathConfig::direct(self.address)],
        }
    }
}

/// Returns the backends of a pool for a DNS answer, sorted by name. Leaves out those that `check` would reject, and returns
/// why.
pub fn backends_of_records(
    config: &Config,
    pool: &PoolConfig,
    records: &[DnsRecord],
) -> (Vec<BackendConfig>, Vec<String>) {
    // The other pools would only make each check slow.
    let alone = |service: &ServiceConfig| ServiceConfig { pool: pool.name.clone(), canary: None, ..service.clone() };
    let services = config.services_using(|used| used.name == pool.name).map(alone).collect();
    let mut site = Config { services, ..config.clone() };
    let mut backends = BTreeMap::new();
    let mut rejections = Vec::new();
    for backend in records.iter().map(|record| record.backend(pool.mode)) {
        site.pools = vec![Arc::new(PoolConfig { backup: None, backends: vec![backend.clone()], ..pool.clone() })];
        match rejection(&site, backend.address) {
            None => drop(backends.entry(backend.name.clone()).or_insert(backend)),
            Some(rejection) => rejections.push(rejection),
        }
    }
    (backends.into_values().collect(), rejections)
}

/// Returns why the only backend of a site cannot have its address.
fn rejection(site: &Config, address: IpAddr) -> Option<String> {
    if let Err(invalid) = values::usable(address) {
        return Some(invalid.message);
    }
    if matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local()) {
        return Some(format!("{address} is a link-local address"));
    }
    if site.vips.iter().any(|vip| vip.address.contains(address)) {
        return Some(format!("{address} is a VIP"));
    }
    let mistakes = checked("", "", |_, notes, _| validate::check(site, notes)).err()?;
    mistakes.list().first().map(|mistake| mistake.message.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;

    const SITE: &str = "[[interface]]\nname = \"eth0\"\n[[vip]]\naddress = \"192.0.2.0/28\"\n\
                        [[pool]]\nname = \"web\"\ndns = \"web.example.org.\"\n";

    fn backends(config: &Config, addresses: &[&str]) -> (Vec<BackendConfig>, Vec<String>) {
        let record = |address: &&str| DnsRecord { address: address.parse().unwrap(), port: None, weight: 0 };
        backends_of_records(config, &config.pools[0], &addresses.iter().map(record).collect::<Vec<_>>())
    }

    fn names(backends: &[BackendConfig]) -> Vec<&str> {
        backends.iter().map(|backend| backend.name.as_str()).collect()
    }

    #[test]
    fn addresses_that_no_backend_can_have_are_left_out() {
        let wrong = ["192.0.2.3", "127.0.0.1", "0.0.0.0", "224.0.0.1", "fe80::1", "::ffff:10.0.0.9"];
        let answer = [&["2001:db8::7", "10.0.0.7", "10.0.0.7"], &wrong[..]].concat();
        let (backends, rejections) = backends(&parse("test", SITE).unwrap(), &answer);
        assert_eq!((names(&backends), backends[0].weight), (vec!["10.0.0.7", "2001-db8--7"], 1));
        assert_eq!(rejections.len(), wrong.len(), "{rejections:?}");
    }

    #[test]
    fn configured_backend_replaces_the_one_from_dns() {
        let config = parse("test", &format!("{SITE}backend = [{{ name = \"b\", address = \"10.0.0.7\" }}]")).unwrap();
        let answers = BTreeMap::from([("web".to_owned(), backends(&config, &["10.0.0.7", "10.0.0.8"]).0)]);
        let resolved = ResolvedBackends::default().updated(&answers, &config.pools);
        assert_eq!(names(&resolved.add_to(&config).pools[0].backends), ["b", "10.0.0.8"]);
        assert_eq!(resolved.updated(&BTreeMap::new(), &config.pools), resolved);
        let without_dns = Arc::new(PoolConfig { dns: None, ..PoolConfig::clone(&config.pools[0]) });
        assert_eq!(resolved.updated(&BTreeMap::new(), &[without_dns]), ResolvedBackends::default());
    }

    #[test]
    fn port_of_a_record_counts_only_with_nat() {
        let records = [8080, 8081].map(|port| DnsRecord { address: [10, 0, 0, 7].into(), port: Some(port), weight: 1 });
        let with_ports = ["10.0.0.7_8080", "10.0.0.7_8081"];
        for (mode, expected) in [("l2", &["10.0.0.7"][..]), ("nat", &with_ports), ("snat", &with_ports)] {
            let config = parse("test", &format!("{SITE}mode = \"{mode}\"")).unwrap();
            assert_eq!(names(&backends_of_records(&config, &config.pools[0], &records).0), expected);
        }
    }

    #[test]
    fn wrong_dns_name_is_the_only_error_of_its_pool() {
        for name in ["", "10.0.0.1", "web..org", "web.example.org:80"] {
            let mistakes = parse("test", &SITE.replace("web.example.org.", name)).unwrap_err();
            assert!(matches!(mistakes.list(), [one] if one.field == "pool[0].dns"), "{mistakes}");
        }
    }
}
