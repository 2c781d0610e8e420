//! Records the source NAT addresses that have had an earlier user: another member, or the same one before it lost its
//! maps. Backends may still have connections from such an address that its present member does not know.

use std::net::IpAddr;

use redirector_config::MemberConfig;
use redirector_types::node::NodeId;

use super::{ClusterState, Content};

impl Content {
    /// Returns whether a member has this source address.
    pub(super) fn has_source(&self, id: NodeId, source: IpAddr) -> bool {
        self.objects.members().iter().any(|member| member.id == id && member.sources.contains(&source))
    }
}

impl ClusterState {
    /// Returns whether a source address belongs to this incarnation of a member, and has had no earlier user.
    pub fn is_first_user(&self, id: NodeId, incarnation: u64, source: IpAddr) -> bool {
        self.members.get(&id).is_some_and(|member| member.incarnation == incarnation)
            && self.config.content.has_source(id, source)
            && !self.used_sources.contains(&source)
    }

    /// Adds the selected source addresses of the configured members to [`Self::used_sources`].
    pub fn mark_sources_used(&mut self, is_selected: impl Fn(NodeId, IpAddr) -> bool) {
        for MemberConfig { id, sources, .. } in self.config.content.objects.members() {
            self.used_sources.extend(sources.iter().filter(|source| is_selected(*id, **source)));
        }
    }
}
