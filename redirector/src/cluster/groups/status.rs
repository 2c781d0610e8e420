//! A group as users see it.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_base::clock::Time;
use redirector_base::node::NodeId;
use redirector_standby::lease::{Report, View};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An instance whose last report is older than this and than its lease is absent.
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
    /// Its instances.
    pub instances: Vec<InstanceStatus>,
}

/// One instance of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InstanceStatus {
    /// Name of its node.
    pub node: String,
    /// What it does.
    pub role: InstanceRole,
    /// Whether its node or backend drains, so that it is active only if no other instance can be.
    pub is_resting: bool,
    /// Size of the changes that it has not acknowledged. `None` unless the active instance replicates to it.
    pub lag_bytes: Option<u64>,
    /// Age of the oldest of them.
    pub lag_ms: Option<u64>,
    /// How much of the files it has compared, while it syncs.
    pub synced_percent: Option<u8>,
    /// How much of the files has differed, and was copied to it when it connected.
    pub copied_bytes: Option<u64>,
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
    /// Its supervisor does not answer.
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
            Self::Absent => "absent",
        }
    }
}

/// What the last request of an instance has said.
pub(super) struct LastRequest {
    pub(super) report: Report,
    /// Whether it has renewed a lease. A restarted supervisor does not renew that of its predecessor.
    pub(super) renews: bool,
    pub(super) at: Time,
}

impl GroupStatus {
    pub(super) fn of(name: &str, view: &View, requests: &BTreeMap<NodeId, LastRequest>, now: Time) -> Self {
        let View { record, lease, hosts, .. } = view;
        let request = |node: NodeId| requests.get(&node).filter(|it| now - it.at < REPORT_TIMEOUT.max(*lease));
        let report = |node: NodeId| request(node).map(|request| &request.report);
        let of_holder = record.holder_node().and_then(report);
        let instances = hosts.iter().map(|(&node, host)| {
            let (report, progress) = (report(node), of_holder.and_then(|holder| holder.standbys.get(&node)));
            let role = match report {
                None => InstanceRole::Absent,
                Some(report) if record.in_sync.get(&node) != Some(&report.copy) && progress.is_some() => {
                    InstanceRole::Syncing
                }
                Some(report) if record.in_sync.get(&node) != Some(&report.copy) => InstanceRole::Stale,
                Some(_) if record.holder_node() != Some(node) => InstanceRole::Standby,
                Some(_) if !record.is_serving => InstanceRole::Starting,
                Some(_) if request(node).is_some_and(|request| request.renews) => InstanceRole::Active,
                Some(_) => InstanceRole::Standby,
            };
            let syncing = progress.filter(|_| role == InstanceRole::Syncing);
            InstanceStatus {
                node: host.name.clone(),
                role,
                is_resting: host.is_resting,
                lag_bytes: progress.map(|progress| progress.lag_bytes),
                lag_ms: progress.map(|progress| progress.lag_ms),
                synced_percent: syncing
                    .map(|it| (it.compared_bytes as f64 * 100.0 / it.total_bytes.max(1) as f64) as u8),
                copied_bytes: progress.map(|progress| progress.copied_bytes),
                checkpoint_bytes: report.map(|report| report.checkpoint_bytes),
                problem: report.and_then(|report| report.problem.clone()),
            }
        });
        Self {
            name: name.to_owned(),
            token: record.token.0,
            lease_ms: lease.as_millis() as u64,
            instances: instances.collect(),
        }
    }

    /// Returns the instance that serves.
    pub fn active(&self) -> Option<&InstanceStatus> {
        self.instances.iter().find(|instance| instance.role == InstanceRole::Active)
    }
}
