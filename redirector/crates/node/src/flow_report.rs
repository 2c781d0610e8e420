//! What a node learns about backends from its own flows, and sends to its peers every second.
//!
//! Health check results are put to a vote. These observations cannot be, since a single node may see all flows of a
//! service, or all its replies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use redirector_policy::backend::catalog::{BackendId, BackendName, Catalog, ServiceId};
use redirector_policy::backend::drain::FlowCount;
use redirector_policy::state::LogIndex;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

/// How long a peer's report is valid. Empty reports are not sent.
const VALID_FOR: Duration = Duration::from_secs(5);

/// A report is assumed to be this old on arrival. Nodes relay [`FlowReport::lost_flows_ago_s`] to each other: without
/// this margin, each network delay and rounding would make the loss look more recent, and it would never expire.
const DELAY_MAX: Duration = Duration::from_secs(5);

/// The report of one node. It refers to objects by name, since ids differ between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowReport {
    /// Number of its flows on each draining backend, by pool and backend. The sum of all nodes is the cluster's count.
    pub draining: BTreeMap<String, BTreeMap<String, u64>>,
    /// Those on which it has a copy of another node's flow that may be open, by pool.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub with_copies: BTreeMap<String, BTreeSet<String>>,
    /// Log index of the state in its maps. `None` without any count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub installed: Option<LogIndex>,
    /// For how many more seconds these backends may have connections without a flow entry, by pool and backend.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub untracked_for_s: BTreeMap<String, BTreeMap<String, u32>>,
    /// Seconds since open connections may last have lost their entries, on any node. Nodes relay this value, so it
    /// survives their reboots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_flows_ago_s: Option<u32>,
    /// What its passive check has ejected.
    pub ejections: Vec<Ejection>,
    /// Total of the replies that it has translated in mode `nat`, by pool and backend. Backends without any are left out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nat_replies: BTreeMap<String, BTreeMap<String, u64>>,
}

/// A backend that the new flows of a service must avoid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ejection {
    /// Name of the backend's pool.
    pub pool: String,
    /// Name of the backend.
    pub backend: String,
    /// Name of the service.
    pub service: String,
}

impl Ejection {
    pub(crate) fn new(catalog: &Catalog, backend: BackendId, service: ServiceId) -> Option<Self> {
        let BackendName { pool, backend } = catalog.backends.get(&backend)?.name.clone();
        Some(Self { pool, backend, service: catalog.services.get(&service)?.name.clone() })
    }

    /// Returns `None` if the sender runs a configuration with other names.
    pub(crate) fn ids(&self, catalog: &Catalog) -> Option<(BackendId, ServiceId)> {
        let mut backends = catalog.backends_of(catalog.pool_id(&self.pool)?);
        let (backend, _) = backends.find(|(_, backend)| backend.name.backend == self.backend)?;
        let (service, _) = catalog.services.iter().find(|(_, service)| service.name == self.service)?;
        Some((backend, *service))
    }
}

/// The last report of each peer, and when it arrived.
#[derive(Clone, Debug, Default)]
pub struct PeerFlowReports(BTreeMap<NodeId, (Time, Arc<FlowReport>)>);

impl PeerFlowReports {
    /// Replaces a peer's report.
    pub fn insert(&mut self, peer: NodeId, report: FlowReport, now: Time) {
        self.0.insert(peer, (now, Arc::new(report)));
    }

    /// Returns the count that a peer has lately reported for a draining backend, if it had installed the log index `since`.
    pub fn draining_flows(&self, peer: NodeId, backend: &BackendName, since: LogIndex, now: Time) -> Option<FlowCount> {
        let BackendName { pool, backend } = backend;
        let report = self.recent(peer, now).filter(|report| report.installed.unwrap_or_default() >= since)?;
        let own = *report.draining.get(pool)?.get(backend)?;
        Some(FlowCount { own, has_copies: report.with_copies.get(pool).is_some_and(|names| names.contains(backend)) })
    }

    /// Returns for how long a peer has lately expected untracked connections on a draining backend.
    pub(crate) fn untracked_for(&self, peer: NodeId, backend: &BackendName, now: Time) -> Option<Duration> {
        let seconds = *self.recent(peer, now)?.untracked_for_s.get(&backend.pool)?.get(&backend.backend)?;
        Some(Duration::from_secs(seconds.into()))
    }

    /// Returns the last time at which flows were lost, as far as the peers know.
    pub(crate) fn lost_flows_at(&self) -> Option<Time> {
        let times = self.0.values().filter_map(|(arrived_at, report)| {
            Some(*arrived_at - DELAY_MAX - Duration::from_secs(report.lost_flows_ago_s?.into()))
        });
        times.max()
    }

    /// Returns the ejections that any peer has lately reported.
    pub fn ejections(&self, now: Time) -> Vec<Ejection> {
        self.0.keys().filter_map(|peer| self.recent(*peer, now)).flat_map(|report| report.ejections.clone()).collect()
    }

    /// Returns the total of a backend's replies that the peers have translated.
    pub(crate) fn nat_replies(&self, name: &BackendName) -> u64 {
        let counts = self.0.values().filter_map(|(_, report)| report.nat_replies.get(&name.pool)?.get(&name.backend));
        counts.copied().fold(0, u64::saturating_add)
    }

    /// Returns when a peer's last report has arrived.
    pub(crate) fn arrived_at(&self, peer: NodeId) -> Time {
        self.0.get(&peer).map_or(Time::ZERO, |(at, _)| *at)
    }

    fn recent(&self, peer: NodeId, now: Time) -> Option<&FlowReport> {
        let (arrived_at, report) = self.0.get(&peer)?;
        (now - *arrived_at <= VALID_FOR).then_some(&**report)
    }
}
