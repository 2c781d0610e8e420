//! The commands in the Raft log.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use redirector_config::{BackendConfig, BundleChanges, ConfigVersion};
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::pool::{FailedBackends, MigrationStep, OneActive};
use super::{ContentChange, Drill, DrillResult, LogIndex, NewCa, Origin, RolloutProgress, RolloutRequest};
use crate::access::KeyHash;
use crate::codec;
use crate::codec::{FrameError, Kind};
use crate::lease::{Change, Successor};
use crate::slots::Ranks;
use crate::version::{ClusterVersion, SupportedVersions};

/// A proposed change. The log stores the names of variants and fields, so they must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    /// Changes the configuration.
    Apply(ConfigChange),
    /// Sets the nodes that may hold each VIP, in order of rank.
    PlanVips {
        /// The nodes that may hold each VIP, in order of rank.
        holders: BTreeMap<String, Vec<NodeId>>,
        /// The members and weights that the plan is for.
        weights: BTreeMap<NodeId, u32>,
    },
    /// Moves a VIP group, which `vip` leads, to a node.
    MoveVip { vip: IpAddr, node: NodeId },
    /// Lets a node begin a drill, unless another one has begun since the proposal.
    StartDrill(Drill),
    /// Records the result of the last drill, which is of this node.
    ReportDrill { node: NodeId, result: DrillResult },
    /// Marks a node down. In its slots the nodes behind it move up.
    NodeDown { id: NodeId, incarnation: u64 },
    /// Marks a node as syncing: it is back, or has lost its maps. It owns nothing until it has its flows.
    NodeSyncing { id: NodeId, incarnation: u64 },
    /// Marks a node up, since it has the flows of its slots.
    NodeUp { id: NodeId, incarnation: u64 },
    /// Starts to drain a node.
    Drain(NodeId),
    /// Ends the drain of a node. It may own slots again.
    Undrain(NodeId),
    /// Sets the nodes' relative shares of the slots.
    SetWeights(BTreeMap<NodeId, u32>),
    /// Sets new ranks for consecutive slots, from `first` on.
    MoveSlots {
        first: u32,
        #[serde(with = "codec::packed")]
        ranks: Vec<Ranks>,
    },
    /// Clears the previous owners of slots that have not changed since this log index, except for these nodes.
    ClearPreviousOwners { unchanged_since: LogIndex, except: BTreeSet<NodeId> },
    /// Adds a disk as a learner. Its node becomes a member if it is none.
    Join { id: NodeId, disk: u128, address: String, weight: u32, incarnation: u64 },
    /// Makes a learner a voter.
    Promote { id: NodeId, disk: u128 },
    /// Removes a lost disk from Raft. Its node stays a member.
    RemoveDisk { id: NodeId, disk: u128 },
    /// Removes a member.
    Leave(NodeId),
    /// Completes a drain: the node owns nothing, and is no longer the previous owner of any slot.
    CompleteDrain(NodeId),
    /// Marks a drained node as draining again. It has taken VIPs back as the last resort, so it is not safe to stop.
    ResumeDrain(NodeId),
    /// Sets the backends, by pool, that get no new flows, since they are down on a majority of the nodes. All other
    /// configured backends of these pools get new flows.
    SetDownBackends(BTreeMap<String, FailedBackends>),
    /// Adds a witness's disk as a learner. A witness votes and has no data plane.
    JoinWitness { id: NodeId, disk: u128, address: String },
    /// Sets the slow-start steps of a pool's backends, out of [`SLOW_START_STEPS`](super::SLOW_START_STEPS). All others have their full
    /// weight.
    SetSlowStart { pool: String, steps: BTreeMap<String, u8> },
    /// Sets how many of [`DRAIN_PARTS`](super::DRAIN_PARTS) of their drain time a pool's backends have used. All others
    /// have used none. `version` is that of the configuration that drains them.
    SetDrainProgress { pool: String, version: ConfigVersion, parts: BTreeMap<String, u8> },
    /// Sets the pools in panic mode, each with its share of healthy backends in per cent.
    SetPanicMode(BTreeMap<String, u8>),
    /// Starts to replace the CA, if there is a new one, and then the heartbeat key. `salt` is that of the new key.
    RotateKeys { salt: u128, ca: Option<NewCa> },
    /// Takes the next step of that rotation, if the last one was at log index `since`.
    KeyRotationStep {
        since: LogIndex,
        /// The keys that the members have created to replace their own.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        next_keys: BTreeMap<NodeId, KeyHash>,
    },
    /// Sets the keys with which these members may connect.
    SetMemberKeys(BTreeMap<NodeId, KeyHash>),
    /// Sets the cluster versions that these members support.
    SetSupportedVersions(BTreeMap<NodeId, SupportedVersions>),
    /// Raises the cluster version. Fails unless all members support the new one, also those that are down.
    RaiseClusterVersion(ClusterVersion),
    /// Starts, resumes or aborts a rolling upgrade.
    Rollout(RolloutRequest),
    /// Moves a rolling upgrade on, if its last change was at log index `since`.
    RolloutStep { since: LogIndex, progress: RolloutProgress },
    /// Sets the names of nodes and witnesses.
    SetNames(BTreeMap<NodeId, String>),
    /// Takes the migrations of several pools one step further. A pool that has changed since is skipped.
    PoolSteps(Vec<PoolStep>),
    /// Makes a voter a learner.
    Demote { id: NodeId, disk: u128 },
    /// Sets the previous pools of these services, and whether they have a pool override. `None` removes a service.
    /// `version` is that of the configuration.
    SetPreviousPools { version: ConfigVersion, previous_pools: BTreeMap<String, Option<PreviousPoolUpdate>> },
    /// Gives added backends their share, by pool, since they have passed their first checks.
    AdmitBackends(BTreeMap<String, BTreeSet<String>>),
    /// Sets the backends that the DNS names of these pools have given. `version` is that of the configuration.
    SetResolvedBackends { version: ConfigVersion, pools: BTreeMap<String, Vec<BackendConfig>> },
    /// Puts or deletes managed objects. They were checked with this `version` of the configuration, and this `revision`
    /// of the managed objects.
    SetManagedObjects { version: ConfigVersion, revision: u64, bundles: BundleChanges },
    /// Starts or stops the active backends of pools with `one_active`. A pool that has changed since is skipped.
    SetActive(Vec<ActiveStep>),
    /// Changes the record of a standby group, as the instance on a node has asked.
    ChangeGroup { group: String, node: NodeId, change: Change },
    /// Asks the active instance of a standby group to hand over.
    Switchover { group: String, successor: Successor },
}

