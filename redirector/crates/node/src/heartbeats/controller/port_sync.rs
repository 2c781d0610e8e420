//! Tells source NAT which of this node's ports a peer may still use.

use std::collections::HashMap;
use std::time::Duration;

use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::snat::{PortRange, SnatSources, address_index};
use redirector_ebpf::tables::{LocalNode, LocalStatus};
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
}

impl LivenessController {
    /// Publishes which peers are in sync now. `delivered` is `None` while flow sync does not run.
    pub(crate) fn update_port_sync(
        &mut self,
        status: &LocalStatus,
        node: &LocalNode,
        delivered: Option<&FlowSyncStatus>,
        now: Time,
    ) {
        self.port_sync.update(status, node, delivered, now);
    }
}

/// Keeps new UDP flows off this node while backends may still send to the earlier flows of its boot range. Those replies
/// would reach the new clients.
pub(super) fn quarantine_boot_range(status: &LocalStatus, node: &LocalNode, incarnation: Incarnation, now: Time) {
    let timeout = Duration::from_secs(PortRange::udp_timeout_s(&node.idle));
    let Some(remaining) = incarnation.boot_range_rested_for.and_then(|rested| timeout.checked_sub(rested)) else {
        return;
    };
    if node.snat_sources.of(node.id).is_some() {
        tracing::warn!(?remaining, "node restarted too often: it gives no source ports to UDP flows for a while");
    }
    let until_s = Duration::from_nanos((now + remaining).as_nanos()).as_secs() + 1;
    for quarantine_until_s in &status.udp_quarantine_until_s {
        quarantine_until_s.store(until_s);
    }
}

impl PortSync {
    fn update(&mut self, status: &LocalStatus, node: &LocalNode, delivered: Option<&FlowSyncStatus>, now: Time) {
        if self.sources != node.snat_sources {
            self.follow_sources(status, node, Duration::from_nanos(now.as_nanos()).as_secs());
        }
        // With another key, no claim is found at its place any more.
        if self.hash_key.replace(node.hash_key).is_some_and(|before| before != node.hash_key) {
            status.synced_at.store(0);
        }
        if self.sources.of(node.id).is_none() {
            return;
        }

        let synced_s = Duration::from_nanos(now.as_nanos()).saturating_sub(SYNC_LAG).as_secs();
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

    /// Keeps UDP flows off the addresses that other members had within the timeout: this node does not know their ports.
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
        FlowSyncStatus { to: peers(), from: peers() }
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
