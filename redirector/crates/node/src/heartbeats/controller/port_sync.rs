//! Keeps source NAT from reusing a port that an older flow may still have, on a peer or from before a reboot. The agent
//! writes times of flow sync and of quarantines to [`LocalStatus`], and XDP chooses ports by them.
//!
//! A node with new maps does not know which ports its earlier flows had. So for one UDP timeout, it gives UDP flows
//! only ports of its *boot range*, which its last incarnations did not start with.
//!
//! That wait is skipped if its source addresses were never used. Both the committed state and the maps must confirm
//! this: only the state knows other hosts, and only the maps know of reboots before the cluster was created.

use std::collections::HashMap;
use std::time::Duration;

use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::snat::{PortRange, SnatSources, address_index};
use redirector_ebpf::tables::{LocalNode, LocalStatus};
use redirector_policy::state::ClusterState;
use redirector_tables::address::{address, ip};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::LivenessController;
use crate::flow_sync::FlowSyncStatus;
use crate::heartbeats::incarnation::Incarnation;

/// A peer that is in sync has all changes that are older than this.
const SYNC_LAG: Duration = Duration::from_secs(1);

/// Writes the times in [`LocalStatus`] by which source NAT chooses ports.
#[derive(Debug, Default)]
pub(super) struct PortSync {
    sources: SnatSources,
    hash_key: Option<HashKey>,
    /// Until when backends may send to the flows that other members had on an address, in monotonic seconds.
    foreign_until_s: HashMap<Address, u64>,
    /// Whether `foreign_until_s` includes the addresses that were given up before this agent started.
    knows_used_sources: bool,
}

impl LivenessController {
    /// Publishes which peers are in sync now. `delivered` is `None` while flow sync does not run.
    pub(crate) fn update_port_sync(
        &mut self,
        status: &LocalStatus,
        node: &LocalNode,
        delivered: Option<&FlowSyncStatus>,
        state: Option<&ClusterState>,
        now: Time,
    ) {
        if let Some(state) = state {
            self.port_sync.learn_used_sources(state, node, now);
        }
        self.port_sync.update(status, node, delivered, now);

        let may_stop_waiting = status.synced_at.load() > LocalStatus::SYNCED_LONG_AGO && !is_marked_used(status);
        if may_stop_waiting && state.is_some_and(|state| is_first_user(state, node, self.incarnation)) {
            status.synced_at.store(LocalStatus::SYNCED_LONG_AGO);
        }
    }
}

/// Returns whether the cluster knows no earlier user of any source address of this node.
fn is_first_user(state: &ClusterState, node: &LocalNode, incarnation: u32) -> bool {
    [false, true].into_iter().all(|v6| {
        let mut sources = node.snat_sources.addresses_of(node.id, v6).iter();
        sources.all(|source| state.is_first_user(NodeId(node.id), incarnation.into(), ip(source, v6)))
    })
}

/// Records that this node's addresses may have unknown flows. The mark is a quarantine time in the past: it is in the
/// maps, so it survives a restart of the agent, but it blocks no flow.
fn mark_used(status: &LocalStatus) {
    let until_s = &status.udp_quarantine_until_s[0];
    until_s.store(until_s.load().max(1));
}

fn is_marked_used(status: &LocalStatus) -> bool {
    status.udp_quarantine_until_s.iter().any(|until_s| until_s.load() != 0)
}

/// Keeps new UDP flows off this node while backends may still send to the earlier flows of its boot range. Those replies
/// would reach the new clients.
pub(super) fn quarantine_boot_range(status: &LocalStatus, node: &LocalNode, incarnation: Incarnation, now: Time) {
    if !incarnation.is_first && node.snat_sources.of(node.id).is_some() {
        mark_used(status);
    }
    let timeout = Duration::from_secs(PortRange::udp_timeout_s(&node.idle));
    let Some(remaining) = incarnation.boot_range_rested_for.and_then(|rested| timeout.checked_sub(rested)) else {
        return;
    };
    if node.snat_sources.of(node.id).is_some() {
        tracing::warn!(
            ?remaining,
            "source ports may be in use from before the restart: UDP flows get none for a while"
        );
    }
    let until_s = (now + remaining).as_secs() + 1;
    for quarantine_until_s in &status.udp_quarantine_until_s {
        quarantine_until_s.store(until_s);
    }
}

