//! Backend addresses that are not part of a configuration version. A node adds them when it computes its tables.
//!
//! - **DNS answers.** A pool's `dns` name adds backends. A backend's own DNS name gives its address.
//! - **First addresses.** If an edit changes a backend's address or port, the original ones are remembered here.
//!
//! Open connections must stay with the old address when it changes. So each address is a separate backend in the
//! tables, named like `db1@10.0.0.7`. Only a backend at its first configured address has the plain name `db1`.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::parse::values;
use super::{
    BackendConfig, BackendState, Config, Mode, NamedObjects, Objects, PoolConfig, Renames, ServiceConfig, validate,
};

/// Suffix of an entry that holds the first address and port of an edited backend, and not a DNS answer.
const FIRST: &str = "@first";

/// A host in a DNS answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DnsRecord {
    pub address: IpAddr,
    /// The port of its SRV record.
    pub port: Option<u16>,
    /// The weight of its SRV record, or 1.
    pub weight: u16,
}

/// The last good answer for each pool with a DNS name, and the first addresses of edited backends, by the pool's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedBackends(Arc<BTreeMap<String, Vec<BackendConfig>>>);

impl ResolvedBackends {
    /// Returns the backends of a pool.
    pub fn of(&self, pool: &str) -> &[BackendConfig] {
        self.0.get(pool).map_or(&[], Vec::as_slice)
    }

    /// Returns the edited backends of a pool as they were at first, by name.
    fn first_addresses(&self, pool: &str) -> BTreeMap<&str, &BackendConfig> {
        self.of(pool).iter().filter_map(|first| Some((first.name.strip_suffix(FIRST)?, first))).collect()
    }

    /// Returns a copy with new DNS answers. Drops the entries of DNS names and backends that are no longer in `pools`.
    pub fn updated(&self, answers: &BTreeMap<String, Vec<BackendConfig>>, pools: &[Arc<PoolConfig>]) -> Self {
        let mut updated = BTreeMap::new();
        for pool in pools {
            let Some(newest) = answers.get(&pool.name).or(self.0.get(&pool.name)) else { continue };
            let needed = newest.iter().filter(|backend| DnsName::all_of(pool).any(|name| name.has_given(backend)));
            let first = self.first_addresses(&pool.name);
            let edited = pool.backends.iter().filter_map(|backend| first.get(&*backend.name).copied());
            let backends: Vec<BackendConfig> = needed.chain(edited).cloned().collect();
            if pool.uses_dns() || !backends.is_empty() {
                updated.insert(pool.name.clone(), backends);
            }
        }
        Self(Arc::new(updated))
    }

    /// Returns these backends under the new names of their pools.
    #[must_use]
    pub fn renamed(&self, renames: &Renames) -> Self {
        let pools = self.0.iter().map(|(name, all)| (renames.pools.get(name).unwrap_or(name).clone(), all.clone()));
        Self(Arc::new(pools.collect()))
    }

    /// Remembers the first address and port of each backend whose address or port differs in `next`.
    #[must_use]
    pub fn with_first_addresses(mut self, before: &Objects, next: &Objects) -> Self {
        // A node with a new address is still the host that has the connections.
        let renumbered = before.members().iter().filter(|member| next.address_of(member.id) != Some(member.address));
        let renumbered: Vec<IpAddr> = renumbered.map(|member| member.address).collect();
        for (old, new) in before.named().changed_pools(next.named()) {
            if new.one_active || !old.mode.keeps_connections_in(new.mode) {
                continue;
            }
            let backends: HashMap<_, _> = new.backends.iter().map(|backend| (&backend.name, backend)).collect();
            let known = self.first_addresses(&new.name);
            let edited: Vec<BackendConfig> = (old.backends.iter())
                .filter(|old| backends.get(&old.name).is_some_and(|new| has_moved(old, new)))
                .filter(|old| !known.contains_key(&*old.name) && !renumbered.contains(&old.address))
                .map(|old| BackendConfig { name: format!("{}{FIRST}", old.name), ..old.clone() })
                .collect();
            if !edited.is_empty() {
                Arc::make_mut(&mut self.0).entry(new.name.clone()).or_default().extend(edited);
            }
        }
        self
    }

