//! Progress of draining backends: flows left on this node and on all nodes, and the timeout.
//!
//! Each node counts its own flows in a scan that begins after its Maglev table has left the backend. The backend is drained
//! as soon as all live nodes report zero, if that count is *exact*: all its flows are tracked TCP connections, and no node
//! has a copy of one. Otherwise the count must stay at zero for some seconds.
//!
//! Even that may not be enough: an idle connection may be *untracked*, in no node's flow table, because its service is
//! stateless or its entry was lost. A drain then also waits for the pool's migration time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::iter;
use std::time::Duration;

use redirector_config::{DownAction, Mode};
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use super::catalog::{AdminState, BackendId, BackendName, BackendSpec, Catalog, PoolId};
use super::overlay::Overlay;
use super::record::BackendPhase;
use crate::event::{DrainState, Event};
use crate::state::{ClusterState, DRAIN_PARTS, LogIndex};

/// Delay between the switch of a pool and the first count, in which XDP completes the entries of the last new flows.
const COUNTED_AFTER: Duration = Duration::from_millis(100);

/// The first counts of all nodes arrive within this time after the switch, unless their tables are huge.
const FIRST_COUNT_TIME: Duration = Duration::from_secs(2);

/// Time in which the other nodes take over the flows of a peer that has failed.
const TAKEOVER_TIME: Duration = Duration::from_secs(2);

/// How long a count that is not exact must stay at zero. An untracked flow is counted only after its next packet, and a
/// flow that changes its node may briefly be counted by neither.
const EMPTY_FOR: Duration = Duration::from_secs(5);

/// Progress of one draining backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DrainStatus {
    /// Flows left on this node and on all peers that report a count.
    pub flows: u64,
    /// Flows left on this node.
    pub flows_here: u64,
    /// Alive nodes that have not reported a count.
    pub unreported_nodes: Vec<NodeId>,
    /// Whether all flows have ended.
    #[serde(default)]
    pub is_empty: bool,
    /// For how long idle connections that no node tracks may still show up, in ms. `None`: there can be none.
    #[serde(default)]
    pub untracked_for_ms: Option<u64>,
    /// Time until the drain timeout, in ms. `None` without a timeout.
    pub timeout_in_ms: Option<u64>,
    /// What happens to the flows that are left then: `reset` or `rehash`.
    pub action: Option<String>,
    /// Whether the timeout is over.
    pub is_over: bool,
    /// Whether the backend is configured out, so that it has no time to drain.
    #[serde(default)]
    pub is_out: bool,
}

/// State of one draining backend.
#[derive(Debug)]
struct Drain {
    name: BackendName,
    admin: AdminState,
    /// The committed progress of the timeout, out of [`DRAIN_PARTS`].
    parts: u8,
    /// When `parts` last changed on this node, or when the drain began.
    parts_since: Time,
    timeout: Option<Duration>,
    end_action: DownAction,
    is_over: bool,
    /// The first state that this node has seen in which the pool's Maglev table has switched away from the backend.
    switch_index: Option<LogIndex>,
    /// When this node installed that state.
    switched_at: Option<Time>,
    /// Flows on this node. `None` before they are counted.
    local_flows: Option<FlowCount>,
    /// Until when idle connections that no node tracks may show up, as far as this node knows.
    own_untracked_until: Option<Time>,
    /// The latest such time of all nodes. A peer may have had a full table, or have run for longer.
    untracked_until: Option<Time>,
    /// Since when no flow was found.
    empty_since: Option<Time>,
    /// Whether a count of zero proves that the backend has no flow.
    is_exact: bool,
    /// Flows on this node and on the peers that have reported a count.
    flows: u64,
    unreported: Vec<NodeId>,
    /// The state that the last event has reported.
    reported_state: DrainState,
}

/// All backends that drain, are out, or are removed.
#[derive(Debug, Default)]
pub struct BackendDrains {
    all: BTreeMap<BackendId, Drain>,
    scan: DrainScan,
    /// When open connections may last have lost their only entry, on any node.
    lost_flows_at: Option<Time>,
    /// When each pool last had a stateless TCP service. Its idle connections stay untracked if it becomes stateful.
    stateless_at: BTreeMap<PoolId, Time>,
    /// The mode of each pool at the last step.
    modes: BTreeMap<PoolId, Mode>,
    /// The live peers of the last step.
    peers: Vec<NodeId>,
    /// When a peer last failed. It may have been the only node that knew some idle connections.
    lost_peer_at: Option<Time>,
}

