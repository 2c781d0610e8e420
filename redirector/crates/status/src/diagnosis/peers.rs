//! Names the faults between nodes. Each end of a broken pair blames the other one, so it takes the snapshots of all nodes
//! to tell which is at fault.

use std::collections::{BTreeMap, BTreeSet};

use redirector_policy::dial_failure::DialFailure;

use super::Snapshots;
use crate::problem::{ClusterProblem, ProblemKind};
use crate::snapshot::{Heard, NodeSnapshot, PeerFault};

/// A node that reports a fault, and the peer.
type Pair<'a> = (&'a str, &'a PeerFault);

/// Returns the problems that follow from the faults between nodes.
pub(super) fn problems(snapshots: &Snapshots) -> Vec<ClusterProblem> {
    let mut by_kind: BTreeMap<ProblemKind, Vec<Pair<'_>>> = BTreeMap::new();
    for (node, snapshot) in snapshots {
        for peer in &snapshot.peers {
            for kind in kinds(snapshot, peer, snapshots) {
                by_kind.entry(kind).or_default().push((node, peer));
            }
        }
    }
    let mut problems = Vec::new();
    for (kind, mut pairs) in by_kind {
        while let Some(subject) = most_blamed(kind, &pairs) {
            let has_subject = |(node, peer): &Pair<'_>| peer.name == subject || (is_mutual(kind) && *node == subject);
            let (its, others) = pairs.into_iter().partition(has_subject);
            pairs = others;
            problems.push(describe(kind, subject, &its));
        }
    }
    problems
}

/// Returns what is wrong between a node and a peer: with their heartbeats, and with their connection.
fn kinds(node: &NodeSnapshot, peer: &PeerFault, snapshots: &Snapshots) -> impl Iterator<Item = ProblemKind> {
    let is_running = responds(peer, snapshots);
    // XDP counts heartbeats with a wrong key, but not by sender. Blame a peer that runs but times out, if there is one.
    let has_other_suspect = node.peers.iter().any(|other| other.heard == Heard::Nothing && responds(other, snapshots));
    let of_heartbeats = match peer.heard {
        Heard::Nothing if node.has_wrong_heartbeats && (is_running || !has_other_suspect) => {
            Some(ProblemKind::KeyMismatch)
        }
        Heard::Nothing | Heard::NotAsked if !is_running && !is_heard(&peer.name, snapshots) => {
            Some(ProblemKind::NodeDown)
        }
        Heard::Nothing => Some(ProblemKind::HeartbeatsLost),
        Heard::DataPlane if !is_running => Some(ProblemKind::AgentDown),
        Heard::DataPlane | Heard::Agent | Heard::NotAsked => None,
    };
    let of_connection = match peer.dial_failure {
        Some(DialFailure::Untrusted) => Some(ProblemKind::CaMismatch),
        Some(DialFailure::PeerExpired) => Some(ProblemKind::CertificateExpired),
        Some(DialFailure::NoResponse) if peer.heard == Heard::Agent || is_running => {
            Some(ProblemKind::AgentPortBlocked)
        }
        // The connection has just timed out, and the next attempt has no result yet.
        None if peer.heard == Heard::Agent => Some(ProblemKind::AgentPortBlocked),
        // A node reports its own expired certificate itself, and also that its connections are rejected.
        Some(DialFailure::NoResponse | DialFailure::OwnExpired | DialFailure::Other) | None => None,
    };
    of_heartbeats.into_iter().chain(of_connection)
}

/// Returns whether a peer's agent has responded, if only by rejecting a connection.
fn responds(peer: &PeerFault, snapshots: &Snapshots) -> bool {
    snapshots.contains_key(&peer.name) || peer.dial_failure.is_some_and(|failure| failure != DialFailure::NoResponse)
}

/// Returns whether any node gets heartbeats from a peer that it cannot talk to.
fn is_heard(name: &str, snapshots: &Snapshots) -> bool {
    let mut faults = snapshots.values().flat_map(|snapshot| &snapshot.peers);
    faults.any(|peer| peer.name == name && matches!(peer.heard, Heard::Agent | Heard::DataPlane))
}

/// Returns whether a fault looks the same from both ends.
fn is_mutual(kind: ProblemKind) -> bool {
    use ProblemKind::{AgentPortBlocked, CaMismatch, HeartbeatsLost, KeyMismatch};
    matches!(kind, KeyMismatch | CaMismatch | AgentPortBlocked | HeartbeatsLost)
}

/// Returns the node that is part of the most pairs. On a tie, it is the node that others report most often.
fn most_blamed<'a>(kind: ProblemKind, pairs: &[Pair<'a>]) -> Option<&'a str> {
    let mut counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for (node, peer) in pairs {
        let (all, as_peer) = counts.entry(&peer.name).or_default();
        *all += 1;
        *as_peer += 1;
        if is_mutual(kind) {
            counts.entry(node).or_default().0 += 1;
        }
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(name, _)| name)
}

