//! Adds the counters of Raft and of the transport to the status of consensus.

use std::collections::BTreeMap;

use redirector_cluster::raft::driver::ConsensusOverview;
use redirector_cluster::raft::node::Counters as ConsensusCounters;
use redirector_policy::state::ClusterState;
use redirector_status::consensus::{ConsensusStatus, LogStatus};
use redirector_status::invalid_input::InvalidInputStats;
use redirector_status::redundancy::{ClusterFacts, HeartbeatFacts, MemberReport};
use redirector_transport::quic::{Counters as TransportCounters, PeerCounters};
use redirector_types::node::{NodeId, name};

/// Returns the status of consensus. A witness has neither reports nor heartbeats.
pub(crate) fn consensus_status(
    overview: &ConsensusOverview,
    state: &ClusterState,
    transport: &TransportCounters,
    reports: BTreeMap<NodeId, &MemberReport>,
    heartbeats: Option<HeartbeatFacts>,
) -> ConsensusStatus {
    let ConsensusOverview { me, status: raft, counters } = overview;
    let connected = peers_with(transport, |peer| peer.connected);
    let refused_by = peers_with(transport, |peer| peer.refuses_this_node);
    let mut status = ConsensusStatus {
        stopped: counters.stopped.clone(),
        incompatible: peers_with(transport, |peer| peer.has_no_common_version).into_iter().map(name).collect(),
        unlisted: transport.unlisted.iter().copied().map(name).collect(),
        log: LogStatus {
            damaged: counters.damaged,
            repaired: counters.repaired,
            rejoins: counters.rejoins,
            removed: counters.removals,
            disk_failures: counters.disk_failures,
        },
        invalid_input: invalid_input(transport, counters),
        ..ConsensusStatus::of(&ClusterFacts { me: *me, raft, state, connected, refused_by, reports, heartbeats })
    };
    for member in &mut status.members {
        let Some(peer) = transport.peers.get(&member.node) else { continue };
        member.rejected_certificates = peer.rejected_certificates;
        member.damaged_frames = peer.damaged_frames;
        member.connection_version = peer.version.map(|version| version.0);
    }
    status
}

fn peers_with(transport: &TransportCounters, condition: impl Fn(&PeerCounters) -> bool) -> Vec<NodeId> {
    transport.peers.iter().filter(|(_, peer)| condition(peer)).map(|(node, _)| *node).collect()
}

fn invalid_input(transport: &TransportCounters, consensus: &ConsensusCounters) -> InvalidInputStats {
    let peers = || transport.peers.values();
    InvalidInputStats {
        unknown_senders: transport.unknown_senders,
        over_limit: transport.over_limit,
        rejected_certificates: peers().map(|peer| peer.rejected_certificates).sum(),
        damaged_frames: peers().map(|peer| peer.damaged_frames).sum(),
        bad_checksums: consensus.bad_checksums,
        newer_formats: consensus.newer_formats,
        other_clusters: consensus.foreign,
        no_membership: consensus.wrong_membership,
        implausible: consensus.implausible,
        unexpected: consensus.out_of_turn,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nonzero_counters_are_summed_and_listed() {
        let peer = |rejected_certificates, damaged_frames| PeerCounters {
            rejected_certificates,
            damaged_frames,
            ..PeerCounters::default()
        };
        let peers = [(NodeId(2), peer(3, 0)), (NodeId(3), peer(1, 5))].into();
        let transport = TransportCounters { peers, unknown_senders: 7, ..TransportCounters::default() };
        let consensus = ConsensusCounters { foreign: 2, out_of_turn: 1, ..ConsensusCounters::default() };
        let rejected = invalid_input(&transport, &consensus);
        assert_eq!((rejected.rejected_certificates, rejected.damaged_frames), (4, 5));
        assert_eq!(
            rejected.summary().unwrap(),
            "invalid input since the agent started: 7 connections from non-members, 4 failed certificate checks, \
             5 damaged frames, 2 consensus messages of another cluster"
        );
        assert_eq!(InvalidInputStats::default().summary(), None);
    }
}
