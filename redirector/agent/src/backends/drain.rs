//! Progress of draining backends: flows left on this node and on all nodes, the estimated end, and the timeout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use redirector_base::clock::Time;
use redirector_base::event_log::{EventLog, Kind};
use redirector_base::node::{NodeId, name};
use redirector_config::{BackendState, Config, DownAction, PoolConfig};
use redirector_dataplane::desired::DesiredTables;
use redirector_ebpf::tables::AliveNodes;
use redirector_ebpf::tables::names::kind;
use redirector_policy::state::{ClusterState, DRAIN_PARTS, MigrationPhase};
use serde::{Deserialize, Serialize};

use super::drain_counts::{DrainFlowCounts, PeerDrainCounts};
use super::drain_estimate::DrainEstimator;
use crate::member::connections::PeerMessaging;

/// Interval of the flow counts while a backend drains.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// How long after the change of its pool the flows of a draining backend are counted. Before, some of them may not have
/// sent a packet to their slots' owners, who count them.
const COUNTED_AFTER: Duration = Duration::from_secs(2);

/// How long no flow must be found until a backend counts as drained. When a slot gets another owner, neither the old
/// one nor the new one may count its flows for a moment.
const EMPTY_FOR: Duration = Duration::from_secs(3);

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
    /// Estimated time until the last flow ends, in ms, from the last minutes. `None` if no flow has ended yet or the
    /// backend has not been draining long enough.
    pub empty_in_ms: Option<u64>,
    /// Time until the drain timeout, in ms. `None` without a timeout.
    pub timeout_in_ms: Option<u64>,
    /// Estimated number of flows left at the timeout.
    pub flows_left_at_timeout: Option<u64>,
    /// What happens to these flows: `reset` or `rehash`.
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
    pool: String,
    name: String,
    /// When this node learned of the drain.
    since: Time,
    /// Parts of the timeout that have passed by the committed state, and when this node learned that.
    parts: (u8, Time),
    deadline: Option<Duration>,
    end_action: DownAction,
    is_over: bool,
    is_out: bool,
    /// Whether the configuration no longer has the backend.
    is_removed: bool,
    /// When this node learned that all nodes follow the change of the pool.
    followed: Option<Time>,
    /// Flows on this node. `None` before they are counted.
    here: Option<u64>,
    /// Since when no flow was found.
    empty_since: Option<Time>,
    estimator: DrainEstimator,
    unreported: Vec<NodeId>,
    /// State that was last written to the event log.
    noted: DrainState,
}

/// How far a backend has drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DrainState {
    Draining,
    Empty,
    Over,
}

/// All draining backends, by id.
#[derive(Debug, Default)]
pub(crate) struct BackendDrains {
    all: BTreeMap<u16, Drain>,
    /// Flows of draining backends that this node serves, by the last scan of the flow tables.
    served: BTreeMap<u16, u64>,
    counted: Option<Time>,
    /// The pools and the state of the registry when no backend drained. It is not necessary to look at them again.
    without_drains: Option<(Vec<Arc<PoolConfig>>, u64)>,
}

impl Drain {
    fn new(pool: &str, name: &str, time: Time) -> Self {
        Self {
            pool: pool.to_owned(),
            name: name.to_owned(),
            since: time,
            parts: (0, time),
            deadline: None,
            end_action: DownAction::Keep,
            is_over: false,
            is_out: false,
            is_removed: false,
            followed: None,
            here: None,
            empty_since: None,
            estimator: DrainEstimator::default(),
            unreported: Vec::new(),
            noted: DrainState::Draining,
        }
    }

    fn status(&self, time: Time) -> DrainStatus {
        let left = self.deadline.filter(|_| !self.is_over).map(|deadline| self.left(deadline, time));
        let estimate = |of: Option<Duration>| of.map(|time| time.as_millis() as u64);
        DrainStatus {
            flows: self.estimator.flows().unwrap_or(0),
            flows_here: self.here.unwrap_or(0),
            unreported_nodes: self.unreported.clone(),
            is_empty: self.is_empty(time),
            empty_in_ms: estimate(self.estimator.time_to_empty()).filter(|_| self.unreported.is_empty()),
            timeout_in_ms: estimate(left),
            flows_left_at_timeout: left
                .and_then(|left| self.estimator.left_after(left))
                .filter(|_| self.unreported.is_empty()),
            action: self
                .deadline
                .map(|_| if self.end_action == DownAction::Reset { "reset" } else { "rehash" }.to_owned()),
            is_over: self.is_over,
            is_out: self.is_out,
        }
    }