/// A step of one pool in [`Command::SetActive`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ActiveStep {
    pub pool: String,
    /// Log index of the step before this one.
    pub since: LogIndex,
    /// Which backend gets packets from now on.
    pub next: OneActive,
}

/// A change of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigChange {
    /// The version that the change is based on. The change fails if the present version is a different one.
    pub expect: Option<ConfigVersion>,
    /// What the history says about the new version.
    pub origin: Origin,
    /// The objects that are put or deleted, and the change of their text.
    pub content: ContentChange,
}

/// The next [`PreviousPool`](super::PreviousPool) of a service in [`Command::SetPreviousPools`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreviousPoolUpdate {
    pub pool: String,
    pub has_override: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_scheduled: bool,
}

/// A step of one pool in [`Command::PoolSteps`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolStep {
    pub pool: String,
    /// Log index of the step before this one.
    pub since: LogIndex,
    pub advance: MigrationStep,
}

impl Command {
    /// Returns the command that replaces the text and the pools.
    #[cfg(test)]
    pub(crate) fn apply_text(
        text: &str,
        expect: Option<ConfigVersion>,
        pools: BTreeMap<String, super::PoolWeights>,
    ) -> Self {
        let content = ContentChange::whole(&super::Content::sample(text, pools));
        Self::Apply(ConfigChange { expect, origin: Origin::default(), content })
    }

    /// Encodes the command for the log.
    pub fn seal(&self) -> Vec<u8> {
        codec::seal_for(self.needed_version(), Kind::Command, 0, self)
    }

    /// Returns the oldest cluster version that knows this command and all fields that it uses. An older cluster rejects
    /// it.
    pub fn needed_version(&self) -> ClusterVersion {
        match self {
            // The version rises one step at a time.
            Self::RaiseClusterVersion(next) => ClusterVersion(next.0.saturating_sub(1)).max(ClusterVersion::FIRST),
            _ => ClusterVersion::FIRST,
        }
    }

    pub fn open(bytes: &[u8]) -> Result<Self, FrameError> {
        codec::open(Kind::Command, 0, bytes)
    }

    /// Returns whether an operator can ask for it. All others are the leader's own.
    pub fn is_operator_command(&self) -> bool {
        matches!(
            self,
            Self::Apply(_)
                | Self::SetManagedObjects { .. }
                | Self::Drain(_)
                | Self::Undrain(_)
                | Self::MoveVip { .. }
                | Self::Switchover { .. }
                | Self::StartDrill(_)
                | Self::ReportDrill { .. }
                | Self::RotateKeys { .. }
                | Self::SetMemberKeys(_)
                | Self::Rollout(_)
                | Self::RaiseClusterVersion(_)
        )
    }
}