/// Returns one problem for all faulty pairs that are blamed on `subject`.
fn describe(kind: ProblemKind, subject: &str, pairs: &[Pair<'_>]) -> ClusterProblem {
    let ends = pairs.iter().flat_map(|(node, peer)| [*node, peer.name.as_str()]);
    let others: Vec<&str> = ends.filter(|name| *name != subject).collect::<BTreeSet<_>>().into_iter().collect();
    // With only two ends, nothing shows which one is at fault.
    let either = match others[..] {
        [other] if is_mutual(kind) => Some(format!("{subject} or {other}")),
        _ => None,
    };
    let others = match &others[..] {
        [first, _, _, _, ..] => format!("{first} and {} more", others.len() - 1),
        few => few.join(", "),
    };
    let port = pairs.first().map_or(0, |(_, peer)| peer.port);
    let (cause, command) = cause_and_command(kind, &others, port);
    let seen_by: BTreeSet<String> = pairs.iter().map(|(node, _)| (*node).to_owned()).collect();
    let problem = match either {
        Some(either) => ClusterProblem::new(kind, either, cause, format!("{command}   # on both")),
        // No command can run on a host that is down.
        None if kind == ProblemKind::NodeDown => ClusterProblem::new(kind, subject, cause, command),
        None => ClusterProblem::on_node(kind, subject, cause, command),
    };
    ClusterProblem { seen_by: seen_by.into_iter().collect(), ..problem }
}

/// Describes a fault between a node and `others`, and suggests a command. `port` is the agents' UDP port.
fn cause_and_command(kind: ProblemKind, others: &str, port: u16) -> (String, &'static str) {
    match kind {
        ProblemKind::KeyMismatch => (
            format!("its heartbeats have another key than those of {others}: compare the key in [cluster]"),
            "grep '^key' /etc/redirector/node.toml",
        ),
        ProblemKind::CaMismatch => (
            format!(
                "its certificate is of another CA than that of {others}. If `init` has run on both, see \"Two clusters\" in \
                 recovery.md"
            ),
            "redirector pki show -o wide /etc/redirector/ca.crt",
        ),
        ProblemKind::CertificateExpired => (
            format!("its certificate is not valid now by the clock of {others}, so they cannot connect"),
            "redirector pki show /etc/redirector/node-*.crt",
        ),
        ProblemKind::AgentPortBlocked => (
            format!(
                "it runs, but UDP port {port} is unreachable between it and {others}: a firewall probably drops it"
            ),
            "nft list ruleset",
        ),
        ProblemKind::HeartbeatsLost => (
            format!("it runs, but heartbeats (UDP port 4200) are lost between it and {others}"),
            "redirector get nodes -o wide",
        ),
        ProblemKind::AgentDown => {
            ("it forwards, but its agent is unreachable".to_owned(), "systemctl restart redirector")
        }
        _ => (
            "it does not respond: switch it on. If it is new, reinstalled or lost, see recovery.md".to_owned(),
            "redirector get incidents",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the problems if each of these nodes has the same fault with its peers.
    fn named(
        snapshots: &[(&str, &[&str])],
        heard: Heard,
        dial_failure: Option<DialFailure>,
        is_key_wrong: bool,
    ) -> String {
        let snapshot = |peers: &[&str]| NodeSnapshot {
            peers: peers
                .iter()
                .map(|name| PeerFault { name: (*name).to_owned(), heard, dial_failure, port: 4201 })
                .collect(),
            has_wrong_heartbeats: is_key_wrong,
            ..NodeSnapshot::default()
        };
        let snapshots = snapshots.iter().map(|(node, peers)| ((*node).to_owned(), snapshot(peers))).collect();
        let names =
            problems(&snapshots).into_iter().map(|problem| format!("{} {}", problem.kind.name(), problem.subject));
        names.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn the_odd_node_is_blamed_from_both_sides() {
        let majority: &[(&str, &[&str])] = &[("n2", &["n1"]), ("n3", &["n1"])];
        let odd: &[(&str, &[&str])] = &[("n1", &["n2", "n3"])];
        let all = [majority, odd].concat();
        let unreachable = Some(DialFailure::NoResponse);
        let untrusted = Some(DialFailure::Untrusted);
        for side in [majority, odd] {
            assert_eq!(named(side, Heard::Agent, unreachable, false), "agent-port-blocked n1");
            assert_eq!(named(side, Heard::Agent, untrusted, false), "ca-mismatch n1");
        }
        assert_eq!(named(&all, Heard::Nothing, None, true), "key-mismatch n1");
        assert_eq!(named(&all, Heard::Nothing, None, false), "heartbeats-lost n1");
        assert_eq!(named(majority, Heard::DataPlane, unreachable, false), "agent-down n1");
        assert_eq!(named(majority, Heard::Nothing, unreachable, false), "node-down n1");
        assert_eq!(named(odd, Heard::Nothing, unreachable, false), "node-down n3, node-down n2");
    }
}
