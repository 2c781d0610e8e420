//! Why the committed state rejects a command.

use redirector_config::ConfigVersion;
use redirector_types::node::{NodeId, name};
use serde::{Deserialize, Serialize};

use crate::lease::Refusal;
use crate::version::{ClusterVersion, SupportedVersions};

/// Why a command is invalid and changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandError {
    #[error("the active version is {present}, not {expected}: check `redirector apply FILE --dry-run` again")]
    Version { present: ConfigVersion, expected: ConfigVersion },
    #[error("another change came first: read the managed objects again")]
    Revision { present: ConfigVersion },
    #[error("the change was made for another configuration: try again")]
    OtherConfig,
    #[error("{} is not a member of the cluster", name(*.0))]
    Unknown(NodeId),
    /// The command is outdated: the node has another incarnation, disk or state now.
    #[error("the state of {} has changed since this was proposed", name(*.0))]
    Stale(NodeId),
    #[error("{} is the last voter: the cluster cannot work without it", name(*.0))]
    LastVoter(NodeId),
    #[error("{} is the last node that owns slots: undrain or add another one first", name(*.0))]
    LastOwner(NodeId),
    #[error("invalid ranks for the slots from {first} on")]
    Ranks { first: u32 },
    #[error("the pool has changed since this was proposed")]
    Outdated,
    #[error("pool `{0}` has too many unfinished changes: wait until old flows have ended")]
    Unsettled(String),
    #[error("{} is in Raft with another disk, which must be removed first", name(*.0))]
    AlreadyJoined(NodeId),
    #[error("{} cannot change between node and witness: remove it by `redirector remove member` first", name(*.0))]
    OtherKind(NodeId),
    #[error("{} is a witness and cannot own slots", name(*.0))]
    Witness(NodeId),
    #[error("the keys are being replaced, so this command did nothing: run it again when that rotation has ended")]
    KeyIsChanging,
    #[error("an upgrade is running: `redirector upgrade follow` shows it, and `redirector upgrade abort` ends it")]
    Upgrading,
    #[error("there is no unfinished upgrade: `redirector upgrade` starts one")]
    NoUpgrade,
    #[error("the upgrade controls the drain of {}: wait, or run `redirector upgrade abort`", name(*.0))]
    BeingUpgraded(NodeId),
    #[error("another drill has just begun: `redirector status` shows it")]
    OtherDrill,
    #[error("there is no group {0:?}: `redirector get groups` lists them")]
    NoGroup(String),
    #[error("the group {group:?} has no instance on {node}", group = .0, node = name(*.1))]
    NoInstance(String, NodeId),
    #[error(transparent)]
    Group(#[from] Refusal),
    #[error("{} supports only {supported}, not cluster version {version}: upgrade it first", name(*node))]
    UnsupportedVersion { node: NodeId, supported: SupportedVersions, version: ClusterVersion },
}