    /// Returns the time until the timeout.
    fn left(&self, deadline: Duration, time: Time) -> Duration {
        let (parts, since) = self.parts;
        let gone = deadline / u32::from(DRAIN_PARTS) * u32::from(parts);
        // The next part may be late, and counts only once it is committed.
        let more = (time - since).min(deadline / u32::from(DRAIN_PARTS));
        let gone = if parts == 0 { time - self.since } else { gone + more };
        deadline.saturating_sub(gone)
    }

    /// Returns whether all flows have ended.
    fn is_empty(&self, time: Time) -> bool {
        self.empty_since.is_some_and(|since| time - since >= EMPTY_FOR)
    }

    fn state(&self, time: Time) -> DrainState {
        match self.is_over {
            true => DrainState::Over,
            false if self.is_empty(time) => DrainState::Empty,
            false => DrainState::Draining,
        }
    }
}

impl DrainStatus {
    /// Returns the state as one word.
    pub fn state(&self) -> &'static str {
        match self.is_over || self.is_empty {
            _ if self.is_out => "out",
            true => "drained",
            false => "draining",
        }
    }

    /// Returns the progress as a sentence.
    pub(crate) fn why(&self) -> String {
        let about = |ms: u64| humantime::format_duration(Duration::from_secs(ms.div_ceil(1000))).to_string();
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
            0 if self.is_empty => "no active flow left".to_owned(),
            0 => "no flow found".to_owned(),
            1 => "1 flow left".to_owned(),
            many => format!("{many} flows left"),
        };
        if !unreported.is_empty() {
            text += &format!(", not counting those of {}", unreported.join(", "));
        }
        if let Some(ms) = self.empty_in_ms.filter(|_| self.flows > 0) {
            text += &format!(", the last ends in about {}", about(ms));
        }
        if let Some(ms) = self.timeout_in_ms.filter(|_| self.flows > 0 || !unreported.is_empty()) {
            let left = self.flows_left_at_timeout.map_or_else(|| "the rest".to_owned(), |left| format!("about {left}"));
            text += &format!("; {left} will be {end_action} in {}", about(ms));
        }
        text
    }
}

impl BackendDrains {
    /// Returns the progress of a backend, or `None` if it does not drain.
    pub(crate) fn status(&self, backend: u16) -> Option<DrainStatus> {
        self.all.get(&backend).map(|drain| drain.status(Time::now()))
    }

    /// Updates the progress of draining backends, and sends the number of flows left on this node to its peers.
    pub(crate) fn update(
        &mut self,
        config: &Config,
        desired: &DesiredTables,
        state: &ClusterState,
        alive: &AliveNodes,
        messaging: Option<&PeerMessaging>,
        event_log: &EventLog,
    ) {
        let time = Time::now();
        if self.counted.is_some_and(|at| time - at < COUNT_INTERVAL) {
            return;
        }
        self.counted = Some(time);
        self.configure(config, desired, state, time);
        if self.all.is_empty() {
            return;
        }
        let members = config.members.iter().map(|member| member.id);
        let peers: Vec<NodeId> = members.filter(|id| *id != config.node.id && alive.is_alive(id.0)).collect();
        self.count(config.node.id, &peers, messaging.map(PeerMessaging::drain_counts), time);
        if let Some(messaging) = messaging {
            messaging.send_drain_counts(config, &self.own_counts());
        }
        self.log_changes(event_log, time);
    }

