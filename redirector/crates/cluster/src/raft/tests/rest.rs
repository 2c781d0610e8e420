//! Raft rests while heartbeats show active agents, and still notices each failure.

use redirector_policy::raft_status::Role;
use redirector_types::node::NodeId;

use super::net::Net;
use crate::raft::node::{ELECTION, HEARTBEAT};

const LEADER: NodeId = NodeId(1);

/// Ticks that a message may be on its way, and one for the timeout that follows.
const DELAY: usize = 3;

/// Returns three voters, of which the first `active` send heartbeats. The seed also shifts the phase of Raft's.
fn resting(active: u8, seed: u64) -> Net {
    let mut net = Net::of(3, seed);
    net.active = NodeId::up_to(active).collect();
    net.run(40 + seed);
    net
}

#[test]
fn only_followers_with_active_agents_get_fewer_heartbeats() {
    for (active, heartbeats) in [(1, 80 + 80), (2, 20 + 80), (3, 20 + 20)] {
        let mut net = resting(active, 1);
        let before = net.sent;
        for _ in 0..400 {
            net.run(1);
            assert!(net.machines.values().all(|node| node.status().has_quorum));
        }
        let exchanges = (net.sent - before) / 2;
        assert!(exchanges.abs_diff(heartbeats) <= 1, "{exchanges} heartbeats with {active} active agents");
    }
}

#[test]
fn late_raft_heartbeat_causes_no_election() {
    for seed in 0..20 {
        let mut net = resting(3, seed);
        net.events.clear();
        net.isolate(&[LEADER]);
        net.run(2 * HEARTBEAT as u64);
        net.heal();
        net.run(100);
        assert!(net.events.is_empty(), "seed {seed}: {:?}", net.events);
    }
}

#[test]
fn dead_leader_is_missed_within_the_election_timeout() {
    for seed in 0..20 {
        let mut net = resting(3, seed);
        net.kill(LEADER);
        net.active.remove(&LEADER);
        net.run((2 * ELECTION + DELAY) as u64);
        assert!(net.machines.values().all(|node| node.status().leader != Some(LEADER)), "seed {seed}");
    }
}

#[test]
fn heartbeats_do_not_hide_dead_connections() {
    for seed in 0..20 {
        let mut net = resting(3, seed);
        net.isolate(&[LEADER]);
        net.run((3 * HEARTBEAT + ELECTION + DELAY) as u64);
        assert!(!net.node(LEADER).status().has_quorum, "seed {seed}");

        net.run(ELECTION as u64);
        assert_ne!(net.role(LEADER), Role::Leader, "seed {seed}");
        assert!(net.machines.values().all(|node| node.status().leader != Some(LEADER)), "seed {seed}");
    }
}
