//! Backends by DNS name. The leader looks the names up, and the cluster commits the answers. So all nodes have the same
//! backends, and none needs DNS to start.
//!
//! ```text
//! TTL ends ─► task: look up ─► leave out unusable addresses ─► Command::SetResolvedBackends ─► each node: disk, maps
//! ```

mod lookup;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(super) use lookup::is_srv;
use lookup::{DnsAnswer, LookupError};
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_config::{BackendConfig, Config, ConfigVersion, DnsRecord, PoolConfig, ResolvedBackends};
use redirector_policy::raft_status::Role;
use redirector_types::time::Time;
use tokio::task::JoinSet;

use super::Agent;

/// Shortest time between two lookups of a name. Each new answer starts a migration.
const TTL_MIN: Duration = Duration::from_secs(2);

/// Longest time between two lookups, so that a wrong TTL does not keep old backends for days.
const TTL_MAX: Duration = Duration::from_secs(300);

/// Longest time until the next lookup after a failure, or after a proposal, which may fail.
const RETRY: Duration = Duration::from_secs(5);

/// Most names that are looked up at once.
const LOOKUPS_MAX: usize = 32;

/// The leader's lookups.
#[derive(Default)]
pub(super) struct DnsWatch {
    /// By the pool's name.
    names: BTreeMap<String, WatchedName>,
    /// Version of the configuration against which the answers were checked.
    version: ConfigVersion,
    lookups: JoinSet<(Arc<PoolConfig>, Result<DnsAnswer, LookupError>)>,
}

/// The DNS name of a pool.
struct WatchedName {
    pool: Arc<PoolConfig>,
    /// When the next lookup starts. `None` while one runs.
    due: Option<Time>,
    /// Why the last lookup has given no backends.
    failure: Option<String>,
    /// The last answer, if all its addresses were usable, with its backends. Most answers repeat it, and need no check.
    usable: Option<(Vec<DnsRecord>, Vec<BackendConfig>)>,
}

impl DnsWatch {
    /// Returns the pools whose last lookup has given no backends, each with its DNS name and the reason.
    pub(super) fn failures(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        self.names
            .iter()
            .filter_map(|(pool, name)| Some((&**pool, name.pool.dns.as_deref()?, name.failure.as_deref()?)))
    }

    /// Watches the names of these pools, and starts the lookups that are due. A pool that has changed is due at once.
    fn start_lookups(&mut self, pools: &[Arc<PoolConfig>], now: Time) {
        let mut known = std::mem::take(&mut self.names);
        for pool in pools.iter().filter(|pool| pool.dns.is_some()) {
            let new = || WatchedName { pool: pool.clone(), due: Some(now), failure: None, usable: None };
            let name = known.remove(&pool.name).filter(|name| name.pool == *pool).unwrap_or_else(new);
            self.names.insert(pool.name.clone(), name);
        }
        let mut due: Vec<_> = self.names.values_mut().filter(|name| name.due.is_some_and(|due| due <= now)).collect();
        due.sort_by_key(|name| name.due);
        for name in due.into_iter().take(LOOKUPS_MAX - self.lookups.len()) {
            name.due = None;
            let pool = name.pool.clone();
            self.lookups.spawn(async move {
                let answer = lookup::look_up(pool.dns.as_deref().unwrap_or_default()).await;
                (pool, answer)
            });
        }
    }

    /// Records how a pool's lookup has ended, and when the next one starts.
    fn finish(&mut self, pool: &str, result: Result<Duration, String>) {
        let Some(name) = self.names.get_mut(pool) else { return };
        match (&result, &name.failure) {
            (Err(failure), None) => tracing::warn!(pool, failure, "DNS lookup failed, keeping the last backends"),
            (Ok(_), Some(_)) => tracing::info!(pool, "DNS lookup works again"),
            _ => {}
        }
        name.due = Some(Time::now() + result.as_ref().map_or(RETRY, |ttl| *ttl).clamp(TTL_MIN, TTL_MAX));
        name.failure = result.err();
    }
}

