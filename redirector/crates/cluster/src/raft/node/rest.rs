//! *Rest*: the leader skips Raft heartbeats while the nodes' own heartbeats show that their agents run.
//!
//! The leader then sends one in four Raft heartbeats to a follower that has its whole log. On both sides, the other
//! agent's activity substitutes for the three skipped Raft heartbeats, and never for more:
//!
//! ```text
//! ms after the last Raft message    0 ──────────────── 300 ──────── 400
//!                                    activity counts as one        the next one is due
//! ```
//!
//! So timeouts run from the death of a host or an agent, as they do without rest. If only the connection or the consensus
//! thread fails, they start at most 300 ms later. A witness sends no heartbeats, and so gets all of Raft's.

use std::collections::BTreeMap;

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use redirector_types::node::NodeId;

use super::running::Running;
use super::{ELECTION, HEARTBEAT, NodeCommon};
use crate::raft::log::disk::Disk;
use crate::raft::message::node_of;

/// Ticks between Raft heartbeats at rest.
const RESTING_HEARTBEAT: u64 = 4 * HEARTBEAT as u64;

// The leader may hear a follower that does not hear it. That follower must not start an election.
const _: () = assert!(RESTING_HEARTBEAT < ELECTION as u64);

/// Ticks for which an agent counts as active: an interval of default heartbeats, and a tick of each of the two nodes.
const ACTIVE_TICKS: u64 = 10;

/// The peers' last signs of life, in ticks.
#[derive(Default)]
pub(super) struct Rest {
    /// When each peer's agent was last active.
    pub(super) active_at: BTreeMap<NodeId, u64>,
    /// When each peer last acted as this node's leader or follower.
    contact_at: BTreeMap<NodeId, u64>,
}

impl Rest {
    /// Records a message that has arrived while this node is in `term`.
    pub(super) fn record(&mut self, message: &Message, term: u64, tick: u64) {
        use MessageType::{MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse};
        let peer = node_of(message.from);
        match message.get_msg_type() {
            MsgAppend | MsgAppendResponse | MsgHeartbeat | MsgHeartbeatResponse if message.term >= term => {
                self.contact_at.insert(peer, tick)
            }
            // A leader that has stepped down still has an active agent. That must not delay the election.
            _ => self.contact_at.remove(&peer),
        };
    }

    /// Returns when a peer's activity last stood in for a Raft message.
    pub(super) fn heard_at(&self, peer: NodeId) -> Option<u64> {
        let last_skipped = self.contact_at.get(&peer)? + RESTING_HEARTBEAT - HEARTBEAT as u64;
        Some(last_skipped.min(*self.active_at.get(&peer)?))
    }

    /// Returns whether a peer's agent is active, and no Raft message from it is overdue.
    pub(super) fn includes(&self, peer: NodeId, tick: u64) -> bool {
        self.active_at.get(&peer).is_some_and(|at| tick - at <= ACTIVE_TICKS)
            && self.contact_at.get(&peer).is_some_and(|at| tick - at <= RESTING_HEARTBEAT)
    }
}

impl<D: Disk> Running<D> {
    /// Returns whether the leader leaves out the Raft heartbeat that is now due for a Raft id.
    pub(super) fn skips_heartbeat(&self, own: &NodeCommon, to: u64) -> bool {
        let last = self.raft().raft_log.last_index();
        // A follower that lags needs every heartbeat: Raft retransmits entries and the commit index only with them.
        let is_current = self.raft().prs().get(to).is_some_and(|peer| peer.matched.min(peer.committed_index) == last);
        let interval = if is_current && own.rest.includes(node_of(to), own.tick) {
            RESTING_HEARTBEAT
        } else if self.learners.contains(&to) {
            // Learners start no elections, so every second heartbeat is enough for them.
            2 * HEARTBEAT as u64
        } else {
            return false;
        };
        own.tick % interval >= HEARTBEAT as u64
    }

    /// Counts the activity of agents for check-quorum on the leader, and for the election timeout on other nodes.
    pub(super) fn count_activity(&mut self, own: &NodeCommon) {
        let raft = &mut self.raw.raft;
        let timer_started_at = own.tick.saturating_sub(raft.election_elapsed as u64);
        if raft.state == StateRole::Leader {
            for (&id, progress) in raft.mut_prs().iter_mut() {
                progress.recent_active |= own.rest.heard_at(node_of(id)).is_some_and(|at| at > timer_started_at);
            }
        } else if let Some(at) = own.rest.heard_at(node_of(raft.leader_id)).filter(|&at| at > timer_started_at) {
            raft.election_elapsed = (own.tick - at) as usize;
        }
    }
}
