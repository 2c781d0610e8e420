//! All that the backend policy reads in one step.

use std::sync::Arc;

use super::catalog::Catalog;
use super::findings::{CheckResults, ClusterView};
use super::overlay::Overlay;
use crate::state::ClusterState;

#[derive(Clone, Copy)]
pub struct PolicyInput<'a> {
    /// The running configuration. Changes are detected by comparing the `Arc`'s pointer.
    pub catalog: &'a Arc<Catalog>,
    /// `None` until this node has read or received a committed state.
    pub committed: Option<&'a ClusterState>,
    /// What the maps hold now.
    pub installed: &'a Overlay,
    /// The results of this node's checks.
    pub checks: &'a CheckResults,
    /// Whether this node has a quorum, and how current its state is.
    pub cluster: ClusterView,
}
