//! Reserves this node's source NAT ports for replicas, so that no port is reused while a peer has its old flow.

use redirector_ebpf::tables::snat::Binding;
use redirector_tables::desired::ids::Registry;
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::FlowSender;
use crate::flow_sync::key::FlowKey;
use crate::flow_sync::replicated_flows::PeerCopy;
use crate::flow_sync::store::Flows;

impl FlowSender {
    /// Returns whether the flow has ended, and this node has allocated its source port.
    pub(super) fn has_own_finished_binding(&self, flow: &Flow) -> bool {
        flow.binding().member() == self.own.node.0 && flow.binding().is_finished()
    }

    /// Returns whether the events of a flow can be ignored: it has ended, and no peer knows of it or of an earlier
    /// connection from its port. That holds for most short connections.
    pub fn needs_no_copy(&self, key: &FlowKey, flows: &impl Flows, names: &Registry, now: Time) -> bool {
        !self.view.snat_sources.is_empty()
            && !self.replicas.contains(key)
            && flows.find(key).is_some_and(|flow| self.has_ended_unreplicated(&flow, flows, names, now))
    }

    /// Returns whether the events of a flow were [ignored](Self::needs_no_copy). An abort may have no event.
    pub(super) fn was_ignored(&self, key: &FlowKey, flow: &Flow) -> bool {
        self.has_own_finished_binding(flow) && !flow.binding().has(Binding::ABORTED) && !self.replicas.contains(key)
    }

    /// Returns whether a connection has ended before it was replicated, so that no peer needs it. This needs source
    /// NAT, where the node sees both FINs: any other closed flow may be half-closed.
    pub(super) fn has_ended_unreplicated(&self, flow: &Flow, flows: &impl Flows, names: &Registry, now: Time) -> bool {
        if !self.has_own_finished_binding(flow) || flow.binding().has(Binding::ABORTED) {
            return false;
        }
        let Some(place) = flow.port_place(&self.own.hash_key, &self.view.snat_sources, names) else { return false };
        flows.ports(now).and_then(|ports| ports.state_of(flow, place)).is_some_and(|state| !state.has_replicas())
    }

    /// Returns the index of a flow's source port in the port table; 0 without source NAT. If this node has allocated
    /// the port, it is first reserved for the peer's replica. `None` if the flow has lost its port, and must not be
    /// sent.
    pub(super) fn reserve_port(
        &self,
        to: NodeId,
        flow: &Flow,
        flows: &impl Flows,
        names: &Registry,
        now: Time,
    ) -> Option<u32> {
        let binding = flow.binding();
        if !binding.is_bound() {
            return Some(0);
        }
        let sources = &self.view.snat_sources;
        let ports = flows.ports(now)?;
        // A peer that was disconnected must learn that the flow has ended, even if its port is free again.
        let has_port = |place: &u32| {
            ports.is_held_by(flow, *place) || (binding.has(Binding::ENDED) && ports.state_of(flow, *place).is_some())
        };
        let place = flow.port_place(&self.own.hash_key, sources, names).filter(has_port)?;
        if binding.member() != self.own.node.0 || binding.is_finished() {
            return Some(place);
        }
        ports.add_replica(flow, place, sources.position_of(to.0)?).then_some(place)
    }

    /// Drops the reservations of a source port for the peers that have acknowledged the end of its flow.
    pub(super) fn release_port(&self, key: &FlowKey, flows: &impl Flows, names: &Registry, now: Time) -> Option<()> {
        let flow = flows.find(key).filter(|flow| self.has_own_finished_binding(flow))?;
        let place = flow.port_place(&self.own.hash_key, &self.view.snat_sources, names)?;
        let finished = PeerCopy::of(flow.entry, flow.binding(), now);
        for (position, peer) in self.view.snat_sources.0.iter().enumerate() {
            if self.replicas.replica_at(key, NodeId(peer.member)).is_some_and(|copy| copy.digest == finished.digest) {
                flows.ports(now)?.remove_replica(&flow, place, position);
            }
        }
        Some(())
    }
}