/// What a scan of this node's flow tables has found out about draining backends.
#[derive(Clone, Debug, Default)]
pub struct DrainScan {
    /// When the scan began.
    pub began_at: Time,
    /// Number of flows that this node serves, for each [countable](BackendDrains::countable) backend.
    pub served: BTreeMap<BackendId, u64>,
    /// Those on which this node has a copy of another node's flow that may be open.
    pub with_copies: BTreeSet<BackendId>,
    /// The draining backends that are the previous backend of a Maglev entry, and so get the packets of unknown
    /// connections.
    pub in_maglev_tables: BTreeSet<BackendId>,
    /// Whether a midstream pickup on one of them has expired. Keepalives do not refresh such an entry, so its connection
    /// may still be open.
    pub has_expired_pickups: bool,
}

/// What one node has found on a draining backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowCount {
    /// The flows that the node serves.
    pub own: u64,
    /// Whether it has a copy of another node's flow that may be open.
    pub has_copies: bool,
}

pub struct DrainInput<'a> {
    pub catalog: &'a Catalog,
    pub overlay: &'a Overlay,
    pub state: &'a ClusterState,
    /// Log index of the state in this node's maps.
    pub installed: LogIndex,
    pub me: NodeId,
    /// The other nodes that are alive.
    pub peers: &'a [NodeId],
    /// Returns the count that a peer has lately reported for a backend, if that peer had installed this log index.
    pub peer_flows: &'a dyn Fn(NodeId, &BackendName, LogIndex) -> Option<FlowCount>,
    /// Returns for how long a peer expects untracked connections on a backend.
    pub peer_untracked_for: &'a dyn Fn(NodeId, &BackendName) -> Option<Duration>,
}

/// Returns whether a backend's time to drain is over, and no Maglev entry uses it for new flows. A backend that is
/// configured out has no such time.
pub(crate) fn is_over(backend: &BackendSpec, state: &ClusterState) -> bool {
    let BackendName { pool, backend: name } = &backend.name;
    let has_timed_out = backend.admin == AdminState::Out || state.drain_parts(pool, name) >= DRAIN_PARTS;
    has_timed_out && state.pools.get(pool).is_some_and(|pool| pool.unreferenced(iter::once(name)).next().is_some())
}

/// Returns whether each flow of a backend has an entry from its first packet on, and is counted by the node that serves it.
fn has_only_tracked_flows(backend: &BackendSpec, input: &DrainInput<'_>) -> bool {
    let rules = backend.pool.and_then(|pool| input.overlay.pool_rules(input.catalog, pool));
    // A peer that has not counted a removed backend looks like one that has forgotten it.
    backend.admin != AdminState::Removed
        && rules.is_some_and(|rules| !rules.has_datagrams && !rules.has_untracked_connections)
}

impl DrainScan {
    fn count(&self, backend: BackendId) -> Option<FlowCount> {
        Some(FlowCount { own: *self.served.get(&backend)?, has_copies: self.with_copies.contains(&backend) })
    }
}

impl Drain {
    fn new(backend: &BackendSpec, now: Time) -> Self {
        Self {
            name: backend.name.clone(),
            admin: backend.admin,
            parts: 0,
            parts_since: now,
            timeout: None,
            end_action: DownAction::Keep,
            is_over: false,
            switch_index: None,
            switched_at: None,
            local_flows: None,
            own_untracked_until: None,
            untracked_until: None,
            empty_since: None,
            is_exact: false,
            flows: 0,
            unreported: Vec::new(),
            reported_state: DrainState::Draining,
        }
    }

    /// Updates the drain from the configuration, and from the committed progress of its timeout.
    fn configure(&mut self, id: BackendId, backend: &BackendSpec, input: &DrainInput<'_>, now: Time) {
        self.name.clone_from(&backend.name);
        self.admin = backend.admin;
        match (backend.admin, input.catalog.pool_of(id)) {
            (AdminState::Out, _) => {
                self.timeout = Some(Duration::ZERO);
                self.end_action = DownAction::Reset;
            }
            (AdminState::Draining, Some(pool)) => {
                self.timeout = pool.rules.drain_timeout;
                self.end_action = pool.rules.on_drain_timeout;
            }
            _ => self.timeout = None,
        }

        let BackendName { pool, backend: name } = &backend.name;
        let parts = input.state.drain_parts(pool, name);
        if parts != self.parts {
            self.parts = parts;
            self.parts_since = now;
        }
        self.is_over = is_over(backend, input.state);

        let has_switched =
            input.state.pools.get(pool).is_none_or(|pool| pool.unreferenced(iter::once(name)).next().is_some());
        self.switch_index = has_switched.then(|| self.switch_index.unwrap_or(input.state.index));
        let is_installed = self.switch_index.is_some_and(|index| input.installed >= index);
        self.switched_at = is_installed.then(|| self.switched_at.unwrap_or(now));
    }

