//! Changes of the configuration: from the operator's request to the running version.

pub(crate) mod active;
pub(crate) mod applied;
mod bootstrap;
pub(super) mod canary;
pub mod error;
mod file;
#[cfg(test)]
mod golden;
pub mod managed;
mod operations;
mod operator_files;
pub(crate) mod outcome;
pub(crate) mod preflight;
mod propose;
mod revert;
pub(crate) mod rollback;
pub(crate) mod startup;
pub mod store;
pub(crate) mod traffic;
pub(crate) mod warnings;
pub(crate) mod writer;

pub use startup::{MEMBERS_FILE, load_running};

use self::traffic::TrafficSamples;
use crate::change::active::ActiveConfig;
use crate::member::Cluster;
use crate::reconcile::installer::DataPlane;

/// Checks changes against this node, and proposes them to the cluster. It writes no map: that follows the commit.
pub(crate) struct Proposer<'a> {
    pub(crate) config: &'a mut ActiveConfig,
    pub(crate) cluster: &'a Cluster,
    pub(crate) data_plane: &'a DataPlane,
    pub(crate) traffic: &'a TrafficSamples,
}
