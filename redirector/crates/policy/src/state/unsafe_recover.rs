//! Rewrites the committed state for `unsafe-recover`, by which an operator revives a cluster that has lost its quorum.

use std::collections::BTreeSet;

use redirector_types::node::NodeId;

use super::{ClusterState, ContentChange, LogIndex, Origin, RaftMembership, apply_members};

/// The lost nodes may have committed configurations that this node does not know. This gap keeps versions unique.
pub(super) const GAP: u64 = 1000;

impl ClusterState {
    /// Changes the state for a cluster with one voter: `me`, with a new disk UUID. The nodes in `lost` are removed. All
    /// others stay members but must join Raft again, since their disks hold votes and acknowledgements from before.
    pub fn recover(&mut self, index: LogIndex, me: NodeId, disk: u128, lost: &BTreeSet<NodeId>) {
        self.index = index;
        // Record the recovery in the history, unless the version is unconfirmed: its revert must still lead to the
        // version before it.
        if !self.history.is_unconfirmed() {
            let by = "unsafe-recover".to_owned();
            let origin = Origin { by, at_ms: self.history.present.at_ms, ..Origin::default() };
            let no_change = ContentChange::between(&self.config.content, &self.config.content);
            self.history.push(self.config.version, no_change, origin);
        }
        self.config.version.0 += GAP;
        self.mark_sources_used(|_, _| true);

        // The lost nodes may have committed claims. So the fencing token jumps ahead, and the holder claims again.
        for record in self.groups.values_mut().chain(self.removed_groups.values_mut()) {
            record.unfenced.extend(record.holder.take().map(|holder| holder.node));
            record.revision = index.0;
            record.token.0 = index.0.max(record.token.0) + GAP;
            record.is_serving = false;
        }
        self.follow_groups(index);

        let memberships = self.members.values().filter_map(|member| member.membership);
        self.removed_disks.extend(memberships.map(|membership| membership.disk));
        for &id in lost.iter().filter(|id| **id != me) {
            apply_members::forget(self, index, id);
        }
        for (&id, member) in &mut self.members {
            member.membership = (id == me).then_some(RaftMembership { disk, votes: true });
        }
    }
}
