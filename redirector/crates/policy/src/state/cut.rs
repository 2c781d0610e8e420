//! Tie-breaking by witnesses for [standby groups](crate::lease) in a partial partition: two nodes cannot reach each
//! other, but both still reach the witnesses.
//!
//! Only the Raft leader has a quorum then, so only it gets traffic. All groups must be active there:
//!
//! | leases | what happens | rules |
//! |---|---|---|
//! | only on the leader | nothing | |
//! | only on the other node | a witness gets elected, and hands over to it | [`should_take_lead`], [`need_for_lead`] |
//! | on both | the other node's leases end, and the leader's instances take over | [`rival`], [`withholds_grants`] |
//!
//! [`should_take_lead`]: ClusterState::should_take_lead
//! [`need_for_lead`]: ClusterState::need_for_lead
//! [`rival`]: ClusterState::rival
//! [`withholds_grants`]: ClusterState::withholds_grants

use redirector_types::node::NodeId;

use super::ClusterState;
use crate::lease::{GroupRecord, Step};

/// How much a node needs to be the Raft leader. A witness transfers leadership to the node with the greatest need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NeedForLead {
    None,
    HoldsLease,
    /// It holds the lease of a group that no other instance may take over.
    HoldsOnlyCopy,
}

impl ClusterState {
    /// Returns whether witness `me` should start an election, because `node` holds a lease and cannot reach the
    /// `leader`.
    ///
    /// The node cannot win an election itself, since it may lack the last entries. Only the first witness tries, since
    /// several would split the votes.
    pub fn should_take_lead(&self, me: NodeId, leader: NodeId, node: NodeId) -> bool {
        self.voting_witnesses().next() == Some(me) && !self.holds_lease(leader) && self.holds_lease(node)
    }

    /// Returns how much a node needs the lead.
    pub fn need_for_lead(&self, node: NodeId) -> NeedForLead {
        let needs = self.groups_held_by(node).map(|(_, record)| {
            let is_only_copy = record.in_sync.keys().all(|other| *other == node);
            if is_only_copy { NeedForLead::HoldsOnlyCopy } else { NeedForLead::HoldsLease }
        });
        needs.max().unwrap_or(NeedForLead::None)
    }

    /// Returns the *rival* of the instance on `from`: the other node of a two-node cluster, if that node holds a lease
    /// and could take this group over. Witness `me` must then not support a `step` that claims the group or drops the
    /// rival's copy.
    ///
    /// Leadership cannot move away from a node that holds a lease. So this group must move to that node instead, and
    /// its replica there must stay in sync.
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
    /// Just enough witnesses keep granting that the leader's grant completes a quorum. So the lease ends only if its
    /// holder cannot reach the leader.
    pub fn withholds_grants(&self, me: NodeId) -> bool {
        let quorum = self.voters().count() / 2 + 1;
        self.voting_witnesses().skip(quorum.saturating_sub(2)).any(|witness| witness == me)
    }

    /// Returns the witnesses that vote, by id.
    fn voting_witnesses(&self) -> impl Iterator<Item = NodeId> {
        self.voters().filter(|id| !self.is_node(*id))
    }
}
