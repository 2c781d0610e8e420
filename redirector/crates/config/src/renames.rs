//! Recognises the services and pools that a change only renames. They keep their state, and so their connections.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use crate::{Config, PoolConfig, ServiceConfig};

/// The services and pools of one configuration.
#[derive(Clone, Copy, Debug)]
pub struct NamedObjects<'a> {
    /// The services, in the order of the text.
    pub services: &'a [ServiceConfig],
    /// The pools, in the order of the text.
    pub pools: &'a [Arc<PoolConfig>],
}

/// Maps old names to new names. A name that both configurations have is never part of a rename.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renames {
    /// Services with the same VIP, protocol and ports.
    pub services: BTreeMap<String, String>,
    /// Pools with the same mode, a common backend, and a common service.
    pub pools: BTreeMap<String, String>,
}

impl Renames {
    /// Compares two configurations. The result depends on nothing else, so the committed state and all nodes agree.
    pub fn between(old: NamedObjects<'_>, new: NamedObjects<'_>) -> Self {
        let services = pair(
            old.services,
            new.services,
            |service| &service.name,
            |old, new| old.vip == new.vip && old.protocol == new.protocol && old.ports == new.ports,
        );

        // Many pools may have the same backends, so the services that use them are compared too.
        let old_users = old.users(&services);
        let new_users = new.users(&BTreeMap::new());
        let pools = pair(
            old.pools,
            new.pools,
            |pool| &pool.name,
            |old, new| {
                let has_same_use = match (old_users.get(&*old.name), new_users.get(&*new.name)) {
                    (Some(old), Some(new)) => !old.is_disjoint(new),
                    // A pool without a service may still have connections from an earlier version.
                    (None, None) => true,
                    _ => false,
                };
                has_same_use && is_same_pool(old, new)
            },
        );
        Self { services, pools }
    }

    /// Returns whether nothing is renamed.
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.pools.is_empty()
    }
}

impl Config {
    /// Returns its services and pools.
    pub fn named(&self) -> NamedObjects<'_> {
        NamedObjects { services: &self.services, pools: &self.pools }
    }
}

impl<'a> NamedObjects<'a> {
    /// Returns the old and the new version of each pool that differs in `next`. It follows renames.
    pub fn changed_pools(self, next: Self) -> impl Iterator<Item = (&'a PoolConfig, &'a PoolConfig)> {
        let pools: HashMap<_, _> = next.pools.iter().map(|pool| (&*pool.name, pool)).collect();
        // The search reads all services, and most changes rename nothing.
        let renames = LazyCell::new(move || Renames::between(self, next));
        let pairs = self.pools.iter().filter_map(move |old| {
            let new = pools.get(&*old.name).or_else(|| pools.get(renames.pools.get(&old.name)?.as_str()))?;
            Some((old, *new))
        });
        pairs.filter(|(old, new)| old != new).map(|(old, new)| (&**old, &**new))
    }

    /// Returns the services that use each pool: as their own, as its backup, or as canary.
    fn users(&self, new_names: &BTreeMap<String, String>) -> HashMap<&'a str, HashSet<String>> {
        let backups: HashMap<&String, &String> =
            self.pools.iter().filter_map(|pool| Some((&pool.name, pool.backup.as_ref()?))).collect();
        let mut users: HashMap<&str, HashSet<String>> = HashMap::new();
        for service in self.services {
            let canary = service.canary.as_ref().map(|canary| &canary.pool);
            for pool in [Some(&service.pool), backups.get(&service.pool).copied(), canary].into_iter().flatten() {
                users.entry(pool).or_default().insert(new_names.get(&service.name).unwrap_or(&service.name).clone());
            }
        }
        users
    }
}

fn is_same_pool(old: &PoolConfig, new: &PoolConfig) -> bool {
    // Supervisors and their files know a standby group by its name.
    if old.mode != new.mode || old.group.is_some() || new.group.is_some() {
        return false;
    }
    let has_same_dns_name = old.dns.is_some() && old.dns == new.dns;
    let has_common_backend =
        old.backends.iter().any(|old| new.backends.iter().any(|new| old.address == new.address && old.dns == new.dns));
    has_same_dns_name || has_common_backend
}

/// Pairs the name of each removed object with that of the first added object for which `is_same` holds.
fn pair<T>(
    old: &[T],
    new: &[T],
    name: impl Fn(&T) -> &String,
    is_same: impl Fn(&T, &T) -> bool,
) -> BTreeMap<String, String> {
    let old_names: HashSet<&String> = old.iter().map(&name).collect();
    let new_names: HashSet<&String> = new.iter().map(&name).collect();
    let mut added: Vec<&T> = new.iter().filter(|object| !old_names.contains(name(object))).collect();

    let mut pairs = BTreeMap::new();
    for gone in old.iter().filter(|object| !new_names.contains(name(object))) {
        if let Some(position) = added.iter().position(|object| is_same(gone, object)) {
            pairs.insert(name(gone).clone(), name(added.remove(position)).clone());
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a service with its pool: the service's name, its port, the pool's name, and the backend's host.
    fn config(words: &str) -> Config {
        let mut text = "[[interface]]\nname = 'eth0'\n[[vip]]\naddress = '192.0.2.100'\n".to_owned();
        for word in words.split(' ') {
            let [service, port, pool, host] = [0, 1, 2, 3].map(|at| &word[at..=at]);
            text += &format!(
                "[[service]]\nname = '{service}'\nvip = '192.0.2.100'\nprotocol = 'tcp'\nports = {port}\npool = '{pool}'\n\
                 [[pool]]\nname = '{pool}'\n[[pool.backend]]\nname = 'b'\naddress = '192.0.2.{host}'\n"
            );
        }
        crate::parse("node.toml", &text).unwrap()
    }

    #[test]
    fn only_the_same_objects_are_renamed() {
        for (old, new, expected) in [
            ("s1p1", "s1q1", "pq"),
            ("s1p1", "t1q1", "st pq"),
            ("s1p1", "s1q2", ""),
            ("s1p1", "t2q1", ""),
            ("s1p1", "s1q1 t2p1", ""),
            ("s1p1 t2q1", "t2a1 s1b1", "pb qa"),
        ] {
            let Renames { services, pools } = Renames::between(config(old).named(), config(new).named());
            let found: Vec<String> = services.iter().chain(&pools).map(|(old, new)| format!("{old}{new}")).collect();
            assert_eq!(found.join(" "), expected, "{old} to {new}");
        }
    }
}
