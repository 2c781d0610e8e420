//! What witnesses do for standby groups while two nodes cannot reach each other, and both still reach the witnesses.
//!
//! Only the node that leads has a quorum then, so only it gets traffic. All groups must be active there:
//!
//! | leases | what happens | rules |
//! |---|---|---|
//! | only on the leader | nothing | |
//! | only on the other node | a witness takes the lead, and passes it on | [`should_take_lead`], [`need_for_lead`] |
//! | on both | the other node's leases end, and the leader's instances take over | [`rival`], [`withholds_grants`] |
//!
//! [`should_take_lead`]: ClusterState::should_take_lead
//! [`need_for_lead`]: ClusterState::need_for_lead
//! [`rival`]: ClusterState::rival
//! [`withholds_grants`]: ClusterState::withholds_grants

use redirector_types::node::NodeId;

use super::ClusterState;
use crate::lease::{GroupRecord, Step};

/// How much a node needs the lead. A witness passes it to the node with the greatest need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NeedForLead {
    None,
    HoldsLease,
    /// It holds the lease of a group that no other instance may take over.
    HoldsOnlyCopy,
}

impl ClusterState {
    /// Returns whether member `me` should replace the `leader`, which `node` has lost.
    ///
    /// The node cannot win an election itself, since it may lack the last entries. Only the first witness tries, since
    /// several would split the votes.
    pub fn should_take_lead(&self, me: NodeId, leader: NodeId, node: NodeId) -> bool {
        self.voting_witnesses().next() == Some(me) && !self.holds_lease(leader) && self.holds_lease(node)
    }

    /// Returns how much a node needs the lead.
    pub fn need_for_lead(&self, node: NodeId) -> NeedForLead {
        let need = |(_, record): (_, &GroupRecord)| {
            if record.in_sync.keys().all(|other| *other == node) {
                NeedForLead::HoldsOnlyCopy
            } else {
                NeedForLead::HoldsLease
            }
        };
        self.groups_held_by(node).map(need).max().unwrap_or(NeedForLead::None)
    }

    /// Returns the other one of two nodes, if `me` is a witness and must not help the `step` of node `from` against it.
    ///
    /// The lead cannot move while that node holds a lease. So the group must move, and its copy there must stay in sync.
    pub fn rival(&self, me: NodeId, record: &GroupRecord, from: NodeId, step: &Step) -> Option<NodeId> {
        let mut others = self.voters().filter(|id| *id != from && self.is_node(*id));
        let (Some(other), None) = (others.next(), others.next()) else { return None };
        let is_against_it = match step {
            Step::Update { in_sync, .. } => !in_sync.contains_key(&other),
            Step::Claim { .. } | Step::Recover { .. } => true,
            Step::Expire | Step::Decline | Step::Release { .. } | Step::Withdraw => false,
        };
        let can_take_over = record.in_sync.contains_key(&other) && self.holds_lease(other);
        (!self.is_node(me) && is_against_it && can_take_over).then_some(other)
    }

    /// Returns whether witness `me` stops renewing the lease of an instance whose [rival](Self::rival) leads.
    ///
    /// So many witnesses go on that the leader's grant completes a quorum. The lease ends only if the leader is
    /// isolated.
    pub fn withholds_grants(&self, me: NodeId) -> bool {
        let quorum = self.voters().count() / 2 + 1;
        self.voting_witnesses().skip(quorum.saturating_sub(2)).any(|witness| witness == me)
    }

    /// Returns the witnesses that vote, by id.
    fn voting_witnesses(&self) -> impl Iterator<Item = NodeId> {
        self.voters().filter(|id| !self.is_node(*id))
    }
}
