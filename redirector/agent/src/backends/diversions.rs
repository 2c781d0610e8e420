//! Decides which services have a [`Diversion`].
//!
//! | cause | new flows go to |
//! |---|---|
//! | the service has got another pool | that pool |
//! | it has a canary | the canary's pool, for some of them |
//! | no backend of its pool serves it | the backup |
//! | it is closed on some backends, while other services work there | the other backends |
//! | a backend on another node is silent | the other backends |
//! | backends are down, and there is no majority to change the Maglev table | the other backends |
//!
//! A node diverts a service at once, and reports that. The leader then makes all nodes track its flows, until no node
//! has a cause or a diverted flow left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_base::clock::Time;
use redirector_base::node::NodeId;
use redirector_dataplane::desired::DesiredTables;
use redirector_dataplane::flows::scan::ScanResult;
use redirector_dataplane::maps::{Maps, MapsError, read};
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::service::SUBSTITUTES;
use redirector_ebpf::tables::{Backend, BackendState, Diversion};
use redirector_policy::maglev;
use redirector_policy::state::{ClusterState, Member};

use super::verdicts::Verdicts;

/// Services that fail on backends whose other services work, as pairs of service and backend.
pub(crate) type Closed = BTreeSet<(u16, u16)>;

/// The diverted services of this node.
#[derive(Debug, Default)]
pub(crate) struct Diversions {
    /// By service id.
    progress: BTreeMap<u16, Progress>,
    members: BTreeMap<NodeId, Member>,
}

/// How near a diversion is to its end.
#[derive(Debug, Default)]
struct Progress {
    /// The home pool and the configured one.
    pools: (u16, u16),
    has_cause: bool,
    /// Whether the cluster has committed the diversion. Then it also ends it.
    is_committed: bool,
    /// Since when there has been neither a cause nor a diverted flow.
    quiet_since: Option<Time>,
    could_stop: bool,
}

/// Where the new flows of a service go.
#[derive(Default)]
struct Choice {
    is_on_backup: bool,
    /// Backends that are closed for it.
    closed: Vec<u16>,
    /// The backends to use instead of those in the Maglev table. Empty if the table is right.
    substitutes: Vec<maglev::Member>,
}

impl Diversions {
    /// Sets the diversions in the desired tables, whose backend states must be set before.
    pub(crate) fn plan(
        &mut self,
        desired: &mut DesiredTables,
        state: &ClusterState,
        verdicts: &Verdicts,
        closed: &Closed,
    ) {
        let mut before = std::mem::take(&mut self.progress);
        // A node that has left or lost its maps may have been the only one that knew an old flow.
        let has_same_members = std::mem::replace(&mut self.members, state.members.clone()) == state.members;
        let (mut diversions, mut on_backup, mut closed_services) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
        for (&service, &own) in &desired.service_pools {
            let committed = desired.registry.name(kind::SERVICE, service.into()).and_then(|name| state.homes.get(name));
            let home = committed.and_then(|home| desired.registry.id(kind::POOL, &home.pool)).map(|id| id as u16);
            let home_pool = home.filter(|home| desired.pools.contains_key(home)).unwrap_or(own);
            let choice = choose(desired, state, verdicts, closed, service, own);
            let has_cause =
                choice.is_on_backup || !choice.substitutes.is_empty() || desired.canaries.contains_key(&service);
            let is_committed = committed.is_some_and(|home| home.is_diverted);
            let (known, mut progress) = (desired.diversions.get(&service), before.remove(&service).unwrap_or_default());
            let awaits_commit = known.is_some() && !progress.is_committed;
            if !(has_cause || home_pool != own || is_committed || awaits_commit) {
                continue;
            }
            if has_cause || progress.pools != (home_pool, own) || !has_same_members {
                progress = Progress::default();
            }
            self.progress.insert(service, Progress { pools: (home_pool, own), has_cause, is_committed, ..progress });
            on_backup.extend(choice.is_on_backup.then_some(service));
            for backend in choice.closed {
                *closed_services.entry(backend).or_default() |= Backend::service_bit(service);
            }
            let diversion = Diversion {
                home_pool,
                backup_pool: desired.backups.get(&own).copied().filter(|backup| *backup != home_pool).unwrap_or(0),
                substitutes: maglev::build(&choice.substitutes, SUBSTITUTES).try_into().unwrap_or_default(),
                ..known.copied().unwrap_or_default()
            };
            diversions.insert(service, diversion);
        }
        desired.closed_services = closed_services;
        desired.divert(diversions, &on_backup);
    }

    /// Takes the result of a scan of the flow tables.
    pub(crate) fn note_scan(&mut self, scan: &ScanResult, desired: &DesiredTables, now: Time) {
        for (service, progress) in &mut self.progress {
            let (home, own) = progress.pools;
            let Some(pool) = desired.pools.get(&home) else { continue };
            // Only a pool that the service has left can have flows that no node knows.
            let (time, may_miss_flows) = match home == own {
                true => (pool.settle, false),
                false => (pool.settle + pool.idle_time, scan.is_incomplete),
            };
            let is_quiet = !progress.has_cause && !may_miss_flows && scan.has_strays.get(service) == Some(&false);
            progress.quiet_since = is_quiet.then(|| progress.quiet_since.unwrap_or(now));
            progress.could_stop = progress.quiet_since.is_some_and(|since| now >= since + time);
        }
    }