    /// Lets each backend that gets a DNS name keep its address until the first answer. It would leave its pool otherwise.
    #[must_use]
    pub fn with_former_addresses(mut self, before: NamedObjects<'_>, next: NamedObjects<'_>) -> Self {
        for (old_pool, pool) in before.changed_pools(next) {
            for backend in pool.backends.iter().filter(|backend| backend.dns.is_some()) {
                if let Some(old) = old_pool.backends.iter().find(|old| old.name == backend.name && old.dns.is_none()) {
                    Arc::make_mut(&mut self.0)
                        .entry(pool.name.clone())
                        .or_default()
                        .push(backend.with_address(old.address));
                }
            }
        }
        self
    }

    /// Returns all backends of a pool that have an address.
    pub fn backends_of<'a>(&'a self, pool: &'a PoolConfig) -> impl Iterator<Item = Cow<'a, BackendConfig>> {
        let resolved = self.of(&pool.name);
        let first_addresses = self.first_addresses(&pool.name);
        let configured = pool.backends.iter().filter_map(move |backend| {
            let moved_from = first_addresses.get(&*backend.name).filter(|first| has_moved(first, backend));
            let address = match backend.dns {
                None if moved_from.is_none() => return Some(Cow::Borrowed(backend)),
                None => backend.address,
                Some(_) => resolved.iter().find(|answer| answer.dns.is_some() && answer.name == backend.name)?.address,
            };
            let port = moved_from.filter(|first| first.port != backend.port).map(|_| backend.port.unwrap_or(0));
            // With `one_active` the name stays: the backend remains active, and no connection stays at the old address.
            let name = if pool.one_active { backend.name.clone() } else { name_at(&backend.name, address, port) };
            Some(Cow::Owned(BackendConfig { name, ..backend.with_address(address) }))
        });
        let added = resolved.iter().filter(|backend| backend.dns.is_none() && !backend.name.ends_with(FIRST));
        configured.chain(added.filter(|backend| pool.dns.is_some() && !is_configured(pool, backend)).map(Cow::Borrowed))
    }

    /// Returns a configuration whose pools have [these backends](Self::backends_of).
    pub fn add_to<'a>(&self, config: &'a Config) -> Cow<'a, Config> {
        let mut complete = Cow::Borrowed(config);
        for (index, pool) in config.pools.iter().enumerate() {
            if pool.uses_dns() || self.0.contains_key(&pool.name) {
                let backends = self.backends_of(pool).map(Cow::into_owned).collect();
                Arc::make_mut(&mut complete.to_mut().pools[index]).backends = backends;
            }
        }
        complete
    }
}

/// Returns whether an edit has given a backend another address or port. A DNS name may stand for the same address.
fn has_moved(old: &BackendConfig, new: &BackendConfig) -> bool {
    let has_fixed_addresses = old.dns.is_none() && new.dns.is_none();
    old.port != new.port || (has_fixed_addresses && old.address != new.address)
}

/// Returns the name in the tables of a configured backend whose address is from DNS, or was edited.
fn name_at(name: &str, address: IpAddr, edited_port: Option<u16>) -> String {
    /// What the maps have room for beside the pool's name.
    const LENGTH_MAX: usize = 69;
    let address = edited_port.map_or(address.to_string(), |port| format!("{address}_{port}"));
    let excess = (name.len() + 1 + address.len()).saturating_sub(LENGTH_MAX);
    format!("{name}@{}", address.get(excess..).unwrap_or_default())
}

/// Returns a backend's name as the configuration has it: `db1` for `db1@10.0.0.7`.
pub fn configured_name(name: &str) -> &str {
    name.split_once('@').map_or(name, |(configured, _)| configured)
}

/// A DNS name in the configuration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DnsName {
    /// The name of its pool.
    pub pool: String,
    /// The backend whose address it is. `None`: it gives the pool further backends.
    pub backend: Option<String>,
    /// The name to look up.
    pub name: String,
}

impl DnsName {
    /// Returns the names of a pool and of its backends.
    pub fn all_of(pool: &PoolConfig) -> impl Iterator<Item = Self> {
        let new = |backend: Option<&String>, name: &String| Self {
            pool: pool.name.clone(),
            backend: backend.cloned(),
            name: name.clone(),
        };
        let of_backends =
            pool.backends.iter().filter_map(move |backend| Some(new(Some(&backend.name), backend.dns.as_ref()?)));
        pool.dns.iter().map(move |name| new(None, name)).chain(of_backends)
    }

