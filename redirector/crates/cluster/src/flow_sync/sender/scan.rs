//! Scans of the flow table: the full sync of one peer, the refresh round that keeps replicas from expiring, and the search
//! for deferred flows that a pool change concerns.
//!
//! A replica is refreshed when it lags by a quarter of the flow's timeout, or lags and has used half of it, or lags and
//! the flow has paused for 4 minutes. The node that has seen the packets sends it, also to the owner.

use redirector_ebpf::tables::flow::WAYS;
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{FlowSender, REFRESHES_PER_TIMEOUT, is_replicated, needs_update};
use crate::flow_sync::counters::SyncState;
use crate::flow_sync::key::FlowKey;
use crate::flow_sync::peer::{Peer, Pending};
use crate::flow_sync::replicated_flows::ReplicatedFlows;
use crate::flow_sync::store::Flows;

/// Flow table positions that one tick scans per peer.
const POSITIONS_PER_TICK: u64 = 1 << 14;

impl FlowSender {
    /// Scans the next part of the flow table for flows that a syncing peer lacks.
    pub(super) fn continue_full_sync(&self, id: NodeId, peer: &mut Peer, flows: &impl Flows, now: Time) {
        let Some(mut full_sync) = peer.full_sync.filter(|full_sync| full_sync.is_scanning()) else { return };
        full_sync.add_credit(now);
        let end = (full_sync.scan_cursor + POSITIONS_PER_TICK).min(flows.places());
        // Half of the queue stays free, so that a full sync does not crowd out new flows.
        while full_sync.scan_cursor < end && peer.pending.len() < self.limits.pending / 2 {
            if let Some((key, flow)) = replicated_flow_at(flows, full_sync.scan_cursor, now)
                && self.is_in_full_sync(peer, &key, &flow)
            {
                self.replicas.record_flow(key);
                if needs_update(flows, &flow, self.replicas.replica_at(&key, id), now) {
                    if !full_sync.take_credit(self.limits.flows_per_second) {
                        break;
                    }
                    peer.push(Pending::new(key, now));
                }
            }
            full_sync.scan_cursor += 1;
        }
        peer.full_sync = Some(full_sync);
        if full_sync.scan_cursor >= flows.places() {
            peer.end_scan(now);
        }
    }

    /// Returns whether the full sync of a peer includes a flow.
    fn is_in_full_sync(&self, peer: &Peer, key: &FlowKey, flow: &Flow) -> bool {
        let slot = self.slot(key);
        if peer.wanted.contains(slot) {
            return true;
        }
        if !self.view.extra_replica_services.contains(&flow.record.service) {
            return false;
        }
        // The peer gets an extra replica, for which one sender is enough: the slot's owner. But *scheduled* flows
        // (round robin, for example) share one slot per VIP, whose nodes must have them. After an isolation, only the node
        // that opened such a flow has it.
        let may_own_vip = peer.wanted.contains(key.slot_of_vip(&self.own.hash_key, self.view.slot_mask()));
        self.view.owner(slot) == self.own.node || may_own_vip
    }

    /// Checks part of the flow table, so that each flow is checked a few times within the shortest idle timeout. Sends
    /// active flows again before peers drop them, and removes ended flows from [`ReplicatedFlows`].
    pub(super) fn continue_refresh_round(&mut self, flows: &impl Flows, now: Time) {
        let elapsed = now - self.last_tick.replace(now).unwrap_or(now);
        let shortest_idle = flows.idle().iter().copied().filter(|idle| *idle > 0).min().unwrap_or(30);
        let round_ns = (u64::from(shortest_idle) * 1_000_000_000 / REFRESHES_PER_TIMEOUT).max(1_000_000_000);
        // Positions to check now: places * elapsed / round_ns. The remainder counts next time.
        let dividend = elapsed.as_nanos() * u128::from(flows.places()) + u128::from(self.scan_remainder);
        self.scan_remainder = (dividend % u128::from(round_ns)) as u64;
        let mut positions = (dividend / u128::from(round_ns)).min(u128::from(flows.places())) as u64;
        while positions > 0 {
            let end = (self.scan_cursor + positions).min(flows.places());
            positions -= end - self.scan_cursor;
            self.refresh_until(end, flows, now);
            if self.scan_cursor >= flows.places() {
                self.collect_garbage_until(ReplicatedFlows::PARTS);
                self.scan_cursor = 0;
                self.cleaned_parts = 0;
                self.replicas.end_round();
                self.refreshed_flows = self.replicas.len();
            }
        }
        // Cleaning keeps pace with the scan of the flow table.
        let part = u128::from(self.scan_cursor) * ReplicatedFlows::PARTS as u128 / u128::from(flows.places().max(1));
        self.collect_garbage_until(part as usize);
    }

