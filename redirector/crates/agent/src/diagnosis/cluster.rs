//! Problems of certificates, of connections to peers, and of consensus.

use std::collections::BTreeMap;
use std::mem;
use std::time::UNIX_EPOCH;

use redirector_config::ConfigVersion;
use redirector_node::heartbeats::detector::{Peer, PeerState};
use redirector_policy::state::MemberState;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_transport::quic::{CertificateState, Transport};
use redirector_types::node::{NodeId, name};

use super::{Heard, NodeSnapshot, PeerFault};
use crate::{Agent, ConsensusStatus, MemberStatus};

/// Returns what the transport and the heartbeats of member `me` show. `unit` is its systemd unit.
pub(crate) fn transport_snapshot(
    me: &str,
    unit: &str,
    transport: &Transport,
    heartbeats: &BTreeMap<NodeId, Peer>,
) -> NodeSnapshot {
    let mut peers = Vec::new();
    for (id, counters) in transport.counters().peers {
        let heard = match heartbeats.get(&id).map(|peer| peer.state) {
            Some(PeerState::Alive | PeerState::Syncing) => Heard::Agent,
            Some(PeerState::AgentUnreachable) => Heard::DataPlane,
            Some(PeerState::Suspect | PeerState::Unknown) => Heard::Nothing,
            None => Heard::NotAsked,
        };
        if !counters.connected || matches!(heard, Heard::DataPlane | Heard::Nothing) {
            let dial_failure = counters.dial_failure.filter(|_| !counters.connected);
            peers.push(PeerFault { name: name(id), heard, dial_failure, port: transport.port() });
        }
    }
    let certificate_expires_at_s = transport.validity().1.duration_since(UNIX_EPOCH).ok().map(|end| end.as_secs());
    let problems = certificate_problem(me, unit, transport).into_iter().collect();
    NodeSnapshot { problems, peers, certificate_expires_at_s, ..NodeSnapshot::default() }
}

fn certificate_problem(me: &str, unit: &str, transport: &Transport) -> Option<ClusterProblem> {
    let validity = transport.validity();
    let [from, until] = [validity.0, validity.1].map(humantime::format_rfc3339_seconds);
    let (renew, afterwards) = if transport.is_renewed_by_agent() {
        (format!("redirector get events   # on {me}: says why the renewal fails"), String::new())
    } else {
        let afterwards = format!(". Copy a new one to {me}, and run `systemctl reload {unit}` there");
        (format!("redirector pki issue --dir /root/pki --node {me}   # on the host with ca.key"), afterwards)
    };
    let (kind, cause, next) = match transport.certificate_state() {
        CertificateState::Valid => return None,
        CertificateState::Expiring => {
            (ProblemKind::CertificateExpiring, format!("its certificate expires at {until}{afterwards}"), renew)
        }
        CertificateState::Expired => {
            let cause = format!(
                "its certificate expired at {until}: open connections stay, but no new one succeeds{afterwards}"
            );
            (ProblemKind::CertificateExpired, cause, renew)
        }
        CertificateState::NotYetValid => {
            let cause = format!("its certificate is not valid before {from}: its clock is probably wrong");
            (ProblemKind::CertificateExpired, cause, format!("date -u   # on {me}"))
        }
    };
    Some(ClusterProblem::new(kind, me, cause, next))
}

impl Agent {
    pub(super) fn consensus_problems(&self) -> Vec<ClusterProblem> {
        let own = self.config_response();
        let Some(mut status) = self.consensus_status(&own) else { return Vec::new() };
        // Peers also refuse a new node that is not added yet. The Raft log cannot tell the two apart, since a removed
        // node discards its log as soon as a peer reports the removal.
        if self.cluster.node.record().is_removed && self.config.saved.is_committed {
            let cause = "it was removed from the cluster: stop its agent and unload it, or let it join again";
            let next = "systemctl stop redirector; redirector unload";
            return vec![self.own_problem(ProblemKind::NodeRemoved, cause, next)];
        }
        // A node with a quorum knows all members, so the host that dials it is at fault.
        let strangers = if status.quorum { mem::take(&mut status.unlisted) } else { Vec::new() };
        if let Some(cause) = status.exclusions().into_iter().next() {
            return vec![self.own_problem(ProblemKind::NotAMember, cause, "redirector get nodes")];
        }
        let of_cluster = |kind, cause: String, next: &str| ClusterProblem::new(kind, "cluster", cause, next);
        if status.version == ConfigVersion::NONE {
            let cause = "there is no cluster yet, so no change is possible".to_owned();
            return vec![of_cluster(ProblemKind::NoCluster, cause, "redirector init   # on one node")];
        }
        let mut problems: Vec<ClusterProblem> = strangers.iter().map(|node| stranger_problem(node)).collect();
        if let Some(problem) = own.problem {
            let cause = format!("it stays at version {}: {problem}", own.version);
            problems.push(self.own_problem(ProblemKind::ConfigNotApplied, cause, "redirector get events"));
        }
        if let Some(seconds) = status.unconfirmed_s {
            let cause = format!("version {} is undone in {seconds}s", status.version);
            problems.push(of_cluster(ProblemKind::ChangeUnconfirmed, cause, "redirector apply --confirm"));
        }
        if let (Some(member), Some(failure)) = (&status.upgrade.stopped_at, &status.upgrade.failure) {
            let next = "redirector upgrade resume   # or: redirector upgrade abort";
            problems.push(ClusterProblem::new(ProblemKind::UpgradeStopped, member, failure, next));
        }
        if !status.quorum {
            let cause = "it has no quorum: forwarding continues, but no change is possible. If a host was reinstalled, run \
                         `redirector pki token` on a live node, and the printed command with `--replace` on that host";
            problems.push(if self.cluster.node.controller().faulty_peers().is_empty() {
                self.own_problem(ProblemKind::NoQuorum, cause, "redirector get nodes")
            } else {
                // This node is not at fault.
                of_cluster(ProblemKind::NoQuorum, cause.to_owned(), "redirector get nodes")
            });
        } else {
            problems.extend(lost_redundancy(&status));
        }
        problems
    }
}

fn stranger_problem(node: &str) -> ClusterProblem {
    let cause = "its agent tries to connect, but it is not a member: it was removed, or is not added yet";
    ClusterProblem::on_node(ProblemKind::NotAMember, node, cause, "redirector status")
}

/// Returns why the cluster is less redundant than it is built to be, if it is.
pub fn lost_redundancy(status: &ConsensusStatus) -> Option<ClusterProblem> {
    if !status.has_lost_redundancy() {
        return None;
    }
    let problem = |cause: &str, next: &str| ClusterProblem::new(ProblemKind::NotRedundant, "cluster", cause, next);
    let serving = status.members.iter().filter(|member| member.state == MemberState::Up).count();
    let is_drained = |member: &&MemberStatus| matches!(member.state, MemberState::Draining | MemberState::Drained);
    if let Some(MemberStatus { name, state, .. }) = status.members.iter().find(is_drained).filter(|_| serving < 2) {
        let cause = format!("{name} is {}, so no second node serves", state.as_str());
        return Some(problem(&cause, &format!("redirector undrain {name}")));
    }
    let detail = status.single_points_of_failure.iter().chain(&status.partial_failures).next();
    Some(problem(detail.map_or(status.verdict(), String::as_str), "redirector get nodes"))
}
