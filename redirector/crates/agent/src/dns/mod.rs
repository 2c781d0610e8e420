//! Backends by DNS name. The leader looks the names up, and the cluster commits the answers. So all nodes have the same
//! backends, and none needs DNS to start.
//!
//! ```text
//! TTL ends ─► task: look up ─► leave out unusable addresses ─► Command::SetResolvedBackends ─► each node: disk, maps
//! ```

mod host;
mod lookup;
pub(crate) mod review;
#[cfg(test)]
mod test_server;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lookup::{DnsAnswer, LookupError, Source};
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_config::{BackendConfig, Config, ConfigVersion, DnsName, DnsRecord, PoolConfig, ResolvedBackends};
use redirector_policy::state::Command;
use redirector_policy::summary::summary;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_types::time::Time;
use tokio::task::JoinSet;

use crate::config::active::ActiveConfig;
use crate::member::raft_client::ConsensusClient;
use crate::reconcile::installer::DataPlane;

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
    names: BTreeMap<DnsName, WatchedName>,
    /// Version of the configuration against which the answers were checked.
    version: ConfigVersion,
    lookups: JoinSet<(DnsName, Arc<PoolConfig>, Result<DnsAnswer, LookupError>)>,
}

/// The DNS name of a pool or of a backend.
struct WatchedName {
    pool: Arc<PoolConfig>,
    /// When the next lookup starts. `None` while one runs.
    due: Option<Time>,
    /// Why the last lookup has given no backends.
    failure: Option<String>,
    /// The last answer, if all its addresses were usable, with its backends. Most answers repeat it, and need no check.
    usable: Option<(Vec<DnsRecord>, Vec<BackendConfig>)>,
    /// Whether its last answer by TCP had more hosts than that by UDP.
    needs_tcp: bool,
}

impl WatchedName {
    fn new(pool: Arc<PoolConfig>, now: Time) -> Self {
        Self { pool, due: Some(now), failure: None, usable: None, needs_tcp: false }
    }

    /// Rejects an answer that is known to be cut. One failed connection must not remove backends.
    fn accept(&mut self, answer: DnsAnswer) -> Result<DnsAnswer, LookupError> {
        match answer.source {
            Source::Udp if self.needs_tcp => return Err(LookupError::Cut),
            Source::Tcp { is_cut_by_udp } => self.needs_tcp = is_cut_by_udp,
            Source::Udp | Source::Local => {}
        }
        Ok(answer)
    }

    fn problem(&self, key: &DnsName, config: &ActiveConfig) -> Option<ClusterProblem> {
        let failure = self.failure.as_ref()?;
        let DnsName { pool, name, .. } = key;
        let is_resolved = config.saved.resolved.of(pool).iter().any(|backend| key.has_given(backend));
        let (subject, effect) = match &key.backend {
            None => (pool.clone(), "it keeps its last backends"),
            Some(backend) if is_resolved => (format!("{pool}/{backend}"), "it keeps its last address"),
            Some(backend) => (format!("{pool}/{backend}"), "it has no address"),
        };
        let cause = format!("{effect}, since {name} has no usable answer: {failure}");
        let kind = if lookup::is_srv(name) { "SRV" } else { "A" };
        let command = match self.pool.resolver {
            Some(server) => format!("dig {name} {kind} @{} -p {}", server.ip(), server.port()),
            None if lookup::is_srv(name) => format!("dig +search {name} {kind}"),
            None => format!("getent ahosts {name}"),
        };
        let next = format!("{command}   # on {}", config.running.node.name);
        Some(ClusterProblem::new(ProblemKind::DnsFailed, subject, cause, next))
    }
}

impl DnsWatch {
    /// Reports the names whose last lookup has given no backends. Only the leader has any.
    pub(super) fn problems(&self, config: &ActiveConfig) -> Vec<ClusterProblem> {
        self.names.iter().filter_map(|(key, name)| name.problem(key, config)).collect()
    }

    /// Watches the names of these pools, and starts the lookups that are due. A pool that has changed is due at once.
    fn start_lookups(&mut self, pools: &[Arc<PoolConfig>], resolved: &ResolvedBackends, now: Time) {
        debug_assert!(self.lookups.len() <= LOOKUPS_MAX, "only free places get new lookups");
        let mut known = std::mem::take(&mut self.names);
        for pool in pools {
            for key in DnsName::all_of(pool) {
                let new = || WatchedName::new(pool.clone(), now);
                let name = known.remove(&key).filter(|name| name.pool == *pool).unwrap_or_else(new);
                self.names.insert(key, name);
            }
        }
        let mut due: Vec<_> =
            self.names.iter_mut().filter(|(_, name)| name.due.is_some_and(|due| due <= now)).collect();
        due.sort_by_key(|(_, name)| name.due);
        for (key, name) in due.into_iter().take(LOOKUPS_MAX - self.lookups.len()) {
            name.due = None;
            let key = key.clone();
            let pool = name.pool.clone();
            let backends = resolved.of(&pool.name).iter().filter(|backend| key.has_given(backend));
            let in_use: Vec<_> = backends.map(|backend| backend.address).collect();
            self.lookups.spawn(async move {
                let answer = lookup::look_up(&key.name, pool.resolver, &in_use).await;
                (key, pool, answer)
            });
        }
    }

