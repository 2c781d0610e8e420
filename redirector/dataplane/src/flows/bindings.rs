//! The agent's part of the port table of source NAT: the claims of replicas, and reservations.

use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::tables::flow::{FlowRecord, WAYS};
use redirector_ebpf::tables::snat::{Binding, Claim, PortClaims};

use super::{Flow, FlowTables};

impl Flow {
    /// Returns the index of its record.
    fn index(&self) -> u32 {
        self.place.0 * WAYS as u32 + self.place.1 as u32
    }

    /// Returns whether it has a binding, and its connection is closed in both directions.
    pub fn is_finished(&self) -> bool {
        self.record.binding.is_bound() && self.record.binding.is_finished(self.entry)
    }
}

impl FlowTables {
    /// Returns the claims on a port, by [`Binding::index`].
    pub fn port_claims(&self, index: u32) -> Option<&PortClaims> {
        self.ports.get(index as usize)
    }

    /// Returns the flow to which replies to this port are translated.
    pub fn port_holder(&self, key: &HashKey, port: Binding) -> Option<Flow> {
        let word = self.port_claims(port.index())?.of(port.member())?;
        self.claimant(key, Claim(word.load()), port)
    }

    /// Returns the flow of a claim on the row and number of this port, if the claim still counts.
    fn claimant(&self, key: &HashKey, claim: Claim, port: Binding) -> Option<Flow> {
        let first = if claim.is_v6() { self.v4.places() } else { 0 };
        let flow = self.at(key, first + u64::from(claim.index()))?;
        flow.record.binding.has_port_of(Binding::new(claim.member(), port.row(), port.port())).then_some(flow)
    }

    /// Lets replies find a replica, and removes another flow that has its port. If a packet prevents that, this removes
    /// the replica instead, and returns false.
    pub fn claim_port(&self, key: &HashKey, flow: &Flow, now_s: u64) -> bool {
        let is_claimed = self.try_claim_port(key, flow, now_s) == Some(true);
        if !is_claimed {
            self.remove(flow);
        }
        is_claimed
    }

    fn try_claim_port(&self, key: &HashKey, flow: &Flow, now_s: u64) -> Option<bool> {
        let port = flow.record.binding;
        let claims = self.port_claims(port.index())?;
        let is_outdated = |word: &&SharedU64| self.claimant(key, Claim(word.load()), port).is_none();
        // All words have been used only if members were replaced.
        let word = claims.of(port.member()).or(claims.of(0)).or_else(|| claims.words.iter().find(is_outdated))?;
        let before = Claim(word.load());
        if let Some(holder) = self.claimant(key, before, port) {
            if before.is_of(flow.v6, flow.index()) {
                return Some(true);
            }
            if !self.remove(&holder) {
                return Some(false);
            }
        }
        Some(word.compare_exchange(before.0, Claim::new(port.member(), flow.v6, flow.index()).stamped(now_s).0))
    }

    /// Sets [`Claim::is_reserved`] for the port of a flow.
    pub fn reserve_port(&self, flow: &Flow) {
        let port = flow.record.binding;
        let Some(word) = self.port_claims(port.index()).and_then(|claims| claims.of(port.member())) else { return };
        let claim = Claim(word.load());
        if claim.is_of(flow.v6, flow.index()) {
            word.compare_exchange(claim.0, claim.reserved().0);
        }
    }

    /// Sets [`Binding::has_ended`] for a flow.
    pub fn end_binding(&self, flow: &Flow) {
        self.set_record(flow.v6, flow.index(), &FlowRecord { binding: flow.record.binding.ended(), ..flow.record });
    }

    /// Removes a flow, unless a packet has changed its entry. Returns whether it did.
    fn remove(&self, flow: &Flow) -> bool {
        let (bucket, way) = flow.place;
        self.shared_bucket(flow.v6, bucket).is_some_and(|bucket| bucket.word(way).compare_exchange(flow.entry.0, 0))
    }
}
