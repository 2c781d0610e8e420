//! Plans which members vote in Raft.
//!
//! A quorum of the voters must write each change to disk, so a large cluster with few voters is faster. The other
//! members are learners: they get the log too, and replace voters that fail. The failed voter loses its vote before the
//! learner gets one. So no step needs more live voters than the one before.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::PlannerInput;
use crate::raft_status::{JoinCandidate, Peer};
use crate::state::{Command, LogIndex};

/// Maximum number of voters, including witnesses. Three of seven may fail at the same time.
const MAX_VOTERS: usize = 7;

/// Maximum number of voting witnesses.
const MAX_WITNESSES: usize = MAX_VOTERS / 2;

/// A learner becomes a voter when it lacks at most this many log entries.
const MAX_LAG: u64 = 16;

/// Plans voters and learners. For each it stores the last matched log index, and when it last made progress.
#[derive(Default)]
pub(super) struct Voters(BTreeMap<NodeId, (LogIndex, Time)>);

/// Whether a voter or learner is reachable and writes its log. The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    /// It has not worked for the whole timeout.
    Failed,
    /// It does not work now.
    Unreachable,
    Working,
}

/// What the rule needs to know about a voter or learner.
struct RaftMember {
    id: NodeId,
    disk: u128,
    votes: bool,
    is_witness: bool,
    is_leader: bool,
    has_caught_up: bool,
    health: Health,
}

impl Voters {
    /// Returns the next change of voters or learners. A member has failed if it has not worked for `timeout`.
    pub(super) fn step(&mut self, input: &PlannerInput<'_>, now: Time, timeout: Duration) -> Option<Command> {
        let status = input.status;
        self.0.retain(|id, _| status.peers.iter().any(|peer| peer.id == *id));
        let mut members = Vec::new();
        for peer in &status.peers {
            let Some(member) = input.state.members.get(&peer.id) else { continue };
            let Some(membership) = member.membership else { continue };
            let matched = peer.matched.unwrap_or(LogIndex::NONE);
            members.push(RaftMember {
                id: peer.id,
                disk: membership.disk,
                votes: membership.votes,
                is_witness: member.is_witness(),
                is_leader: status.leader == Some(peer.id),
                has_caught_up: matched > LogIndex::NONE && matched.0 + MAX_LAG >= status.last.0,
                health: self.health(peer, status.commit, now, timeout),
            });
        }
        change_votes(&members)
            .or_else(|| input.strangers.iter().find_map(|(&id, candidate)| add_candidate(input, id, candidate)))
    }

    /// Forgets everything, since only a leader knows how far the others have the log.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Evaluates a voter or learner. One whose disk fails still responds, but does not get any further in the log.
    fn health(&mut self, peer: &Peer, commit: LogIndex, now: Time, timeout: Duration) -> Health {
        let matched = peer.matched.unwrap_or(LogIndex::NONE);
        let (before, worked_at) = self.0.entry(peer.id).or_insert((matched, now));
        if peer.is_heard && (matched >= commit || matched > *before) {
            *before = matched;
            *worked_at = now;
            return Health::Working;
        }
        if now - *worked_at >= timeout { Health::Failed } else { Health::Unreachable }
    }
}

impl RaftMember {
    fn promote(&self) -> Command {
        Command::Promote { id: self.id, disk: self.disk }
    }

    fn demote(&self) -> Command {
        Command::Demote { id: self.id, disk: self.disk }
    }
}

/// Returns the next step towards [`MAX_VOTERS`] voters that work, or towards votes for all nodes of a smaller cluster.
///
/// Witnesses get fewer votes than the nodes, so healthy nodes have a quorum without them.
fn change_votes(members: &[RaftMember]) -> Option<Command> {
    let (witnesses, nodes): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.is_witness);
    let node_voters = MAX_VOTERS - count_votes(&witnesses).min(MAX_WITNESSES);
    let witness_voters = count_votes(&nodes).saturating_sub(1).min(MAX_WITNESSES);
    fill_voters(&nodes, node_voters).or_else(|| fill_voters(&witnesses, witness_voters))
}

fn count_votes(members: &[&RaftMember]) -> usize {
    members.iter().filter(|member| member.votes).count()
}

/// Returns the next step towards `wanted` working voters among these members.
fn fill_voters(members: &[&RaftMember], wanted: usize) -> Option<Command> {
    let followers = members.iter().filter(|member| member.votes && !member.is_leader);
    let worst = followers.min_by_key(|member| (member.health, Reverse(member.id)));
    if count_votes(members) > wanted {
        return Some(worst?.demote());
    }
    let learner =
        members.iter().find(|member| !member.votes && member.has_caught_up && member.health == Health::Working)?;
    if count_votes(members) < wanted {
        return Some(learner.promote());
    }
    Some(worst.filter(|member| member.health == Health::Failed)?.demote())
}