impl PortSync {
    fn update(&mut self, status: &LocalStatus, node: &LocalNode, delivered: Option<&FlowSyncStatus>, now: Time) {
        let position = self.sources.position_of(node.id);
        if self.sources != node.snat_sources {
            self.follow_sources(status, node, now.as_secs());
        }
        // Sync again in two cases. With a new hash key, lookups miss the existing port claims. At a new position among
        // the members, this node would repeat a peer's fragment identifications.
        let has_new_key = self.hash_key.replace(node.hash_key).is_some_and(|before| before != node.hash_key);
        if position.is_some() && (has_new_key || position != self.sources.position_of(node.id)) {
            mark_used(status);
            status.synced_at.store(0);
        }
        if self.sources.of(node.id).is_none() {
            return;
        }

        let synced_s = (now - SYNC_LAG).as_secs();
        let mut has_all_flows = true;
        for (source, peer_synced_s) in self.sources.0.iter().zip(&status.peers_synced_s) {
            let peer = NodeId(source.member);
            let is_peer = peer != NodeId::NONE && peer.0 != node.id;
            let has_sent = !is_peer || delivered.is_some_and(|delivered| delivered.from.contains(&peer));
            let has_received = !is_peer || delivered.is_some_and(|delivered| delivered.to.contains(&peer));
            if has_sent && has_received {
                peer_synced_s.store(synced_s);
            }
            has_all_flows &= has_sent;
        }
        if has_all_flows && status.synced_at.load() == 0 {
            status.synced_at.store(now.as_nanos());
        }
    }

    /// Quarantines the addresses that no member has any more. A new agent does not know when they were given up, so
    /// their timeout starts now.
    fn learn_used_sources(&mut self, state: &ClusterState, node: &LocalNode, now: Time) {
        if std::mem::replace(&mut self.knows_used_sources, true) {
            return;
        }
        let until_s = now.as_secs() + PortRange::udp_timeout_s(&node.idle);
        for &source in &state.used_sources {
            if node.snat_sources.member_of(&address(source), source.is_ipv6()).is_none() {
                self.foreign_until_s.insert(address(source), until_s);
            }
        }
    }

