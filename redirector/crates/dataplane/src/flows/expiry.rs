//! Decides when the flow scan deletes flows with source NAT.
//!
//! If a TCP flow were just deleted, both ends would keep the connection open. So the node that has allocated its port
//! resets both ends, and keeps the entry for a while as closed. The replicas then end too, which frees the port.
//!
//! A port is reserved by a *claim*, at a *place* (an index) in the [port table](redirector_ebpf::tables::snat).

use std::collections::BTreeSet;
use std::ops::Range;

use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::flow::{FlowEntry, FlowState, Timestamp};
use redirector_ebpf::tables::snat::{Binding, ClaimState};
use redirector_ebpf::tables::{BackendState, LocalNode, NodeSet};
use redirector_policy::backend::catalog::BackendId;
use redirector_policy::backend::overlay::Overlay;
use redirector_tables::desired::ids::Registry;
use redirector_tables::flows::{Flow, Reset};

use super::FlowTables;

/// Idle seconds after an unanswered retransmission at which both ends get a [tickle](super::inquiry): an ACK that makes
/// a live socket respond. TCP retransmits at least every 120 s, so the backend has given up by then, unless the client's
/// response has passed another node. The upper bound saves later scans from reading every idle connection's record.
const UNANSWERED_IDLE_S: Range<u64> = 130..600;

/// The inputs of the expiry rules, for one step of a scan.
pub(super) struct SnatExpiry<'a> {
    pub(super) flows: &'a FlowTables,
    pub(super) node: &'a LocalNode,
    pub(super) registry: &'a Registry,
    pub(super) overlay: &'a Overlay,
    pub(super) alive: &'a NodeSet,
    /// Backends whose address or port has changed.
    pub(super) moved: &'a BTreeSet<u16>,
    /// Monotonic time of this step, in ns.
    pub(super) now: u64,
}

