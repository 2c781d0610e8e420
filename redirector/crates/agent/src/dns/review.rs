//! Resolves the DNS names of a new configuration in advance, to warn the operator of names without a usable address.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use redirector_config::{Config, DnsName, PoolConfig, backends_of_records};
use tokio::time::{Instant, timeout_at};

use super::{LOOKUPS_MAX, lookup};
use crate::config::active::ActiveConfig;

/// How long a change waits for all its names.
const TIMEOUT: Duration = Duration::from_secs(6);

/// The names of a configuration that are new, or have no backend yet.
pub(crate) struct UnprovenNames {
    next: Config,
    /// Each name with the index of its pool.
    names: Vec<(usize, DnsName)>,
}

impl UnprovenNames {
    /// Returns `None` if there is no such name.
    pub(crate) fn of(next: &Config, active: &ActiveConfig) -> Option<Self> {
        let mut names = Vec::new();
        for (index, pool) in next.pools.iter().enumerate() {
            names.extend(DnsName::all_of(pool).filter(|name| !is_proven(name, pool, active)).map(|name| (index, name)));
        }
        (!names.is_empty()).then(|| Self { next: next.clone(), names })
    }

    /// Returns a warning for each name without a usable address.
    pub(crate) async fn warnings(&self) -> Vec<String> {
        let deadline = Instant::now() + TIMEOUT;
        let lookups: Vec<_> =
            self.names.iter().map(|(pool, name)| self.warning(&self.next.pools[*pool], name, deadline)).collect();
        let warnings: Vec<Option<String>> = stream::iter(lookups).buffered(LOOKUPS_MAX).collect().await;
        warnings.into_iter().flatten().collect()
    }

    async fn warning(&self, pool: &PoolConfig, name: &DnsName, deadline: Instant) -> Option<String> {
        let reason = match timeout_at(deadline, lookup::look_up(&name.name, pool.resolver, &[])).await {
            Ok(Ok(answer)) => {
                let configured = pool.backends.iter().find(|backend| Some(&backend.name) == name.backend.as_ref());
                let (backends, mut rejections) = backends_of_records(&self.next, pool, configured, &answer.records);
                rejections.pop().filter(|_| backends.is_empty())?
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no name server has answered within {TIMEOUT:?}"),
        };
        Some(format!(
            "{} of pool {} does not resolve to a backend on {}: {reason}",
            name.name, pool.name, self.next.node.name
        ))
    }
}

/// Returns whether the running configuration has this name, and a backend from it.
fn is_proven(name: &DnsName, pool: &PoolConfig, active: &ActiveConfig) -> bool {
    let running = active.running.pools.iter().find(|old| old.name == pool.name && old.resolver == pool.resolver);
    running.is_some_and(|old| DnsName::all_of(old).any(|known| known == *name))
        && active.saved.resolved.of(&pool.name).iter().any(|backend| name.has_given(backend))
}
