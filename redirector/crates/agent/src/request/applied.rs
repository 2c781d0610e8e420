//! A change that is applied: its version, and how far it has spread.

use redirector_config::ConfigVersion;
use serde::{Deserialize, Serialize};

/// A change that is applied.
pub(crate) struct Applied {
    /// The running version after the change.
    pub(crate) version: ConfigVersion,
    /// The changes, one text each.
    pub(crate) changes: Vec<String>,
    /// Number of voters that have it on disk. `None` if nothing had to be committed.
    pub(crate) durability: Option<Durability>,
    /// Live nodes on which it is not applied.
    pub(crate) lagging: Vec<LaggingNode>,
}

/// Number of voters that have a change on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Durability {
    /// Voters that have it.
    pub on: usize,
    /// All voters.
    pub of: usize,
}

/// A node that has not applied a committed version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LaggingNode {
    /// Name of the node.
    pub node: String,
    /// Why the version is not applied there.
    pub reason: String,
    /// Whether the node is down. It gets the version when it is back.
    #[serde(default)]
    pub is_down: bool,
}