impl SnatExpiry<'_> {
    /// Returns whether the scan must read an assured entry's record, to call [`Self::expire`].
    pub(super) fn is_due(&self, entry: FlowEntry) -> bool {
        !self.node.snat_sources.is_empty()
            && (entry.is_closed()
                || entry.expired(&self.node.idle, self.now)
                || UNANSWERED_IDLE_S.contains(&entry.idle_s(self.now))
                || self.is_drained(entry)
                || self.moved.contains(&entry.backend()))
    }

    /// Returns whether these rules apply to a flow: it is a connection with source NAT that one end may still have.
    pub(super) fn applies_to(flow: &Flow) -> bool {
        let binding = flow.record.binding;
        flow.record.tuple.protocol == protocol::TCP
            && flow.entry.is_assured()
            && binding.is_bound()
            && !binding.has(Binding::ENDED)
    }

    /// Aborts a connection that must end, and adds it to `resets`. Returns whether the scan must delete its entry now.
    pub(super) fn expire(&self, flow: &Flow, resets: &mut Vec<Reset>) -> bool {
        let has_lost_port = self.moved.contains(&flow.entry.backend()) && self.claim(flow).is_none();
        if has_lost_port {
            // No FIN or RST can reach this flow any more, and it would count against the backend's limit for hours.
            resets.extend(self.abort(flow));
            return false;
        }
        let is_drained = self.is_drained(flow.entry);
        let is_expired = flow.entry.expired(&self.node.idle, self.now);
        let is_aborted = flow.binding().has(Binding::ABORTED);
        if is_aborted && !is_drained && self.is_unreachable(flow.entry) {
            // Only the client has been reset. Keep the entry, so that the backend is reset too when it is back.
            return flow.entry.idle(self.now) > self.node.idle[FlowState::Established as usize].into();
        }

        // Peers have replicas of the flow, but only the node that has allocated its port sends the resets.
        let port_owner = flow.record.binding.member();
        let is_own = port_owner == self.node.id;
        let must_reset = if is_aborted || is_drained {
            // The connection must end in any case, so a peer acts for a lost owner.
            is_own || !self.alive.is_alive(port_owner)
        } else {
            // A connection that is idle here may be busy on a node that this one cannot reach.
            is_expired && is_own && !self.may_live_on_lost_peer(flow)
        };
        if !must_reset {
            return is_expired || is_drained;
        }
        resets.extend(self.abort(flow));
        is_drained
    }

    /// Returns whether a UDP flow has received all its replies. Such flows are deleted early, or they would evict those
    /// that still wait.
    pub(super) fn is_answered(&self, flow: &Flow) -> bool {
        if flow.entry.state() != FlowState::UdpNew || !flow.record.binding.is_bound() {
            return false;
        }
        self.claim(flow)
            .is_some_and(|state| state.phase().is_finished() && !state.is_held(Timestamp::at(self.now).seconds))
    }

    /// Keeps the port of an idle flow for as long as its entry, after the timeout was raised.
    pub(super) fn extend_claim(&self, flow: &Flow) {
        if let Some(place) = self.place(flow).filter(|_| flow.entry.is_assured()) {
            self.flows.ports(&self.node.hash_key, &self.node.idle, self.now).refresh(flow, place);
        }
    }

    /// Returns whether the backend of a connection may have given up on its client.
    pub(super) fn is_unanswered(&self, flow: &Flow) -> bool {
        Self::applies_to(flow)
            && !flow.entry.is_closed()
            && UNANSWERED_IDLE_S.contains(&flow.entry.idle_s(self.now))
            // A busy connection looks idle here if its replies pass another node, and a replica serves its requests.
            && self.gets_replies(flow)
            && self.claim(flow).is_some_and(|state| state.phase().is_unanswered())
            && !self.may_live_on_lost_peer(flow)
    }

    /// Returns whether a flow's replies must arrive here: the source address is this node's, or no peer is alive.
    fn gets_replies(&self, flow: &Flow) -> bool {
        let mut members = self.node.snat_sources.0.iter().map(|source| source.member);
        flow.record.binding.member() == self.node.id
            || members.all(|member| member == self.node.id || !self.alive.is_alive(member))
    }

    /// Returns the state of a flow's claim. `None` if it has no port.
    fn claim(&self, flow: &Flow) -> Option<ClaimState> {
        self.flows.ports(&self.node.hash_key, &self.node.idle, self.now).state_of(flow, self.place(flow)?)
    }

    fn is_drained(&self, entry: FlowEntry) -> bool {
        self.overlay.drained.contains(&BackendId(entry.backend()))
    }

    fn is_unreachable(&self, entry: FlowEntry) -> bool {
        matches!(self.overlay.state(BackendId(entry.backend())), BackendState::Unreachable | BackendState::Rehashed)
    }

    fn place(&self, flow: &Flow) -> Option<u32> {
        flow.port_place(&self.node.hash_key, &self.node.snat_sources, self.registry)
    }

    /// Returns whether a peer behind a partition may serve a connection that looks idle here.
    fn may_live_on_lost_peer(&self, flow: &Flow) -> bool {
        let Some(state) = self.claim(flow) else { return false };
        let mut peers = self.node.snat_sources.0.iter().enumerate();
        peers.any(|(position, peer)| state.has_replica(position) && !self.alive.is_alive(peer.member))
    }

    /// Marks a connection as ended, and returns its reset with the TCP sequence numbers, if they are known. `None` if a
    /// packet has changed it: the next scan decides again.
    pub(super) fn abort(&self, flow: &Flow) -> Option<Reset> {
        let ports = self.flows.ports(&self.node.hash_key, &self.node.idle, self.now);
        let ended = ports.end(flow, Binding::ABORTED | Binding::ENDED)?;
        let place = self.place(flow);
        let numbers = place.and_then(|place| ports.numbers_of(flow, place));
        if let Some(place) = place {
            ports.refresh(&ended, place);
        }
        Some(Reset { flow: ended, numbers })
    }
}
