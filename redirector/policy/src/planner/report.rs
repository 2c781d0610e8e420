//! What nodes report to the leader.

use std::collections::{BTreeMap, BTreeSet};

use redirector_base::node::NodeId;
use serde::{Deserialize, Serialize};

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
    /// Incarnation of the node.
    pub incarnation: u64,
    /// The nodes that it suspects.
    pub suspects: BTreeSet<NodeId>,
    /// The nodes whose data plane replies, but whose agent has been silent for too long.
    pub silent: BTreeSet<NodeId>,
    /// The nodes whose heartbeats ask to move their slots away.
    pub unhealthy_peers: BTreeSet<NodeId>,
    /// The share of slots that its health allows, in quarters.
    pub share: u8,
    /// Log index of the state in its data plane.
    pub installed: LogIndex,
    /// It has the flows of all slots that list it and have not changed since this log index.
    pub resynced: LogIndex,
    /// Entries with flows that are not on their current backend, by pool. A missing pool has not been checked since the
    /// installed state, or all its migrating entries may have such flows.
    pub entries_with_old_flows: BTreeMap<String, EntrySet>,
    /// Backends without a working path from this node, by pool.
    pub dead: BTreeMap<String, BTreeSet<String>>,
    /// Whether it is draining, and neither holds nor announces a VIP any more.
    pub has_withdrawn: bool,
    /// Its name.
    pub name: String,
    /// The cluster versions that it supports.
    pub versions: SupportedVersions,
    /// Log index of the last step that it has taken in a replacement of the CA.
    pub ca_step: LogIndex,
    /// How far it is, if it has the turn in a rolling upgrade.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub turn: Option<TurnReport>,
    /// The backends in `dead` whose hosts refuse connections.
    pub refusing: BTreeMap<String, BTreeSet<String>>,
    /// The backends in `dead` whose hosts answer nothing.
    pub unreachable: BTreeMap<String, BTreeSet<String>>,
    /// Backends that pass all their checks, by pool: only joining ones, and those of pools with `one_active`.
    pub verified: BTreeMap<String, BTreeSet<String>>,
    /// The services that it diverts, and whether it could stop that.
    pub diverted: BTreeMap<String, bool>,
    /// Removed backends that may still have flows on this node, by pool.
    pub removed: BTreeMap<String, BTreeSet<String>>,
}

/// What a member says about a step of its turn in a rolling upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnReport {
    /// Id of the turn.
    pub turn: LogIndex,
    /// The step.
    pub step: Step,
    /// How far it is.
    pub outcome: TurnOutcome,
}

/// How far a step of a turn is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TurnOutcome {
    /// It takes its time.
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
            silent: BTreeSet::new(),
            unhealthy_peers: BTreeSet::new(),
            share: FULL_SHARE,
            installed: LogIndex::NONE,
            resynced: LogIndex::NONE,
            entries_with_old_flows: BTreeMap::new(),
            dead: BTreeMap::new(),
            has_withdrawn: false,
            name: String::new(),
            versions: SupportedVersions::OWN,
            ca_step: LogIndex::NONE,
            turn: None,
            refusing: BTreeMap::new(),
            unreachable: BTreeMap::new(),
            verified: BTreeMap::new(),
            diverted: BTreeMap::new(),
            removed: BTreeMap::new(),
        }
    }
}

impl NodeReport {
    /// Returns the part that counts if a witness sends it. A witness has no say about nodes and backends.
    #[must_use]
    pub fn of_witness(self) -> Self {
        Self { name: self.name, versions: self.versions, ca_step: self.ca_step, turn: self.turn, ..Self::default() }
    }

    /// Encodes the report.
    pub fn seal(&self, cluster: u32) -> Vec<u8> {
        codec::seal(Kind::Report, cluster.into(), self)
    }

    /// Decodes a report.
    ///
    /// # Errors
    /// [`FrameError`].
    pub fn open(cluster: u32, bytes: &[u8]) -> Result<Self, FrameError> {
        codec::open(Kind::Report, cluster.into(), bytes)
    }
}