    /// Updates the list of draining backends and their timeouts.
    fn configure(&mut self, config: &Config, desired: &DesiredTables, state: &ClusterState, time: Time) {
        let registry = desired.registry.changes();
        let is_known = |(pools, at): &(Vec<Arc<PoolConfig>>, u64)| *at == registry && *pools == config.pools;
        if self.without_drains.as_ref().is_some_and(is_known) {
            return;
        }
        let mut all = BTreeMap::new();
        for pool in &config.pools {
            for backend in pool.backends.iter().filter(|backend| backend.state != BackendState::Active) {
                let Some(id) = desired.backend_id(&pool.name, &backend.name) else { continue };
                let new = || Drain::new(&pool.name, &backend.name, time);
                let mut drain = self.all.remove(&id).filter(|drain| !drain.is_removed).unwrap_or_else(new);
                drain.is_out = backend.state == BackendState::Out;
                (drain.deadline, drain.end_action) = match drain.is_out {
                    true => (Some(Duration::ZERO), DownAction::Reset),
                    false => (pool.health.drain_timeout, pool.health.on_drain_timeout),
                };
                let parts = state.drains.get(&pool.name).and_then(|parts| parts.get(&backend.name));
                let parts = parts.copied().unwrap_or(0);
                if parts != drain.parts.0 {
                    drain.parts = (parts, time);
                }
                drain.is_over = state.drained(&pool.name).any(|name| *name == backend.name);
                all.insert(id, drain);
            }
        }
        for (id, _) in desired.removed_backends() {
            let name = desired.registry.name(kind::BACKEND, id.into()).and_then(|name| name.split_once('/'));
            let Some((pool, backend)) = name else { continue };
            let before = self.all.remove(&id).filter(|drain| drain.is_removed);
            let new = || Drain { is_removed: true, ..Drain::new(pool, backend, time) };
            all.insert(id, before.unwrap_or_else(new));
        }
        for drain in all.values_mut() {
            let is_followed = state.pools.get(&drain.pool).is_none_or(|pool| pool.phase() != MigrationPhase::Announced);
            drain.followed = drain.followed.or(is_followed.then_some(time));
        }
        self.without_drains = all.is_empty().then(|| (config.pools.clone(), registry));
        self.all = all;
    }

    /// Returns the backends whose flows can be counted.
    pub(crate) fn countable(&self) -> impl Iterator<Item = u16> {
        let time = Time::now();
        let is_countable = move |(_, drain): &(&u16, &Drain)| {
            !drain.is_over && drain.followed.is_some_and(|at| time - at >= COUNTED_AFTER)
        };
        self.all.iter().filter(is_countable).map(|(id, _)| *id)
    }

    /// Sets the number of flows that this node serves, by backend.
    pub(crate) fn set_served(&mut self, served: BTreeMap<u16, u64>) {
        self.served = served;
    }

    /// Updates the flows left, with those on the peers from `drain_counts`.
    fn count(&mut self, me: NodeId, peers: &[NodeId], drain_counts: Option<&PeerDrainCounts>, time: Time) {
        let instant = Time::now();
        for (id, drain) in &mut self.all {
            drain.here = if drain.is_over { Some(0) } else { self.served.get(id).copied() };
            let of =
                |node: &NodeId| drain_counts.and_then(|counts| counts.of(*node, &drain.pool, &drain.name, instant));
            // A node forgets a removed backend when it has no flows on it.
            let is_unreported = |node: &NodeId| !drain.is_removed && of(node).is_none();
            drain.unreported = peers.iter().copied().filter(is_unreported).collect();
            drain.unreported.extend(drain.here.is_none().then_some(me));
            let sum = peers.iter().filter_map(of).fold(drain.here.unwrap_or(0), u64::saturating_add);
            let has_none = sum == 0 && drain.unreported.is_empty();
            drain.empty_since = has_none.then(|| drain.empty_since.unwrap_or(time));
            // A peer that starts to report would look like new flows and spoil the estimate.
            if !drain.unreported.is_empty() {
                drain.estimator = DrainEstimator::default();
            }
            drain.estimator.note(sum, time);
        }
    }

    fn own_counts(&self) -> DrainFlowCounts {
        let mut counts = DrainFlowCounts::default();
        for drain in self.all.values() {
            let here = drain.here.map(|here| (drain.name.clone(), here));
            counts.0.entry(drain.pool.clone()).or_default().extend(here);
        }
        counts
    }

    /// Writes changes to the event log.
    fn log_changes(&mut self, event_log: &EventLog, time: Time) {
        for drain in self.all.values_mut().filter(|drain| !drain.is_removed) {
            let state = drain.state(time);
            if std::mem::replace(&mut drain.noted, state) == state {
                continue;
            }
            let (name, end_action) = (format!("{}/{}", drain.pool, drain.name), drain.end_action);
            let what = match state {
                DrainState::Draining => format!("{name} has flows again while it drains"),
                DrainState::Over if drain.is_out => format!("{name} is out: its flows are reset"),
                DrainState::Empty => format!("{name} is drained: no flows left"),
                DrainState::Over if end_action == DownAction::Reset => {
                    format!("{name}: drain timeout reached, the remaining flows are reset")
                }
                DrainState::Over => {
                    format!("{name}: drain timeout reached, the remaining flows move to other backends")
                }
            };
            tracing::info!("{what}");
            event_log.note(Kind::Backend, None, what);
        }
    }
}
