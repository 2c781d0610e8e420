//! Turns the flows that wait for a peer into a batch.

use redirector_ebpf::tables::flow::FlowState;
use redirector_ebpf::tables::names::kind;
use redirector_tables::desired::ids::Registry;
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{FlowSender, Outgoing, is_replicated, needs_update};
use crate::flow_sync::counters::SyncState;
use crate::flow_sync::identity::Identity;
use crate::flow_sync::key::FlowKey;
use crate::flow_sync::peer::{InFlightBatch, Peer, Pending, SyncStatus};
use crate::flow_sync::replicated_flows::PeerCopy;
use crate::flow_sync::store::Flows;
use crate::flow_sync::wire::{BatchWriter, FlowCopy, Header, PushError, Source};

/// Approximate size of an IPv4 flow in a batch.
const IPV4_FLOW_BYTES: usize = 24;

impl FlowSender {
    pub(super) fn batch(
        &self,
        to: NodeId,
        peer: &mut Peer,
        flows: &impl Flows,
        names: &Registry,
        now: Time,
    ) -> Option<Outgoing> {
        debug_assert!(peer.flight.is_none(), "a peer has at most one batch in flight");
        let flows_per_batch = self.limits.batch_bytes / IPV4_FLOW_BYTES;
        if !peer.needs_status(self.sync_status(peer), self.keepalive, now)
            && !peer.is_batch_due(now, self.limits.flush_interval, flows_per_batch)
        {
            return None;
        }
        // The sequence number may come from a peer's response, so it must not overflow.
        peer.sequence = peer.sequence.saturating_add(1);
        let sequence = peer.sequence;
        let Identity { cluster, node: sender, incarnation, .. } = self.own;
        let header = Header {
            cluster,
            sender,
            incarnation,
            sequence,
            receiver_incarnation: peer.incarnation,
            is_in_sync: false,
            slot_table_version: self.view_version,
        };
        let mut writer = BatchWriter::new(header, self.limits.batch_bytes);
        let sent = self.fill(to, peer, &mut writer, flows, names, now);
        peer.is_urgent &= !peer.pending.is_empty();
        // The batch may have emptied the peer's queue, which changes the status.
        let sync_status = self.sync_status(peer);
        if sent.is_empty() && !peer.needs_status(sync_status, self.keepalive, now) {
            return None;
        }
        writer.set_in_sync(sync_status.is_in_sync);
        let bytes = writer.finish();
        peer.counters.sent += sent.len() as u64;
        peer.counters.batches += 1;
        peer.counters.bytes += bytes.len() as u64;
        peer.flight = Some(InFlightBatch { sequence, flows: sent, sync_status });
        Some(Outgoing { to, sequence, bytes })
    }

    /// Returns what the batch header says about the peer: whether it is in sync, and for which slot table version.
    fn sync_status(&self, peer: &Peer) -> SyncStatus {
        let is_in_sync = peer.state() == SyncState::InSync && !self.view.slots.is_empty();
        SyncStatus { is_in_sync, slot_table_version: self.view_version }
    }

    /// Moves waiting flows into a batch, and returns them.
    fn fill(
        &self,
        to: NodeId,
        peer: &mut Peer,
        writer: &mut BatchWriter,
        flows: &impl Flows,
        names: &Registry,
        now: Time,
    ) -> Vec<(Pending, PeerCopy)> {
        let mut sent = Vec::new();
        while let Some(waiting) = peer.pending.pop_front() {
            let key = waiting.key;
            let Some(flow) = flows.find(&key).filter(|flow| is_replicated(flows, flow, now)) else { continue };
            let is_wanted = waiting.is_correction
                || peer.wanted.contains(self.slot(&key))
                || self.view.extra_replica_services.contains(&flow.record.service);
            let replica = self.replicas.replica_at(&key, to);
            // A new connection from a reused port may look like the peer's copy of the previous one, but has another
            // serial.
            let may_be_reopened = waiting.is_correction || waiting.changed.is_some() && flow.entry.is_open();
            let is_needed = is_wanted && (may_be_reopened || needs_update(flows, &flow, replica, now));
            if !is_needed {
                continue;
            }
            if replica.is_none() && !waiting.is_correction && self.has_ended_unreplicated(&flow, flows, names, now) {
                continue;
            }
            let Some(port_place) = self.reserve_port(to, &flow, flows, names, now) else {
                if flow.binding().end_flags() == 0 {
                    peer.handle_miss(waiting, now);
                }
                continue;
            };
            let service = names.name(kind::SERVICE, u32::from(flow.record.service)).unwrap_or_default();
            let backend = names.name(kind::BACKEND, u32::from(flow.entry.backend())).unwrap_or_default();
            match writer.push(&copy_of(key, &flow, port_place, now), service, backend) {
                Ok(()) => sent.push((waiting, PeerCopy::of(flow.entry, flow.binding(), now))),
                Err(PushError::InvalidName | PushError::InvalidState) => peer.handle_miss(waiting, now),
                Err(PushError::Full) => {
                    peer.pending.push_front(waiting);
                    break;
                }
            }
        }
        if sent.is_empty() {
            peer.finish_sync_if_delivered(now);
        }
        sent
    }
}

fn copy_of(key: FlowKey, flow: &Flow, port_place: u32, now: Time) -> FlowCopy {
    // Sent as `Closing`, a reset flow would stay on the peer as half-closed. With source NAT, the binding shows resets.
    let is_reset = flow.entry.is_reset() && !flow.record.binding.is_bound();
    FlowCopy {
        key,
        state: if is_reset { FlowState::Reset } else { flow.state() },
        service: flow.record.service,
        backend: flow.entry.backend(),
        idle_s: flow.entry.idle(now.as_nanos()) as u32,
        age_ms: (now - Time::from_nanos(flow.record.since)).as_millis() as u64,
        serial: flow.record.serial.0,
        source: Source { binding: flow.binding(), place: port_place },
    }
}
