//! The changes that a client can request.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use redirector_config::{ConfigVersion, ObjectEdit};
use redirector_policy::state::backup::Backup;
use redirector_policy::state::{DrillResult, RolloutRequest};
use redirector_types::node::NodeId;

use super::drill::DrillOptions;
use crate::request::managed::ManagedChange;

/// A change of the node or the cluster, or a dry run of one. The response is always [`super::Changed`].
///
/// Several operations have the same fields:
/// - `name`: the file name of the configuration `text`, for error messages.
/// - `expect`: reject the change unless this version is running.
/// - `force`, for a configuration: allow it to stop what is served.
#[derive(Debug)]
pub enum Operation {
    /// Reads the measured capacity of this host again.
    ReloadCapacity,
    /// Returns what a configuration would change.
    Diff { name: String, text: String },
    /// Applies a configuration. With `confirm`, it is reverted unless an operator confirms it within that time.
    Apply { name: String, text: String, expect: Option<ConfigVersion>, confirm: Option<Duration>, force: bool },
    /// Changes objects of the running configuration. All edits become one version.
    Edit { edits: Vec<ObjectEdit>, expect: Option<ConfigVersion>, force: bool },
    /// Changes the objects that a controller manages.
    Manage { change: ManagedChange },
    /// Reads the certificates again, and applies the edits of the operator's file.
    Reload,
    /// Applies an earlier version again: by default, the last one that differs from the running version.
    Rollback { version: Option<ConfigVersion>, expect: Option<ConfigVersion>, force: bool },
    /// Keeps the running version, which awaits its confirmation.
    Confirm { expect: Option<ConfigVersion> },
    /// Starts the agent again in the same process, so that it reads all its files.
    Restart,
    /// Creates a cluster.
    Bootstrap,
    /// Creates a cluster from a backup.
    Restore { backup: Backup },
    /// Removes lost voters without a quorum. With `only_check`, it only reports whether that is possible.
    Recover { lost: BTreeSet<NodeId>, only_check: bool },
    /// Moves all slots and VIPs off a node. With `unless_last`, it is rejected if this node sees no other that serves.
    Drain { node: NodeId, unless_last: bool },
    /// Ends the drain of a node.
    Undrain { node: NodeId },
    /// Starts, resumes or aborts a rolling upgrade.
    Upgrade { request: RolloutRequest },
    /// Raises the cluster version.
    FinishUpgrade,
    /// Moves a floating VIP to a node, with its VIP group.
    MoveVip { vip: IpAddr, node: NodeId },
    /// Makes a node's instance of a standby group active. `force` accepts that the instance has missed changes.
    /// Together with it, `accept_damage` also accepts files that are inconsistent or damaged.
    Switchover { group: String, node: NodeId, force: bool, accept_damage: bool },
    /// Makes a node unreachable for a while.
    Drill { node: NodeId, options: DrillOptions },
    /// Commits the result of the last drill. Only the route that has watched it asks for that.
    ReportDrill { node: NodeId, result: DrillResult },
    /// Starts to replace the CA and the secrets of the cluster.
    RotateKeys,
}