    /// Returns the names of the diverted services, and whether this node could stop diverting each.
    pub(crate) fn report(&self, desired: &DesiredTables) -> BTreeMap<String, bool> {
        let name = |service: u16| desired.registry.name(kind::SERVICE, service.into()).map(str::to_owned);
        self.progress.iter().filter_map(|(service, progress)| Some((name(*service)?, progress.could_stop))).collect()
    }
}

/// Chooses where the new flows of a service go. `own` is its configured pool.
fn choose(
    desired: &DesiredTables,
    state: &ClusterState,
    verdicts: &Verdicts,
    closed: &Closed,
    service: u16,
    own: u16,
) -> Choice {
    let name = |pool: u16| desired.registry.name(kind::POOL, pool.into()).unwrap_or_default();
    let closed: Vec<u16> = closed.range((service, 0)..=(service, u16::MAX)).map(|(_, backend)| *backend).collect();
    let is_exhausted = verdicts.panics.get(name(own)) == Some(&0);
    if closed.is_empty() && !is_exhausted && !verdicts.stuck.contains(name(own)) {
        return Choice::default();
    }
    // Returns the backends of a pool that get new flows: those that serve this service, and those that do not.
    let active = |pool: u16| -> (Vec<maglev::Member>, Vec<maglev::Member>) {
        let joining = state.pools.get(name(pool)).into_iter().flat_map(|pool| &pool.joining);
        let joining: Vec<u16> = joining.filter_map(|backend| desired.backend_id(name(pool), backend)).collect();
        let members = desired.pools.get(&pool).into_iter().flat_map(|pool| &pool.members);
        let is_active = |id: &u16| !desired.backend_states.contains_key(id) && !joining.contains(id);
        members.filter(|member| is_active(&member.id)).partition(|member| !closed.contains(&member.id))
    };
    let backup = desired.backups.get(&own).copied().filter(|_| is_exhausted || active(own).0.is_empty());
    let pool = backup.unwrap_or(own);
    let (mut substitutes, avoided) = active(pool);
    if substitutes.is_empty() {
        // No backend does better than those that its flows have.
        return Choice { is_on_backup: backup.is_some(), ..Choice::default() };
    }
    if avoided.is_empty() && !verdicts.stuck.contains(name(pool)) {
        substitutes.clear();
    }
    Choice { is_on_backup: backup.is_some(), closed, substitutes }
}

/// Reads the services, their diversions and the states of backends from the maps, as an earlier agent has left them.
/// Also returns the services whose backups serve.
///
/// # Errors
/// [`MapsError::Use`].
pub(crate) fn read_present(maps: &Maps) -> Result<(DesiredTables, BTreeSet<u16>), MapsError> {
    let mut present = DesiredTables { registry: maps.registry()?, ..DesiredTables::default() };
    let mut on_backup = BTreeSet::new();
    for service in maps.services()? {
        if service.is_diverted() {
            let diversion = maps.diversions.get(&service.id.into(), 0).map_err(read("DIVERSIONS"))?;
            present.diversions.insert(service.id, diversion);
            on_backup.extend((diversion.backup_pool == service.pool).then_some(service.id));
        }
        if !on_backup.contains(&service.id) {
            present.service_pools.insert(service.id, service.pool);
        }
    }
    present.nat_sources = maps.nat_sources.iter().collect::<Result<_, _>>().map_err(read("NAT_SOURCES"))?;
    let closed = present.registry.backends.iter().map(|(id, backend)| (*id, backend.closed_services));
    present.closed_services = closed.filter(|(_, services)| *services != 0).collect();
    let states = present.registry.backends.iter().map(|(id, backend)| (*id, BackendState::from_number(backend.state)));
    present.backend_states = states.filter(|(_, state)| *state != BackendState::Active).collect();
    Ok((present, on_backup))
}

/// Keeps the diversions of the tables `before` in new tables, and diverts the services that have another pool there,
/// or a canary.
pub(crate) fn carry_over(desired: &mut DesiredTables, before: &DesiredTables, on_backup: &BTreeSet<u16>, now_ns: u64) {
    let mut diversions = BTreeMap::new();
    for (&service, &own) in &desired.service_pools {
        let home_pool = before.home_pool(service).filter(|home| desired.pools.contains_key(home)).unwrap_or(own);
        let known = before.diversions.get(&service).copied();
        let mut diversion = Diversion { home_pool, ..known.unwrap_or_default() };
        let canary = desired.canaries.get(&service).copied();
        let is_new_canary = canary.is_some_and(|(pool, _)| pool != diversion.canary_pool);
        let former = Some(diversion.canary_pool).filter(|pool| *pool != own && desired.pools.contains_key(pool));
        (diversion.canary_pool, diversion.canary_share) = canary.unwrap_or((former.unwrap_or(0), 0));
        if is_new_canary || home_pool != own && before.service_pools.get(&service) == Some(&home_pool) {
            let time = desired.pools.get(&home_pool).map_or(Duration::ZERO, |home| home.udp_settle);
            diversion.migrating_until = now_ns + time.as_nanos() as u64;
        }
        if known.is_some() || home_pool != own || canary.is_some() {
            diversions.insert(service, diversion);
        }
    }
    desired.closed_services.clone_from(&before.closed_services);
    desired.divert(diversions, on_backup);
}

/// Returns the services that are closed in these tables.
pub(super) fn closed_in(desired: &DesiredTables) -> Closed {
    let mut closed = Closed::new();
    for (&backend, bits) in &desired.closed_services {
        let services = desired.diversions.keys().filter(|service| bits & Backend::service_bit(**service) != 0);
        closed.extend(services.map(|service| (*service, backend)));
    }
    closed
}