/// Returns the next step to add a join candidate. Its node's old disk is removed first.
fn add_candidate(input: &PlannerInput<'_>, id: NodeId, candidate: &JoinCandidate) -> Option<Command> {
    // The candidate names its own role. A witness that claims to be a node would get slots and flows.
    if !candidate.witness && input.state.config.content.objects.lists_witness(id) {
        return None;
    }
    let member = input.state.members.get(&id);
    match member {
        Some(member) if member.is_witness() != candidate.witness => return None,
        None if !input.allowed_members.contains(&id) => return None,
        _ => {}
    }
    if let Some(membership) = member.and_then(|member| member.membership) {
        return Some(Command::RemoveDisk { id, disk: membership.disk });
    }
    let JoinCandidate { disk, weight, incarnation, .. } = *candidate;
    let address = candidate.address.clone();
    if candidate.witness {
        return Some(Command::JoinWitness { id, disk, address });
    }
    Some(Command::Join { id, disk, address, weight, incarnation })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes each member by a letter. The first one leads.
    fn members(letters: &str) -> Vec<RaftMember> {
        let member = |(id, letter): (NodeId, char)| {
            let (votes, has_caught_up, health) = match letter {
                'V' | 'W' => (true, true, Health::Working),
                's' => (true, true, Health::Unreachable),
                'F' | 'X' => (true, false, Health::Failed),
                'L' | 'w' => (false, true, Health::Working),
                'b' => (false, false, Health::Working),
                'f' => (false, true, Health::Unreachable),
                _ => panic!("unknown letter {letter}"),
            };
            let is_witness = "WXw".contains(letter);
            RaftMember { id, disk: id.0.into(), votes, is_witness, is_leader: id == NodeId(1), has_caught_up, health }
        };
        NodeId::all().zip(letters.chars()).map(member).collect()
    }

    #[test]
    fn at_most_seven_members_vote_and_failed_voters_are_replaced() {
        let promote = |id: NodeId| Some(Command::Promote { id, disk: id.0.into() });
        let demote = |id: NodeId| Some(Command::Demote { id, disk: id.0.into() });
        for (letters, expected, why) in [
            ("V", None, "a single node votes"),
            ("VVL", promote(NodeId(3)), "all members of a small cluster vote"),
            ("VbL", promote(NodeId(3)), "a learner that lacks entries waits"),
            ("VfL", promote(NodeId(3)), "so does one that does not work"),
            ("VVF", None, "there is no learner"),
            ("VVFL", promote(NodeId(4)), "there is room for one more"),
            ("VVVVVVL", promote(NodeId(7)), "the seventh voter"),
            ("VVVVVVVL", None, "there are seven voters"),
            ("VVVsVVVL", None, "a voter may be silent for a while"),
            ("VVVFVVVL", demote(NodeId(4)), "a failed voter makes room first"),
            ("VVVfVVVL", promote(NodeId(8)), "then a learner replaces it"),
            ("VVVFVVVf", None, "no learner works"),
            ("VFFFVVVLLL", demote(NodeId(4)), "one after the other"),
            ("VVVVVVVVV", demote(NodeId(9)), "a cluster of an older version has too many voters"),
            ("VVVFVVVVs", demote(NodeId(4)), "those that work keep their votes"),
            ("VVVVVVVw", promote(NodeId(8)), "a witness votes in a large cluster too"),
            ("VVVVVVVW", demote(NodeId(7)), "and counts"),
            ("VVVVVVXL", None, "and is not replaced"),
            ("VVVWw", promote(NodeId(5)), "there may be several"),
            ("VVVWWw", None, "but healthy nodes keep a quorum without them"),
            ("VVVVWWWw", None, "also in a large cluster"),
            ("Vw", None, "a single node needs no witness"),
            ("VVXW", demote(NodeId(3)), "a node has left"),
            ("VVXw", demote(NodeId(3)), "another witness replaces a failed one"),
        ] {
            assert_eq!(change_votes(&members(letters)), expected, "{letters}: {why}");
        }
    }

    #[test]
    fn member_has_failed_when_unreachable_or_stuck_for_long() {
        let peer = |matched, is_heard| Peer { id: NodeId(2), votes: true, matched: Some(matched), is_heard };
        let mut voters = Voters::default();
        for (now, peer, commit, expected, why) in [
            (0, peer(LogIndex::NONE, true), 5, Health::Unreachable, "a new leader does not know yet how far it is"),
            (100, peer(LogIndex(3), true), 5, Health::Working, "it catches up"),
            (200, peer(LogIndex(5), true), 5, Health::Working, "it has all that is committed"),
            (5_000, peer(LogIndex(5), true), 5, Health::Working, "nothing new is committed"),
            (5_100, peer(LogIndex(5), true), 6, Health::Unreachable, "its disk may be slow"),
            (14_900, peer(LogIndex(5), true), 9, Health::Unreachable, "not for long enough"),
            (15_000, peer(LogIndex(5), true), 9, Health::Failed, "its disk has failed"),
            (15_100, peer(LogIndex(9), true), 9, Health::Working, "it has recovered"),
            (15_200, peer(LogIndex(9), false), 9, Health::Unreachable, "it is not heard"),
            (25_100, peer(LogIndex(9), false), 9, Health::Failed, "it is down"),
        ] {
            assert_eq!(
                voters.health(&peer, LogIndex(commit), Time::from_millis(now), Duration::from_secs(10)),
                expected,
                "at {now} ms: {why}"
            );
        }
    }
}