    /// Records how a lookup has ended, and when the next one starts.
    fn finish(&mut self, key: &DnsName, result: Result<Duration, String>) {
        let Some(name) = self.names.get_mut(key) else { return };
        match (&result, &name.failure) {
            (Err(failure), None) => tracing::warn!(
                pool = key.pool,
                name = key.name,
                failure,
                "DNS lookup failed, keeping the last backends"
            ),
            (Ok(_), Some(_)) => tracing::info!(pool = key.pool, name = key.name, "DNS lookup works again"),
            _ => {}
        }
        name.due = Some(Time::now() + result.as_ref().map_or(RETRY, |ttl| *ttl).clamp(TTL_MIN, TTL_MAX));
        name.failure = result.err();
    }
}

/// Checks the answers of a [`DnsWatch`] against this node, and proposes them.
pub(crate) struct DnsUpdate<'a> {
    pub(crate) dns: &'a mut DnsWatch,
    pub(crate) config: &'a ActiveConfig,
    pub(crate) data_plane: &'a DataPlane,
}

impl DnsUpdate<'_> {
    /// On the leader: proposes new answers, and starts the lookups that are due.
    pub(super) async fn run(mut self, consensus: Option<&ConsensusClient>) {
        let has_names = self.config.running.pools.iter().any(|pool| pool.uses_dns());
        let leader = consensus.filter(|consensus| has_names && consensus.is_leader());
        let Some(state) = leader.and_then(|leader| leader.state()) else {
            if !self.dns.names.is_empty() {
                *self.dns = DnsWatch::default();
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
        if let Some(consensus) = leader.filter(|_| !changed.is_empty()) {
            let command = Command::SetResolvedBackends { version: state.config.version, pools: changed };
            consensus.propose_in_background(command, "commit the backends from DNS");
        }
        self.dns.start_lookups(&self.config.running.pools, &state.resolved, Time::now());
    }

    /// Collects the results of finished lookups. Returns the backends that differ from the committed ones.
    async fn poll_dns_lookups(&mut self, committed: &ResolvedBackends) -> BTreeMap<String, Vec<BackendConfig>> {
        let mut changed = BTreeMap::new();
        let mut changed_names = Vec::new();
        while let Some(ended) = self.dns.lookups.try_join_next() {
            // Lookups are only aborted all at once, so this one has panicked.
            let (key, pool, answer) = ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
            if !self.config.running.pools.contains(&pool) {
                // The pool may get these settings back before the next lookups start.
                self.dns.names.remove(&key);
                continue;
            }
            let Some(name) = self.dns.names.get_mut(&key) else { continue };
            let result = match answer.and_then(|answer| name.accept(answer)) {
                Ok(DnsAnswer { records, ttl, .. }) => {
                    self.usable_backends(&key, &pool, records).await.map(|found| (found, ttl))
                }
                Err(error) => Err(error.to_string()),
            };
            let known = committed.of(&pool.name);
            let result = match result {
                Ok((backends, ttl)) if known.iter().filter(|backend| key.has_given(backend)).eq(&backends) => Ok(ttl),
                Ok((backends, ttl)) => {
                    let next = changed.entry(pool.name.clone()).or_insert_with(|| known.to_vec());
                    next.retain(|backend| !key.has_given(backend));
                    next.extend(backends);
                    changed_names.push(key.clone());
                    // The proposal may fail, and only the next lookup repeats it.
                    Ok(ttl.min(RETRY))
                }
                Err(failure) => Err(failure),
            };
            self.dns.finish(&key, result);
        }
        if let Err(failure) = self.check_dns_answers(committed, &changed).await {
            changed.clear();
            changed_names.iter().for_each(|key| self.dns.finish(key, Err(failure.clone())));
        }
        changed
    }

    /// Returns the backends of an answer that a configuration could have, and that this node has a usable route to.
    async fn usable_backends(
        &mut self,
        key: &DnsName,
        pool: &PoolConfig,
        records: Vec<DnsRecord>,
    ) -> Result<Vec<BackendConfig>, String> {
        let last = self.dns.names.get(key).and_then(|name| name.usable.as_ref());
        if let Some((_, backends)) = last.filter(|(known, _)| *known == records) {
            return Ok(backends.clone());
        }
        let configured = pool.backends.iter().find(|backend| Some(&backend.name) == key.backend.as_ref());
        let (mut candidates, mut rejections) =
            redirector_config::backends_of_records(&self.config.running, pool, configured, &records);
        let known = self.config.saved.resolved.of(&pool.name).iter().filter(|backend| key.has_given(backend));
        let mut backends = Vec::new();
        if configured.is_some() {
            // A named backend has one address. Prefer the current one, since each new address changes the pool.
            candidates.sort_by_key(|candidate| known.clone().all(|known| known.address != candidate.address));
            while backends.is_empty() && !candidates.is_empty() {
                backends = self.routed_backends(pool, vec![candidates.remove(0)], &mut rejections).await?;
            }
        } else {
            backends = self.routed_backends(pool, candidates, &mut rejections).await?;
        }
        if backends.is_empty() {
            return Err(rejections.swap_remove(0));
        }
        if !known.eq(&backends) && !rejections.is_empty() {
            tracing::warn!(pool = pool.name, "ignoring unusable addresses from DNS: {}", summary(&rejections));
        }
        if let Some(name) = self.dns.names.get_mut(key) {
            name.usable = rejections.is_empty().then(|| (records, backends.clone()));
        }
        Ok(backends)
    }

    /// Returns the backends that this node has a usable route to, and adds the others to `rejections`.
    async fn routed_backends(
        &self,
        pool: &PoolConfig,
        mut backends: Vec<BackendConfig>,
        rejections: &mut Vec<String>,
    ) -> Result<Vec<BackendConfig>, String> {
        let pools = vec![Arc::new(PoolConfig { backends: backends.clone(), ..pool.clone() })];
        let site = Config { pools, ..self.config.running.clone() };
        for error in self.data_plane.unrouted_paths(&site).await.map_err(|error| error.to_string())? {
            backends.retain(|backend| backend.name != error.backend);
            rejections.push(error.to_string());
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
        checked.map(drop).map_err(|error| with_causes(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::test_server::{self, HOSTS, HOSTS_BY_UDP, Tcp};
    use super::*;

    const NAMES: [&str; 2] = ["web.service.consul", "_web._tcp.service.consul"];

    fn pool() -> Arc<PoolConfig> {
        let text = "node = { name = 'n1' }
            interface = [{ name = 'eth0' }]
            member = [{ name = 'n1', address = '192.0.2.1', interface = 'eth0' }]
            pool = [{ name = 'web', dns = 'web.example.org' }]";
        redirector_config::parse("test", text).unwrap().pools[0].clone()
    }

    /// Returns how many hosts a name gets from a new name server.
    async fn count_hosts(watched: &mut WatchedName, name: &str, tcp: Tcp) -> Result<usize, LookupError> {
        let answer = lookup::look_up(name, Some(test_server::start(tcp).await), &[]).await?;
        Ok(watched.accept(answer)?.records.len())
    }

    #[tokio::test]
    async fn name_server_that_cuts_its_udp_answers_gives_all_hosts_or_none() {
        for name in NAMES {
            let mut watched = WatchedName::new(pool(), Time::now());
            assert_eq!(count_hosts(&mut watched, name, Tcp::Served).await.unwrap(), HOSTS, "{name}");
            let without_tcp = count_hosts(&mut watched, name, Tcp::Refused).await;
            assert!(matches!(without_tcp, Err(LookupError::Cut)), "{name}: {without_tcp:?}");
        }
    }

    #[tokio::test]
    async fn name_server_without_tcp_works() {
        let cases = NAMES.into_iter().flat_map(|name| [(name, Tcp::Refused), (name, Tcp::Silent)]);
        let lookups = cases.map(async |(name, tcp)| {
            let count = count_hosts(&mut WatchedName::new(pool(), Time::now()), name, tcp).await;
            assert_eq!(count.unwrap(), HOSTS_BY_UDP, "{name}, {tcp:?}");
        });
        futures_util::future::join_all(lookups).await;
    }

    #[test]
    fn next_lookup_follows_the_ttl_within_limits() {
        let pool = pool();
        let key = DnsName::all_of(&pool).next().unwrap();
        let mut watch = DnsWatch::default();
        watch.names.insert(key.clone(), WatchedName::new(pool, Time::now()));
        for (ttl, expected) in [(0, 2), (60, 60), (86_400, 300)] {
            let wait = Duration::from_secs(expected);
            let earliest = Time::now() + wait;
            watch.finish(&key, Ok(Duration::from_secs(ttl)));
            assert!((earliest..=Time::now() + wait).contains(&watch.names[&key].due.unwrap()), "TTL {ttl}");
        }
    }
}