impl Agent {
    /// On the leader: proposes new answers, and starts the lookups that are due.
    pub(super) async fn update_dns(&mut self) {
        let has_names = self.config.running.pools.iter().any(|pool| pool.dns.is_some());
        let consensus = self.cluster.consensus.as_ref();
        let leader = consensus.filter(|consensus| has_names && consensus.overview().status.role == Role::Leader);
        let Some(state) = leader.and_then(|leader| leader.state()) else {
            if !self.dns.names.is_empty() {
                self.dns = DnsWatch::default();
            }
            return;
        };
        if !self.config.saved.has_committed(state.config.version) {
            return;
        }
        if std::mem::replace(&mut self.dns.version, state.config.version) != state.config.version {
            self.dns.names.values_mut().for_each(|name| name.usable = None);
        }
        let changed = self.poll_dns_lookups(&state.resolved).await;
        if let Some(consensus) = self.cluster.consensus.as_ref().filter(|_| !changed.is_empty()) {
            consensus.resolve(state.config.version, changed);
        }
        self.dns.start_lookups(&self.config.running.pools, Time::now());
    }

    /// Takes the results of the lookups that have ended. Returns the backends that differ from the committed ones.
    async fn poll_dns_lookups(&mut self, committed: &ResolvedBackends) -> BTreeMap<String, Vec<BackendConfig>> {
        let mut changed = BTreeMap::new();
        while let Some(ended) = self.dns.lookups.try_join_next() {
            // Nobody aborts a single lookup, so it has panicked.
            let (pool, answer) = ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
            if !self.config.running.pools.contains(&pool) {
                // The pool may get these settings back before the next lookups start.
                self.dns.names.remove(&pool.name);
                continue;
            }
            let result = match answer {
                Ok(DnsAnswer { records, ttl }) => self.usable_backends(&pool, records).await.map(|found| (found, ttl)),
                Err(error) => Err(error.to_string()),
            };
            let result = result.map(|(backends, ttl)| {
                if backends == committed.of(&pool.name) {
                    ttl
                } else {
                    changed.insert(pool.name.clone(), backends);
                    ttl.min(RETRY)
                }
            });
            self.dns.finish(&pool.name, result);
        }
        if let Err(failure) = self.check_dns_answers(committed, &changed).await {
            std::mem::take(&mut changed).keys().for_each(|pool| self.dns.finish(pool, Err(failure.clone())));
        }
        changed
    }

    /// Returns the backends of an answer that a configuration could have, and that this node has a usable route to.
    ///
    /// # Errors
    /// Says why none is left.
    async fn usable_backends(
        &mut self,
        pool: &PoolConfig,
        records: Vec<DnsRecord>,
    ) -> Result<Vec<BackendConfig>, String> {
        let last = self.dns.names.get(&pool.name).and_then(|name| name.usable.as_ref());
        if let Some((_, backends)) = last.filter(|(known, _)| *known == records) {
            return Ok(backends.clone());
        }
        let (mut backends, mut rejections) =
            redirector_config::backends_of_records(&self.config.running, pool, &records);
        let pools = vec![Arc::new(PoolConfig { backends: backends.clone(), ..pool.clone() })];
        let site = Config { pools, ..self.config.running.clone() };
        for error in self.data_plane.unrouted_paths(&site).await.map_err(|error| error.to_string())? {
            backends.retain(|backend| backend.name != error.backend);
            rejections.push(error.to_string());
        }
        if backends.is_empty() {
            return Err(rejections.swap_remove(0));
        }
        if backends != self.config.saved.resolved.of(&pool.name) && !rejections.is_empty() {
            tracing::warn!(pool = pool.name, "ignoring unusable addresses from DNS: {}", super::summary(&rejections));
        }
        if let Some(name) = self.dns.names.get_mut(&pool.name) {
            name.usable = rejections.is_empty().then(|| (records, backends.clone()));
        }
        Ok(backends)
    }

    /// Checks that the maps of this node can hold new answers.
    async fn check_dns_answers(
        &self,
        committed: &ResolvedBackends,
        answers: &BTreeMap<String, Vec<BackendConfig>>,
    ) -> Result<(), String> {
        if answers.is_empty() {
            return Ok(());
        }
        let next = committed.updated(answers, &self.config.running.pools).add_to(&self.config.running);
        let checked = self.data_plane.check(&next, self.config.key).await;
        checked.map_err(|error| with_causes(&error))
    }
}