    /// Returns whether a scan that begins at this time can count the backend's flows.
    fn is_countable(&self, at: Time) -> bool {
        !self.is_over && self.switched_at.is_some_and(|switched_at| at >= switched_at + COUNTED_AFTER)
    }

    /// Adds up the flows on all nodes. `local_flows` is the count of this node.
    fn count(&mut self, local_flows: Option<FlowCount>, input: &DrainInput<'_>, now: Time) {
        self.local_flows = if self.is_over { Some(FlowCount::default()) } else { local_flows };
        self.unreported.clear();
        let FlowCount { own: mut sum, mut has_copies } = self.local_flows.unwrap_or_default();
        for &peer in input.peers {
            // A report from before the switch may have the count of the backend's previous drain.
            match (input.peer_flows)(peer, &self.name, self.switch_index.unwrap_or(input.state.index)) {
                Some(count) => {
                    sum = sum.saturating_add(count.own);
                    has_copies |= count.has_copies;
                }
                // A node forgets a removed backend when it has no flows on it.
                None if self.admin == AdminState::Removed => {}
                None => self.unreported.push(peer),
            }
        }
        self.unreported.extend(self.local_flows.is_none().then_some(input.me));

        let untracked_for = input.peers.iter().filter_map(|peer| (input.peer_untracked_for)(*peer, &self.name)).max();
        self.untracked_until = self.own_untracked_until.max(untracked_for.map(|time| now + time));

        let has_none = sum == 0 && self.unreported.is_empty() && self.untracked_until.is_none();
        self.empty_since = has_none.then(|| self.empty_since.unwrap_or(now));
        self.is_exact = !has_copies;
        self.flows = sum;
    }

    /// Adds what is left on a removed backend with the same server.
    fn include(&mut self, removed: &Self) {
        self.flows = self.flows.saturating_add(removed.flows);
        self.untracked_until = self.untracked_until.max(removed.untracked_until);
        self.empty_since = self.empty_since.filter(|_| removed.empty_since.is_some());
        self.is_exact &= removed.is_exact;
    }

    fn status(&self, now: Time) -> DrainStatus {
        let time_left = self.timeout.filter(|_| !self.is_over).map(|timeout| self.time_left(timeout, now));
        let untracked_for = self.untracked_until.map(|until| until - now);
        let action = if self.end_action == DownAction::Reset { "reset" } else { "rehash" };
        DrainStatus {
            flows: self.flows,
            flows_here: self.local_flows.unwrap_or_default().own,
            unreported_nodes: self.unreported.clone(),
            is_empty: self.is_empty(now),
            untracked_for_ms: untracked_for.map(millis),
            timeout_in_ms: time_left.map(millis),
            action: self.timeout.map(|_| action.to_owned()),
            is_over: self.is_over,
            is_out: self.admin == AdminState::Out,
        }
    }

    /// Returns the time until the timeout.
    fn time_left(&self, timeout: Duration, now: Time) -> Duration {
        let part = timeout / u32::from(DRAIN_PARTS);
        // The commit of the next part may be late, so the countdown never runs more than one part ahead.
        timeout.saturating_sub(part * u32::from(self.parts) + (now - self.parts_since).min(part))
    }

    /// Returns whether all flows have ended.
    fn is_empty(&self, now: Time) -> bool {
        self.empty_since.is_some_and(|since| self.is_exact || now - since >= EMPTY_FOR)
    }

    fn state(&self, now: Time) -> DrainState {
        match self.admin {
            AdminState::Out if self.is_over => DrainState::Out,
            _ if self.is_over => DrainState::TimedOut(self.end_action),
            _ if self.is_empty(now) => DrainState::Empty,
            _ => DrainState::Draining,
        }
    }
}

fn rounded_duration(ms: u64) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(ms.div_ceil(1000)))
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

impl DrainStatus {
    /// Returns `out`, `drained` or `draining`.
    pub fn phase(&self) -> BackendPhase {
        if self.is_out {
            BackendPhase::Out
        } else if self.is_over || self.is_empty {
            BackendPhase::Drained
        } else {
            BackendPhase::Draining
        }
    }

