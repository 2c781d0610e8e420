//! The status of a [standby group](super) for the API and `redirector get groups`.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_types::node::NodeId;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Condition, Copies, NoRecovery, Report, View, describe_choices, recoverable};

/// An instance is absent if it has not reported for this long, or for its lease if that is longer.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupStatus {
    /// Its name, which is that of its pool.
    pub name: String,
    /// The fencing token of the last active instance. 0 if there has been none.
    pub token: u64,
    /// Length of its lease.
    pub lease_ms: u64,
    /// Name of the node that should take over, during a switchover.
    pub successor: Option<String>,
    /// Its instances.
    pub instances: Vec<InstanceStatus>,
    /// Set if no copy of its files is promoted without an operator: why, and what each choice loses.
    pub choices: Option<String>,
}

/// One instance of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InstanceStatus {
    /// Name of its node.
    pub node: String,
    /// What it does.
    pub role: InstanceRole,
    /// Whether its node or backend drains, so that it is active only if no other instance can be.
    pub is_last_resort: bool,
    /// Size of the changes that it has not acknowledged. `None` unless the active instance replicates to it.
    pub lag_bytes: Option<u64>,
    /// Age of the oldest of them.
    pub lag_ms: Option<u64>,
    /// How far it is through the files that differ, while it syncs.
    pub synced_percent: Option<u8>,
    /// How much of the files has differed, and was copied to it when it connected.
    pub copied_bytes: Option<u64>,
    /// How often damaged files were repaired, since the start of its supervisor.
    pub repairs: u32,
    /// Whether it keeps files that a resync has replaced, in `set-aside` of its storage.
    pub has_set_aside: bool,
    /// Size of its checkpoints.
    pub checkpoint_bytes: Option<u64>,
    /// What is wrong with it.
    pub problem: Option<String>,
}

/// What an instance does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum InstanceRole {
    /// It has the lease, and its application serves.
    Active,
    /// It has the lease, and its application does not serve yet.
    Starting,
    /// It has every acknowledged change, so it can be promoted.
    Standby,
    /// It gets what it has missed.
    Syncing,
    /// It may have missed changes, and gets none.
    Stale,
    /// Its resync was interrupted, so its files are a mix of two states.
    Inconsistent,
    /// Its files differ from their checksums, or some are missing.
    Damaged,
    /// Its supervisor does not respond.
    Absent,
}

impl InstanceRole {
    /// Returns the word for it, as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Starting => "starting",
            Self::Standby => "standby",
            Self::Syncing => "syncing",
            Self::Stale => "stale",
            Self::Inconsistent => "inconsistent",
            Self::Damaged => "damaged",
            Self::Absent => "absent",
        }
    }
}

/// What the last request of an instance has said.
pub struct LastRequest {
    /// What the instance says about itself.
    pub report: Report,
    /// Whether it has renewed a lease. A restarted supervisor does not renew that of its predecessor.
    pub renews: bool,
    /// When the voter received it.
    pub at: Time,
}

impl LastRequest {
    fn is_recent(&self, view: &View, now: Time) -> bool {
        now - self.at < REPORT_TIMEOUT.max(view.lease)
    }
}

/// Returns the copies of the files that instances with this view have reported.
pub fn copies(view: &View, requests: &BTreeMap<NodeId, LastRequest>, now: Time) -> Copies {
    let is_current =
        |request: &LastRequest| request.is_recent(view, now) && request.report.revision == view.record.revision;
    let current = requests.iter().filter(|(node, request)| view.hosts.contains_key(node) && is_current(request));
    current.filter_map(|(node, request)| Some((*node, (request.report.copy, request.report.files?)))).collect()
}

fn role(view: &View, node: NodeId, request: &LastRequest, is_connected: bool) -> InstanceRole {
    let record = &view.record;
    let report = &request.report;
    let is_in_sync = record.in_sync.get(&node) == Some(&report.copy);
    if is_in_sync && record.holder_node() == Some(node) {
        match (record.is_serving, request.renews) {
            (false, _) => return InstanceRole::Starting,
            (true, true) => return InstanceRole::Active,
            (true, false) => {}
        }
    }
    match report.files.map(|files| files.condition).unwrap_or_default() {
        _ if is_connected && !is_in_sync => InstanceRole::Syncing,
        Condition::Inconsistent => InstanceRole::Inconsistent,
        Condition::Damaged => InstanceRole::Damaged,
        Condition::Consistent if is_in_sync => InstanceRole::Standby,
        Condition::Consistent => InstanceRole::Stale,
    }
}

impl GroupStatus {
    /// Joins the committed record with the last request of each instance.
    pub fn of(name: &str, view: &View, requests: &BTreeMap<NodeId, LastRequest>, now: Time) -> Self {
        let View { record, lease, hosts, .. } = view;
        let request = |node: NodeId| requests.get(&node).filter(|it| it.is_recent(view, now));
        let report = |node: NodeId| request(node).map(|request| &request.report);
        let of_holder = record.holder_node().and_then(report);
        let instances = hosts.iter().map(|(&node, host)| {
            let report = report(node);
            let progress = of_holder.and_then(|holder| holder.standbys.get(&node));
            let role = request(node).map_or(InstanceRole::Absent, |it| role(view, node, it, progress.is_some()));
            let syncing = progress.filter(|_| role == InstanceRole::Syncing);
            InstanceStatus {
                node: host.name.clone(),
                role,
                is_last_resort: host.is_last_resort,
                lag_bytes: progress.map(|progress| progress.lag_bytes),
                lag_ms: progress.map(|progress| progress.lag_ms),
                synced_percent: syncing
                    .map(|it| (it.compared_bytes as f64 * 100.0 / it.total_bytes.max(1) as f64) as u8),
                copied_bytes: progress.map(|progress| progress.copied_bytes),
                repairs: report.map_or(0, |report| report.repairs),
                has_set_aside: report.is_some_and(|report| report.has_set_aside),
                checkpoint_bytes: report.map(|report| report.checkpoint_bytes),
                problem: report.and_then(|report| report.problem.clone()),
            }
        });

        let copies = copies(view, requests, now);
        let is_held = record.holder_node().and_then(request).is_some_and(|request| request.renews);
        let choices = match recoverable(view, &copies) {
            _ if is_held || copies.is_empty() => None,
            Ok(_) | Err(NoRecovery::NotNeeded) => None,
            Err(NoRecovery::WaitsFor(node)) => Some(describe_choices(name, view, &copies, Some(node))),
            Err(NoRecovery::NeedsOperator) => Some(describe_choices(name, view, &copies, None)),
        };
        Self {
            choices,
            name: name.to_owned(),
            token: record.token.0,
            lease_ms: lease.as_millis() as u64,
            successor: record.successor.and_then(|it| hosts.get(&it.node)).map(|host| host.name.clone()),
            instances: instances.collect(),
        }
    }

    /// Returns the instance that serves.
    pub fn active(&self) -> Option<&InstanceStatus> {
        self.instances.iter().find(|instance| instance.role == InstanceRole::Active)
    }
}
