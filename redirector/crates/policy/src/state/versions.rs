//! The cluster version, and the versions that the members support.

use std::collections::BTreeMap;

use redirector_types::node::NodeId;

use super::{ClusterState, CommandError, Rollout};
use crate::version::{ClusterVersion, SupportedVersions};

impl ClusterState {
    /// Returns the cluster versions that a member supports. It has joined, so it supports at least the present one.
    pub fn supported_by(&self, id: NodeId) -> SupportedVersions {
        let present = SupportedVersions { oldest: self.cluster_version, newest: self.cluster_version };
        self.supported_versions.get(&id).copied().unwrap_or(present)
    }

    pub(super) fn set_supported_versions(&mut self, versions: &BTreeMap<NodeId, SupportedVersions>) {
        // A member may have left after the proposal.
        self.supported_versions.extend(versions.iter().filter(|(id, _)| self.members.contains_key(id)));
    }

    /// Raises the cluster version. It never falls, since the state may use what the present version has added.
    pub(super) fn raise_cluster_version(&mut self, version: ClusterVersion) -> Result<(), CommandError> {
        // A member that returns to its old binary must find a version that it supports.
        if self.rollout.as_ref().is_some_and(Rollout::is_active) {
            return Err(CommandError::Upgrading);
        }
        if version <= self.cluster_version {
            return Ok(());
        }
        for &node in self.members.keys() {
            let supported = self.supported_by(node);
            if !supported.contains(version) {
                return Err(CommandError::UnsupportedVersion { node, supported, version });
            }
        }
        self.cluster_version = version;
        Ok(())
    }
}