    /// Returns the progress as a sentence.
    pub fn why(&self) -> String {
        let end_action = if self.action.as_deref() == Some("reset") { "reset" } else { "moved" };
        if self.is_out {
            return "set by the configuration: its flows are reset".to_owned();
        }
        if self.is_over {
            return format!("drain timeout reached: the remaining flows were {end_action}");
        }
        let unreported: Vec<String> = self.unreported_nodes.iter().map(|node| name(*node)).collect();
        if self.flows == 0 && !unreported.is_empty() {
            return format!("its flows are not counted yet by {}", unreported.join(", "));
        }
        let mut text = match self.flows {
            0 if self.is_empty => "no active flow left, and no idle client responds".to_owned(),
            0 => "no flow found".to_owned(),
            1 => "1 flow left".to_owned(),
            many => format!("{many} flows left"),
        };
        if !unreported.is_empty() {
            text += &format!(", not counting those of {}", unreported.join(", "));
        }
        if let Some(ms) = self.untracked_for_ms {
            text += &format!("; idle connections that no node tracks may show up for another {}", rounded_duration(ms));
        }
        if let Some(ms) = self.timeout_in_ms.filter(|_| !self.is_empty) {
            text += &format!("; the rest will be {end_action} in {}", rounded_duration(ms));
        }
        text
    }
}

impl BackendDrains {
    /// Updates the progress of all drains. Returns the changes.
    pub fn step(&mut self, input: &DrainInput<'_>, now: Time) -> Vec<Event> {
        if self.peers.iter().any(|peer| !input.peers.contains(peer)) {
            self.lost_peer_at = Some(now);
        }
        self.peers = input.peers.to_vec();
        // A lost peer's flows are in no count until the nodes that take them over have scanned again.
        let is_count_outdated = self.lost_peer_at.is_some_and(|at| self.scan.began_at < at + TAKEOVER_TIME);

        self.update_stateless_pools(input.catalog, now);

        let mut before = std::mem::take(&mut self.all);
        let mut events = Vec::new();
        // Removed backends come first, since a renamed one must wait for the flows under its old name.
        let mut backends: Vec<_> =
            input.catalog.backends.iter().filter(|(_, backend)| !backend.admin.is_active()).collect();
        backends.sort_by_key(|(_, backend)| backend.admin != AdminState::Removed);
        let mut removed: HashMap<_, Vec<BackendId>> = HashMap::new();
        for (&id, backend) in backends {
            let mut drain = before.remove(&id).unwrap_or_else(|| Drain::new(backend, now));
            drain.configure(id, backend, input, now);
            drain.own_untracked_until = self.untracked_until(id, &drain, input).filter(|until| now < *until);
            let had_flows = drain.empty_since.is_none();
            // An older scan may have the count of the backend's previous drain.
            let local_flows = self.scan.count(id).filter(|_| drain.is_countable(self.scan.began_at));
            drain.count(local_flows, input, now);
            drain.is_exact &= has_only_tracked_flows(backend, input);
            if had_flows && is_count_outdated {
                drain.empty_since = None;
            }
            let old_names = removed.entry((backend.pool, backend.server)).or_default();
            if backend.admin == AdminState::Removed {
                old_names.push(id);
            } else if !drain.is_over {
                old_names.iter().for_each(|old| drain.include(&self.all[old]));
            }

            let state = drain.state(now);
            if state != drain.reported_state && drain.admin != AdminState::Removed {
                drain.reported_state = state;
                events.push(Event::Drain { backend: drain.name.to_string(), state });
            }
            self.all.insert(id, drain);
        }
        events
    }

    /// Forgets the drains of backends whose configured state has changed. Call it for each new configuration. Otherwise a
    /// new drain would report the result of the previous state until the next step, although connections are open.
    pub fn forget_outdated(&mut self, catalog: &Catalog) {
        self.all.retain(|id, drain| {
            // The removal of a backend only continues its drain.
            let continues = [drain.admin, AdminState::Removed];
            catalog.backends.get(id).is_some_and(|backend| continues.contains(&backend.admin))
        });
    }

    /// Updates `stateless_at`. It forgets a pool that is removed, or whose new mode has ended its connections.
    fn update_stateless_pools(&mut self, catalog: &Catalog, now: Time) {
        self.stateless_at.retain(|id, _| {
            let modes = self.modes.get(id).zip(catalog.pools.get(id));
            modes.is_some_and(|(before, pool)| before.keeps_connections_in(pool.rules.mode))
        });
        self.modes = catalog.pools.iter().map(|(id, pool)| (*id, pool.rules.mode)).collect();

        let stateless = catalog.services.values().filter(|service| service.is_tcp && !service.is_stateful);
        self.stateless_at.extend(stateless.map(|service| (service.pool, now)));
    }