    /// Continues the refresh round up to this position.
    fn refresh_until(&mut self, end: u64, flows: &impl Flows, now: Time) {
        while self.scan_cursor < end {
            if let Some((key, flow)) = replicated_flow_at(flows, self.scan_cursor, now)
                && !self.was_ignored(&key, &flow)
            {
                self.refresh_flow(flows, key, &flow, now);
                // The round also finds ended source NAT flows. `poll_batches` tries to release their ports.
                if self.has_own_finished_binding(&flow) {
                    self.finished.push(key);
                }
            }
            self.scan_cursor += 1;
            if self.scan_cursor.is_multiple_of(WAYS as u64) {
                self.scan_cursor = flows.skip_empty(self.scan_cursor..end);
            }
        }
    }

    /// Queues a flow for the owners whose replicas are outdated. Extra replicas are not tracked, so they are refreshed
    /// together with those of the owners.
    fn refresh_flow(&mut self, flows: &impl Flows, key: FlowKey, flow: &Flow, now: Time) {
        let slot = self.slot(&key);
        if !self.peers.values().any(|peer| peer.wanted.contains(slot)) {
            return;
        }
        self.replicas.record_flow(key);

        // Only a few replicas per flow are recorded. So a node outside the ranks refreshes only the first owner, which
        // refreshes the others.
        let is_outside = self.view.is_outside(slot, self.own.node);
        let owner = self.view.owner(slot);
        let is_refreshed = |id: NodeId, peer: &Peer| peer.state() == SyncState::InSync && (!is_outside || id == owner);
        let mut is_outdated = false;
        for (&id, peer) in self.peers.iter_mut().filter(|(id, peer)| is_refreshed(**id, peer)) {
            if peer.wanted.contains(slot) && needs_update(flows, flow, self.replicas.replica_at(&key, id), now) {
                peer.push(Pending::new(key, now));
                is_outdated = true;
            }
        }
        if is_outdated && self.view.extra_replica_services.contains(&flow.record.service) {
            for peer in self.peers.values_mut().filter(|peer| peer.is_connected() && !peer.wanted.contains(slot)) {
                peer.push(Pending::new(key, now));
            }
        }
    }

    /// Continues the search for deferred flows whose Maglev entries migrate. A closed one may be only half-closed, and
    /// would lose its backend with this node once the migration has ended.
    pub(super) fn copy_migrating_flows(&mut self, flows: &impl Flows, now: Time) {
        let Some(mut place) = self.migration_cursor else { return };
        let end = (place + POSITIONS_PER_TICK).min(flows.places());
        while place < end {
            if flows.entry_at(place).is_some_and(|entry| entry.is_deferred() && entry.is_assured())
                && let Some(flow) = flows.at(place).filter(|flow| flows.is_migrating(flow))
                && let Some(flow) = flows.end_deferral(flow)
            {
                self.handle_event(FlowKey::new(&flow.record.tuple, flow.v6), now, now);
            }
            place = flows.skip_empty(place + 1..end);
        }
        self.migration_cursor = (end < flows.places()).then_some(end);
    }

    fn collect_garbage_until(&mut self, part: usize) {
        (self.cleaned_parts..part).for_each(|part| self.replicas.collect_garbage(part));
        self.cleaned_parts = self.cleaned_parts.max(part);
    }
}

/// Returns the flow at a flow table position, if it is replicated. An open connection is no longer deferred then.
fn replicated_flow_at(flows: &impl Flows, place: u64, now: Time) -> Option<(FlowKey, Flow)> {
    let entry =
        flows.entry_at(place).filter(|entry| entry.is_replicated() || entry.is_deferred() && entry.is_open())?;
    let flow = if entry.is_deferred() { flows.end_deferral(flows.at(place)?)? } else { flows.at(place)? };
    is_replicated(flows, &flow, now).then(|| (FlowKey::new(&flow.record.tuple, flow.v6), flow))
}
