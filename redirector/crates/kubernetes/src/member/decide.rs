//! Decides, without I/O, whether this pod creates, joins, serves in, recovers or leaves the agents' cluster.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::roster::Roster;
use crate::lease::LeaseState;

/// How long a pod with an empty roster waits for a leader before it creates a cluster. `helm upgrade --force` empties
/// the roster of a running one.
const DISCOVERY_TIME: Duration = Duration::from_secs(4);

/// Time without a quorum after which the surviving members continue alone.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Time without a leader after which a new cluster replaces the listed one. Survivors come first, since they have flows.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(40);

/// Time after which a member that has not finished joining no longer holds up others.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The cluster and the address for which this host has stored a member's data.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) cluster: String,
    pub(super) address: IpAddr,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum AgentState {
    NotResponding,
    InQuorum,
    /// It has no quorum. The value is the time since it last had a quorum, or began to respond.
    WithoutQuorum(Duration),
    /// Its cluster does not have it as a member. The value is as for `WithoutQuorum`.
    NotAMember(Duration),
}

/// What a pod knows.
#[derive(Clone, Copy)]
pub(super) struct Situation<'a> {
    pub(super) node: &'a str,
    pub(super) address: IpAddr,
    pub(super) identity: Option<&'a Identity>,
    pub(super) agent: AgentState,
    pub(super) roster: &'a Roster,
    pub(super) roster_unchanged_for: Duration,
    pub(super) lease: LeaseState,
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Wait,
    Create,
    Join,
    Serve,
    /// Write the running cluster into an empty roster.
    Restore,
    /// Continue without the lost members.
    Recover,
    /// Unload the data plane and delete the data, for this reason.
    Leave(&'static str),
}

impl Situation<'_> {
    pub(super) fn next_step(&self) -> Step {
        match self.identity {
            Some(identity) => self.step_of_member(identity),
            None => self.step_without_data(),
        }
    }

    fn step_of_member(&self, identity: &Identity) -> Step {
        let is_vacant = self.lease.vacant_for >= RECOVERY_TIMEOUT;
        if identity.address != self.address {
            return Step::Leave("the Node has another address");
        }
        if self.roster.cluster.is_empty() {
            return match self.agent {
                AgentState::InQuorum => Step::Restore,
                _ if is_vacant => Step::Leave("its data is from an earlier installation"),
                _ => Step::Wait,
            };
        }
        if identity.cluster != self.roster.cluster {
            return Step::Leave("a new cluster has replaced its cluster");
        }
        if !self.roster.lists(self.address) {
            return Step::Leave("it was removed from the list of members");
        }
        match self.agent {
            AgentState::NotAMember(time) if time >= JOIN_TIMEOUT => {
                Step::Leave("the agents do not have it as a member")
            }
            // If another pod leads, this one is on the smaller side of a partition.
            AgentState::WithoutQuorum(time) if time >= RECOVERY_TIMEOUT && is_vacant => Step::Recover,
            _ => Step::Serve,
        }
    }

    fn step_without_data(&self) -> Step {
        let Roster { members, joining, invitation, .. } = self.roster;
        if !self.lease.has_leader {
            let timeout = if members.is_empty() { DISCOVERY_TIME } else { REPLACEMENT_TIMEOUT };
            return if self.lease.vacant_for.min(self.roster_unchanged_for) >= timeout {
                Step::Create
            } else {
                Step::Wait
            };
        }

        let has_turn =
            joining.as_ref().is_none_or(|node| node == self.node) || self.roster_unchanged_for >= JOIN_TIMEOUT;
        if has_turn && invitation.is_some() { Step::Join } else { Step::Wait }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::Role;
    use crate::member::roster::Invitation;

    const LONG: Duration = Duration::from_secs(600);
    const VACANT: LeaseState = LeaseState { role: Role::Standby, has_leader: false, vacant_for: LONG };

    fn address(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    fn roster(members: &[u8]) -> Roster {
        Roster {
            cluster: "a".to_owned(),
            members: members.iter().map(|number| (format!("n{number}"), address(*number))).collect(),
            invitation: Some(Invitation { server: address(2), token: String::new(), subnet: address(2).into() }),
            ..Roster::default()
        }
    }

    /// Returns the situation of n1 without data, in a cluster that has a leader.
    fn situation(roster: &Roster) -> Situation<'_> {
        Situation {
            node: "n1",
            address: address(1),
            identity: None,
            agent: AgentState::NotResponding,
            roster,
            roster_unchanged_for: Duration::ZERO,
            lease: LeaseState { has_leader: true, ..LeaseState::default() },
        }
    }

    #[test]
    fn pods_join_one_at_a_time() {
        let busy = Roster { joining: Some("n3".to_owned()), ..roster(&[2, 3]) };
        assert_eq!(situation(&roster(&[2, 3])).next_step(), Step::Join);
        assert_eq!(situation(&busy).next_step(), Step::Wait);
        assert_eq!(Situation { roster_unchanged_for: LONG, ..situation(&busy) }.next_step(), Step::Join);
    }

    #[test]
    fn cluster_is_created_only_without_a_sign_of_another_one() {
        for roster in [Roster::default(), roster(&[2, 3, 4])] {
            let quiet = Situation { roster_unchanged_for: LONG, ..situation(&roster) };
            assert_ne!(quiet.next_step(), Step::Create);
            assert_eq!(Situation { lease: VACANT, ..situation(&roster) }.next_step(), Step::Wait);
            assert_eq!(Situation { lease: VACANT, ..quiet }.next_step(), Step::Create);
        }
    }

    #[test]
    fn only_a_listed_member_recovers_and_only_without_a_leader() {
        let identity = Identity { cluster: "a".to_owned(), address: address(1) };
        let all = roster(&[1, 2, 3]);
        let isolated =
            Situation { identity: Some(&identity), agent: AgentState::WithoutQuorum(LONG), ..situation(&all) };
        assert_eq!(isolated.next_step(), Step::Serve);
        assert_eq!(Situation { lease: VACANT, ..isolated }.next_step(), Step::Recover);

        let in_quorum = Situation { agent: AgentState::InQuorum, lease: VACANT, ..isolated };
        assert_eq!(Situation { roster: &Roster::default(), ..in_quorum }.next_step(), Step::Restore);
        for roster in [&roster(&[2]), &Roster { cluster: "b".to_owned(), ..all.clone() }] {
            assert!(matches!(Situation { roster, ..in_quorum }.next_step(), Step::Leave(_)));
        }
    }
}