    /// Applies new source addresses. Those that another member had within the UDP timeout are quarantined for UDP,
    /// since this node does not know which of their ports are in use.
    fn follow_sources(&mut self, status: &LocalStatus, node: &LocalNode, now_s: u64) {
        let until_s = now_s + PortRange::udp_timeout_s(&node.idle);
        let before = std::mem::replace(&mut self.sources, node.snat_sources);
        self.foreign_until_s.retain(|_, until_s| *until_s > now_s);
        for v6 in [false, true] {
            for member in before.0.iter().map(|source| source.member).filter(|member| *member != node.id) {
                self.foreign_until_s.extend(before.addresses_of(member, v6).iter().map(|address| (*address, until_s)));
            }
            // A restarted agent knows no earlier addresses, and leaves the times in the maps as they are.
            for (number, address) in (0..).zip(node.snat_sources.addresses_of(node.id, v6)) {
                if let Some(until_s) = self.foreign_until_s.get(address) {
                    let quarantine_until_s = &status.udp_quarantine_until_s[address_index(number, v6)];
                    quarantine_until_s.store(quarantine_until_s.load().max(*until_s));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use redirector_policy::state::{Command, Content, Member};

    use super::*;

    fn node(addresses: [(u8, u32); 3]) -> LocalNode {
        let mut node = LocalNode { id: 1, ..LocalNode::default() };
        for (member, address) in addresses {
            node.snat_sources.add(member, Address::v4(address), false);
        }
        node
    }

    fn in_sync(peers: &[u8]) -> FlowSyncStatus {
        let peers = || peers.iter().copied().map(NodeId).collect();
        FlowSyncStatus { to: peers(), from: peers(), ..FlowSyncStatus::default() }
    }

    #[test]
    fn node_is_synced_once_all_members_have_sent_their_flows() {
        let node = node([(1, 101), (2, 102), (3, 103)]);
        let status = LocalStatus::default();
        let mut sync = PortSync::default();
        for (seconds, peers, synced_at, peers_synced) in
            [(10, &[][..], 0, [0, 0]), (20, &[2], 0, [19, 0]), (30, &[2, 3], 30, [29, 29]), (40, &[3], 30, [29, 39])]
        {
            sync.update(&status, &node, Some(&in_sync(peers)), Time::from_secs(seconds));
            assert_eq!(status.synced_at.load(), Time::from_secs(synced_at).as_nanos());
            assert_eq!([1, 2].map(|position| status.peers_synced_s[position].load()), peers_synced);
        }
    }

    /// Returns a new cluster, and its only node, whose incarnation is 1.
    fn new_cluster() -> (ClusterState, LocalNode) {
        let text = "node = { name = 'n1' }
            interface = [{ name = 'eth0' }]
            member = [{ name = 'n1', address = '192.0.2.1', interface = 'eth0', source = '192.0.2.101' }]";
        let config = redirector_config::parse("test", text).unwrap();
        let member = Member::voter(String::new(), 1, 1, 1);
        let mut node = LocalNode { id: config.node.id.0, idle: [180; 8], ..LocalNode::default() };
        node.snat_sources.add(node.id, address(config.members[0].sources[0]), false);
        (ClusterState::genesis(config.node.id, member, config.cluster.slots, Content::of(&config, "")), node)
    }

    #[test]
    fn only_the_first_user_of_an_address_has_all_ports_at_once() {
        let (new, node) = new_cluster();
        let id = NodeId(node.id);
        let mut replaced = new.clone();
        replaced.apply(new.index.next(), &Command::NodeSyncing { id, incarnation: 2 }).unwrap();
        for (label, state, number, is_first, has_all_ports) in [
            ("first start", Some(&new), 1, true, true),
            ("no committed state", None, 1, true, false),
            ("reboot before the cluster was created", Some(&new), 1, false, false),
            ("empty disk, not committed yet", Some(&new), 2, true, false),
            ("empty disk", Some(&replaced), 2, true, false),
        ] {
            let status = LocalStatus::default();
            let now = Time::from_secs(10);
            quarantine_boot_range(&status, &node, Incarnation { number, is_first, boot_range_rested_for: None }, now);
            let mut controller = LivenessController { incarnation: number, ..LivenessController::new(id) };
            controller.update_port_sync(&status, &node, None, state, now);
            assert_eq!(status.synced_at.load() == LocalStatus::SYNCED_LONG_AGO, has_all_ports, "{label}");
        }
    }

    #[test]
    fn address_that_was_given_up_before_the_start_is_kept_from_udp_flows() {
        let (mut state, mut node) = new_cluster();
        let used = [192, 0, 2, 102].into();
        state.used_sources.insert(used);
        let status = LocalStatus::default();
        let mut controller = LivenessController::new(NodeId(node.id));
        controller.update_port_sync(&status, &node, None, Some(&state), Time::from_secs(10));
        node.snat_sources.add(node.id, address(used), false);
        controller.update_port_sync(&status, &node, None, Some(&state), Time::from_secs(20));
        assert_eq!(status.udp_quarantine_until_s[address_index(1, false)].load(), 190);
    }

    #[test]
    fn node_waits_again_at_another_position() {
        let status = LocalStatus::default();
        let mut sync = PortSync::default();
        sync.update(&status, &node([(5, 102), (1, 101), (3, 103)]), Some(&in_sync(&[3, 5])), Time::from_secs(10));
        sync.update(&status, &node([(1, 101), (3, 103), (3, 104)]), Some(&in_sync(&[3])), Time::from_secs(20));
        assert_eq!(status.synced_at.load(), Time::from_secs(20).as_nanos());
        assert!(is_marked_used(&status));
    }

    #[test]
    fn only_a_recent_address_of_another_member_is_kept_from_udp_flows() {
        let status = LocalStatus::default();
        let mut sync = PortSync::default();
        for (seconds, addresses, until_s) in [
            (10, [(1, 101), (2, 102), (2, 103)], [0, 0]),
            (20, [(1, 101), (1, 104), (2, 102)], [0, 0]),
            (30, [(1, 101), (1, 103), (2, 102)], [0, 200]),
            (40, [(1, 102), (1, 103), (2, 101)], [220, 200]),
            (50, [(1, 102), (1, 103), (2, 105)], [220, 200]),
            (500, [(1, 101), (1, 103), (2, 105)], [220, 200]),
        ] {
            let node = LocalNode { idle: [180; 8], ..node(addresses) };
            sync.update(&status, &node, Some(&in_sync(&[2])), Time::from_secs(seconds));
            assert_eq!(
                [0, 1].map(|number| status.udp_quarantine_until_s[address_index(number, false)].load()),
                until_s
            );
        }
    }
}