    /// Returns until when idle connections that no node tracks can still reach a backend. `None` if it can have none.
    fn untracked_until(&self, id: BackendId, drain: &Drain, input: &DrainInput<'_>) -> Option<Time> {
        let pool = input.catalog.backends.get(&id)?.pool?;
        // With source NAT, no connection lives without its flow entry.
        let rules = input.overlay.pool_rules(input.catalog, pool).filter(|rules| rules.mode != Mode::Snat)?;
        let began = drain.switched_at?;
        // A full table leaves connections of stateful services untracked too.
        let untracked_at = self.lost_flows_at.max(self.stateless_at.get(&pool).copied());
        let has_lost_flows = untracked_at.is_some_and(|at| began < at + rules.migration_time());
        let may_have_any =
            self.scan.in_maglev_tables.contains(&id) && (rules.has_untracked_connections || has_lost_flows);
        let last_loss = self.lost_flows_at.max(self.lost_peer_at).unwrap_or_default();
        (may_have_any && !drain.is_over).then(|| began.max(last_loss) + rules.migration_time())
    }

    /// Returns when a stateful service may last have had connections without an entry. `now` is the time of the last step.
    pub fn untracked_at(&self, now: Time) -> Option<Time> {
        let became_stateful_at = self.stateless_at.values().copied().filter(|at| *at < now).max();
        became_stateful_at.max(self.lost_flows_at)
    }

    /// Continues with the [`Self::untracked_at`] of the previous agent. It has no effect after the first step.
    pub fn inherit(&mut self, untracked_at: Option<Time>) {
        if self.modes.is_empty() {
            self.note_lost_flows(untracked_at);
        }
    }

    /// Records a time at which open connections may have lost their only entry. It applies to all pools.
    pub fn note_lost_flows(&mut self, at: Option<Time>) {
        self.lost_flows_at = self.lost_flows_at.max(at);
    }

    /// Returns how long ago flows were lost, for the peers. `None` if that cannot delay a drain any more.
    pub fn time_since_lost_flows(&self, catalog: &Catalog, now: Time) -> Option<Duration> {
        let time = now - self.lost_flows_at?;
        catalog.pools.values().any(|pool| time < pool.rules.migration_time()).then_some(time)
    }

    /// Records a scan of the flow tables. `is_incomplete`: they have lost open flows since the last one.
    pub fn handle_scan(&mut self, scan: DrainScan, is_incomplete: bool, now: Time) {
        if is_incomplete || scan.has_expired_pickups {
            self.lost_flows_at = Some(now);
        }
        self.scan = scan;
    }

    /// Returns the progress of a backend, or `None` if it does not drain.
    pub fn status(&self, backend: BackendId, now: Time) -> Option<DrainStatus> {
        self.all.get(&backend).map(|drain| drain.status(now))
    }

    /// Returns the backends whose flows the next scan must count.
    pub fn countable(&self, now: Time) -> impl Iterator<Item = BackendId> {
        self.all.iter().filter(move |(_, drain)| drain.is_countable(now)).map(|(id, _)| *id)
    }

    /// Returns whether a drain has just begun, and lacks the count of a node. An operator may be waiting, so scans and
    /// reports must be looked at often.
    pub fn awaits_first_counts(&self, now: Time) -> bool {
        self.of_operators().any(|drain| {
            !drain.unreported.is_empty() && drain.switched_at.is_some_and(|at| now < at + FIRST_COUNT_TIME)
        })
    }

    /// Returns whether a drain waits for the first count of this node, so that a scan must run at once.
    pub fn needs_scan(&self, now: Time) -> bool {
        self.of_operators().any(|drain| drain.local_flows.is_none() && drain.is_countable(now))
    }

    fn of_operators(&self) -> impl Iterator<Item = &Drain> {
        self.all.values().filter(|drain| drain.admin == AdminState::Draining)
    }

    /// Returns for how long this node expects untracked connections on each backend, for its peers.
    pub fn own_untracked_times(&self, now: Time) -> impl Iterator<Item = (&BackendName, Duration)> {
        self.all.values().filter_map(move |drain| Some((&drain.name, drain.own_untracked_until? - now)))
    }

    /// Returns the flows that this node has counted, for its peers.
    pub fn own_counts(&self) -> impl Iterator<Item = (&BackendName, FlowCount)> {
        self.all.values().filter_map(|drain| Some((&drain.name, drain.local_flows?)))
    }
}