    /// Returns whether a resolved backend of its pool comes from this name.
    pub fn has_given(&self, backend: &BackendConfig) -> bool {
        self.backend.as_ref() == backend.dns.as_ref().map(|_| &backend.name) && !backend.name.ends_with(FIRST)
    }
}

/// Returns whether a configured backend overrides one from DNS. This lets an operator drain it or set its weight.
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
        let name = port.map_or(host.clone(), |port| format!("{host}_{port}"));
        // RFC 2782 gives a target of weight 0 a very small share.
        BackendConfig { port, weight: self.weight.max(1).into(), ..BackendConfig::new(name, self.address) }
    }
}

/// Returns the backends of a pool for a DNS answer, sorted by name. Leaves out those that `check` would reject, and
/// returns why. The name of a `configured` backend gives that backend once for each address.
pub fn backends_of_records(
    config: &Config,
    pool: &PoolConfig,
    configured: Option<&BackendConfig>,
    records: &[DnsRecord],
) -> (Vec<BackendConfig>, Vec<String>) {
    // Each record is validated as the only backend of the only pool. With the other pools, that would be slow.
    let alone = |service: &ServiceConfig| ServiceConfig { pool: pool.name.clone(), canary: None, ..service.clone() };
    let services = config.services_using(|used| used.name == pool.name).map(alone).collect();
    let mut site = Config { services, ..config.clone() };
    let mut backends = BTreeMap::new();
    let mut rejections = Vec::new();
    for record in records {
        let backend = configured.map_or_else(|| record.backend(pool.mode), |own| own.with_address(record.address));
        let active = BackendConfig { state: BackendState::Active, ..backend.clone() };
        site.pools = vec![Arc::new(PoolConfig { backup: None, backends: vec![active], ..pool.clone() })];
        match rejection(&site, backend.address) {
            None => drop(backends.entry((backend.name.clone(), backend.address)).or_insert(backend)),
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
    let errors = validate::check_without_text(site).err()?;
    errors.list().first().map(|error| error.message.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;

    const SITE: &str = "[[interface]]\nname = \"eth0\"\n[[vip]]\naddress = \"192.0.2.0/28\"\n\
                        [[pool]]\nname = \"web\"\ndns = \"web.example.org.\"\n";

    fn backends(config: &Config, addresses: &[&str]) -> (Vec<BackendConfig>, Vec<String>) {
        let record = |address: &&str| DnsRecord { address: address.parse().unwrap(), port: None, weight: 0 };
        backends_of_records(config, &config.pools[0], None, &addresses.iter().map(record).collect::<Vec<_>>())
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
            assert_eq!(names(&backends_of_records(&config, &config.pools[0], None, &records).0), expected);
        }
    }

    #[test]
    fn wrong_dns_name_is_the_only_error_of_its_pool() {
        for name in ["", "10.0.0.1", "web..org", "web.example.org:80"] {
            let errors = parse("test", &SITE.replace("web.example.org.", name)).unwrap_err();
            assert!(matches!(errors.list(), [one] if one.field == "pool[0].dns"), "{errors}");
        }
    }

    #[test]
    fn backend_with_a_dns_name_keeps_its_settings_and_its_last_address() {
        let site = |address: &str| {
            let pool = format!("mode = 'nat'\nbackend = [{{ name = 'db', address = '{address}:5433' }}]");
            parse("test", &SITE.replace("dns = \"web.example.org.\"", &pool)).unwrap()
        };
        let named = site("db.example.org");
        let resolves_to = |resolved: &ResolvedBackends, address| {
            let expected = BackendConfig {
                name: format!("db@{address}"),
                dns: Some("db.example.org".into()),
                ..site(address).pools[0].backends[0].clone()
            };
            resolved.add_to(&named).pools[0].backends == [expected]
        };
        assert_eq!(ResolvedBackends::default().add_to(&named).pools[0].backends, []);
        let former = ResolvedBackends::default().with_former_addresses(site("10.0.0.7").named(), named.named());
        assert!(resolves_to(&former, "10.0.0.7"));

        let answer = vec![named.pools[0].backends[0].with_address([10, 0, 0, 8].into())];
        let moved = former.updated(&BTreeMap::from([("web".to_owned(), answer)]), &named.pools);
        assert!(resolves_to(&moved, "10.0.0.8"));
        assert_eq!(moved.updated(&BTreeMap::new(), &site("10.0.0.9").pools), ResolvedBackends::default());
    }
}
