//! The reports that all members send to the Raft leader. The [planner](super) bases its proposals on them.

use std::collections::{BTreeMap, BTreeSet};

use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use crate::access::KeyHash;
use crate::backend::check_result::CheckResult;
use crate::backend::verdict::{BackendVerdict, ServerState};
use crate::codec;
use crate::codec::{FrameError, Kind};
use crate::slots::FULL_SHARE;
use crate::state::{EntrySet, LogIndex, Step};
use crate::version::SupportedVersions;

/// A node's report to the leader, sent periodically and after each change.
///
/// The leader may run another version. It ignores unknown fields, and takes defaults for missing ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// Grows each time the node loses its maps.
    pub incarnation: u64,
    /// The nodes that it suspects.
    pub suspects: BTreeSet<NodeId>,
    /// The nodes whose data plane replies, but whose agent has been inactive for too long.
    pub unreachable_agents: BTreeSet<NodeId>,
    /// The nodes whose heartbeats ask to move their slots away.
    pub unhealthy_peers: BTreeSet<NodeId>,
    /// The share of slots that its health allows, in quarters.
    pub share: u8,
    /// Log index of the state in its data plane.
    pub installed: LogIndex,
    /// It has the flows of all slots that list it and have not changed since this log index.
    pub resynced: LogIndex,
    /// Whether it returns from a partition, and some peers still lack its flows.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_sending_flows: bool,
    /// Entries with flows that are not on their current backend, by pool. A missing pool has not been checked since the
    /// installed state, or all its migrating entries may have such flows.
    pub entries_with_old_flows: BTreeMap<String, EntrySet>,
    /// Its votes on backends. Most healthy backends are left out.
    pub backends: BackendReports,
    /// Whether it seems to reach no backend at all. Its votes then count only if all nodes abstain.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub abstains: bool,
    /// Whether it is draining, and neither holds nor announces a VIP any more.
    pub has_withdrawn: bool,
    /// Whether it is draining, and still holds or announces one. A new agent reports neither until it knows of the drain.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub serves_while_draining: bool,
    /// The name in its `[node]` table.
    pub name: String,
    /// The cluster versions that it supports.
    pub versions: SupportedVersions,
    /// Log index of the last step that it has taken in a replacement of the CA.
    pub ca_step: LogIndex,
    /// The key that it has created for that replacement, until it uses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_key: Option<KeyHash>,
    /// Its progress, while it is being upgraded in a rolling upgrade.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub turn: Option<TurnReport>,
    /// The services with a pool override, and whether it could end each.
    pub overridden: BTreeMap<String, bool>,
    /// The `overridden` services that have lost a scheduler.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub formerly_scheduled: BTreeSet<String>,
}

/// Reports by the names of pool and backend. A missing backend has the default report.
pub type BackendReports = BTreeMap<String, BTreeMap<String, BackendReport>>;

/// A node's vote on a backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendReport {
    /// The combined result of the checks. Only joining backends, and those whose role the leader must know, are reported
    /// as healthy.
    pub result: CheckResult,
    /// The verdict if no path works. `None` also while a new agent has not found that out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verdict: Option<BackendVerdict>,
    /// Whether it is removed, and may still have flows on this node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_removed: bool,
}

/// The votes of several nodes on one backend.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) healthy: usize,
    pub(super) unhealthy: usize,
    pub(super) refusing: usize,
    pub(super) unreachable: usize,
    /// The `unreachable` votes from nodes that know the backend's host to be alive.
    pub(super) filtered: usize,
    /// Votes against it that only repeat an earlier verdict, since the node's checks have no result yet.
    pub(super) unchecked: usize,
    pub(super) removed: usize,
}

impl Tally {
    pub(super) fn of(reports: &[&NodeReport], pool: &str, backend: &str) -> Self {
        let mut tally = Self::default();
        for report in reports.iter().filter_map(|report| report.backends.get(pool)?.get(backend)) {
            tally.healthy += usize::from(report.result == CheckResult::Healthy);
            tally.unhealthy += usize::from(report.result == CheckResult::Unhealthy);
            tally.refusing += usize::from(report.verdict.is_some_and(BackendVerdict::is_refusal));
            tally.unreachable += usize::from(report.verdict.is_some_and(BackendVerdict::is_unreachable));
            tally.filtered += usize::from(report.verdict == Some(BackendVerdict::NotReady(ServerState::Filtered)));
            tally.unchecked += usize::from(report.result == CheckResult::Unhealthy && report.verdict.is_none());
            tally.removed += usize::from(report.is_removed);
        }
        tally
    }
}

/// What a member says about a step of its turn in a rolling upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnReport {
    /// Id of the turn.
    pub turn: LogIndex,
    /// The step that the report is about.
    pub step: Step,
    /// The member's progress in that step.
    pub outcome: TurnOutcome,
}

/// How far a step of a turn is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TurnOutcome {
    /// The step is in progress.
    Working,
    /// It cannot end now, for this reason.
    Waiting(String),
    /// The new binary has passed its check, and the member can restart.
    Ready {
        /// The version of the new binary.
        release: String,
        /// Whether the member must be drained before it restarts.
        needs_drain: bool,
    },
    /// The member runs the new binary already.
    Unchanged {
        /// The version of the new binary.
        release: String,
    },
    /// The step is done.
    Done,
    /// The new binary cannot stay, for this reason.
    Failed(String),
    /// The member runs its old binary again, for this reason.
    RolledBack(String),
}

impl Default for NodeReport {
    fn default() -> Self {
        Self {
            incarnation: 0,
            suspects: BTreeSet::new(),
            unreachable_agents: BTreeSet::new(),
            unhealthy_peers: BTreeSet::new(),
            share: FULL_SHARE,
            installed: LogIndex::NONE,
            resynced: LogIndex::NONE,
            entries_with_old_flows: BTreeMap::new(),
            backends: BackendReports::new(),
            abstains: false,
            is_sending_flows: false,
            has_withdrawn: false,
            serves_while_draining: false,
            name: String::new(),
            versions: SupportedVersions::OWN,
            ca_step: LogIndex::NONE,
            next_key: None,
            turn: None,
            overridden: BTreeMap::new(),
            formerly_scheduled: BTreeSet::new(),
        }
    }
}

impl NodeReport {
    /// Returns the part that counts if a witness sends it. A witness has no say about nodes and backends.
    #[must_use]
    pub fn of_witness(self) -> Self {
        Self {
            name: self.name,
            versions: self.versions,
            ca_step: self.ca_step,
            next_key: self.next_key,
            turn: self.turn,
            ..Self::default()
        }
    }

    /// Returns the pools in which it votes against a backend.
    pub(super) fn failing_pools(&self) -> impl Iterator<Item = &String> {
        let pools = self.backends.iter();
        let failing = pools.filter(|(_, backends)| backends.values().any(|one| one.result == CheckResult::Unhealthy));
        failing.map(|(pool, _)| pool)
    }

    pub fn seal(&self, cluster: u32) -> Vec<u8> {
        codec::seal(Kind::Report, cluster.into(), self)
    }

    pub fn open(cluster: u32, bytes: &[u8]) -> Result<Self, FrameError> {
        codec::open(Kind::Report, cluster.into(), bytes)
    }
}
