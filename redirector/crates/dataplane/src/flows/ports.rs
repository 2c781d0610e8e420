//! The agent's access to the [port table](redirector_ebpf::tables::snat) of source NAT.
//!
//! A *claim* reserves a node's (*member's*) source port for one flow, at a *place* (an index) in the table. The agent
//! claims the ports of replicas, and records which peers have a replica of a flow with one of this node's ports.

use redirector_ebpf::flow_hash::{FlowHash, HashKey};
use redirector_ebpf::tables::flow::{FlowState, Timestamp};
use redirector_ebpf::tables::snat::{
    BOOT_RANGES, Binding, Claim, ClaimState, PORT_TABLE_SIZE, Phase, Places, PortClaims, PortRange, PortShare, REST_S,
    ReplyKey, SequenceNumbers,
};
use redirector_ebpf::tables::{LocalNode, LocalStatus};
use redirector_tables::error::MapsError;
use redirector_tables::flows::{Flow, TableNeeds};

use super::{CAS_ATTEMPTS, FlowTables};
use crate::bpf::mmap::Mapped;

/// Ports from which [`FlowTables::port_usage`] is estimated.
const SAMPLES: u32 = 256;

/// How many source ports a backend uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortUsage {
    /// Ports that no new flow can get. An estimate.
    pub used: u32,
    /// Ports of the range that this node allocates from.
    pub total: u32,
}

/// The current user of a source port.
#[derive(Clone, Copy, Debug)]
pub enum PortHolder {
    /// No flow, or one whose claim has expired.
    Nobody,
    /// A flow that is in the flow table.
    Flow(Flow),
    /// A flow that has left the flow table. Its backend may still send.
    Evicted,
}

/// The port table at one moment.
#[derive(Clone, Copy)]
pub struct Ports<'a> {
    tables: &'a FlowTables,
    hash_key: &'a HashKey,
    idle: &'a [u32; 8],
    now: Timestamp,
}

impl FlowTables {
    /// Returns the port table at the monotonic time `now`, in nanoseconds. `idle` has the timeouts of flows.
    pub fn ports<'a>(&'a self, hash_key: &'a HashKey, idle: &'a [u32; 8], now: u64) -> Ports<'a> {
        Ports { tables: self, hash_key, idle, now: Timestamp::at(now) }
    }

    /// Returns the claims on a place of the port table.
    pub fn port_claims(&self, place: u32) -> Option<&PortClaims> {
        let (table, index) = Places::split(place);
        self.ports.get(table as usize)?.get(index as usize)
    }

    /// Creates the needed port tables that do not exist yet.
    pub fn create_port_tables(&self, needs: &TableNeeds) -> Result<(), MapsError> {
        self.ports.create(needs)
    }

    fn port_tables(&self) -> impl Iterator<Item = &Mapped<PortClaims>> {
        (0..2).filter_map(|table| self.ports.get(table))
    }

    /// Returns the claims of all places.
    pub(super) fn all_claims(&self) -> impl Iterator<Item = &Claim> {
        self.port_tables().flat_map(Mapped::iter).flat_map(|place| &place.claims)
    }

    /// Returns the number of places in the port tables, and their memory in bytes.
    pub fn port_table_size(&self) -> (usize, usize) {
        let places = self.port_tables().count() * PORT_TABLE_SIZE;
        (places, places * size_of::<PortClaims>())
    }

    /// Keeps the deadlines of unused ports from wrapping. It must run at least once a week.
    pub fn age_port_claims(&self, now_ns: u64) {
        let now_s = Timestamp::at(now_ns).seconds;
        for claim in self.all_claims() {
            let state = claim.state();
            let aged = state.with_recent_deadline(now_s);
            if aged != state {
                claim.replace_state(state, aged);
            }
        }
    }

    /// Estimates how many ports this node uses on one of its source addresses for one backend, of those that a service
    /// with this `share` may use.
    pub fn port_usage(
        &self,
        node: &LocalNode,
        status: &LocalStatus,
        key: &ReplyKey,
        share: PortShare,
        now_ns: u64,
    ) -> PortUsage {
        let now_s = Timestamp::at(now_ns).seconds;
        let places = key.places(&node.hash_key);
        let is_used = |port: &u16| {
            let claim = self.port_claims(places.of(*port)).and_then(|claims| claims.of(node.id));
            claim.map(Claim::state).is_some_and(|state| state.is_reserved(status, now_s) || state.is_held(now_s))
        };
        let usage = |range: PortRange| {
            let total = range.size_for(share);
            let used =
                (0..SAMPLES).map(|sample| range.nth_for(share, sample * total / SAMPLES)).filter(is_used).count();
            PortUsage { used: used as u32 * total / SAMPLES, total }
        };
        if !PortRange::is_booting(status, &node.idle, key.protocol, now_ns) {
            return usage(PortRange::MAIN);
        }
        // After a boot, ports come from one of the boot ranges. The others are unused, so it is the fullest one.
        let all = (0..BOOT_RANGES).map(|incarnation| usage(PortRange::boot(incarnation)));
        all.max_by_key(|usage| usage.used).expect("there are boot ranges")
    }
}

impl<'a> Ports<'a> {
    fn fingerprint(&self, flow: &Flow) -> u64 {
        FlowHash::of(self.hash_key, &flow.record.tuple, flow.v6).flow_bits()
    }

    /// Returns a flow's claim and its state, also if it has expired. `None` if another flow has got the port.
    fn claim_of(&self, flow: &Flow, place: u32) -> Option<(&'a Claim, ClaimState)> {
        let claim = self.tables.port_claims(place)?.of(flow.record.binding.member())?;
        let state = claim.state();
        (state.is_of(flow.v6, flow.index()) && claim.has_fingerprint(self.fingerprint(flow))).then_some((claim, state))
    }

    /// Changes the state of a flow's claim. Returns false if the flow has lost its port.
    fn change(&self, flow: &Flow, place: u32, change: impl Fn(ClaimState) -> ClaimState) -> bool {
        let mut claims = (0..CAS_ATTEMPTS).map_while(|_| self.claim_of(flow, place));
        claims.any(|(claim, state)| change(state) == state || claim.replace_state(state, change(state)))
    }

    /// Returns the seconds until a flow's entry expires.
    fn remaining_s(&self, flow: &Flow) -> u64 {
        u64::from(self.idle[usize::from(flow.entry.state_bits())]).saturating_sub(flow.entry.idle_s(self.now))
    }

    /// Returns whether a flow has its port, and has not expired.
    pub fn is_held_by(&self, flow: &Flow, place: u32) -> bool {
        self.claim_of(flow, place).is_some_and(|(_, state)| state.remaining_s(self.now.seconds) > 0)
    }

    /// Returns the state of a flow's claim. `None` if another flow has got the port.
    pub fn state_of(&self, flow: &Flow, place: u32) -> Option<ClaimState> {
        Some(self.claim_of(flow, place)?.1)
    }

    /// Returns the sequence numbers of an open connection, if this node has seen them.
    pub fn numbers_of(&self, flow: &Flow, place: u32) -> Option<SequenceNumbers> {
        let (claim, state) = self.claim_of(flow, place)?;
        let line = Places::of_request(flow.record.tuple.protocol, claim.fingerprint());
        let numbers = self.tables.port_claims(line)?.request.latest_numbers(claim.numbers(), flow.record.binding);
        Some(numbers).filter(|numbers| numbers.are_known() && state.phase() >= Phase::OPEN)
    }

    /// Returns who has a member's port.
    pub fn holder(&self, member: u8, place: u32) -> PortHolder {
        let Some(claim) = self.tables.port_claims(place).and_then(|claims| claims.of(member)) else {
            return PortHolder::Nobody;
        };
        let state = claim.state();
        if !state.has_flow() || state.remaining_s(self.now.seconds) == 0 {
            return PortHolder::Nobody;
        }
        match self.tables.with_index(self.hash_key, state.is_v6(), state.index()) {
            Some(flow) if claim.has_fingerprint(self.fingerprint(&flow)) => PortHolder::Flow(flow),
            _ => PortHolder::Evicted,
        }
    }

    /// Returns whether the last flow on a member's port had this fingerprint.
    pub fn was_held_by(&self, fingerprint: u64, member: u8, place: u32) -> bool {
        let claim = self.tables.port_claims(place).and_then(|claims| claims.of(member));
        claim.is_some_and(|claim| claim.has_fingerprint(fingerprint))
    }

    /// Returns the state of a member's claim, for [`Self::take`].
    pub fn state_at(&self, member: u8, place: u32) -> Option<ClaimState> {
        Some(self.tables.port_claims(place)?.of(member)?.state())
    }

    /// Gives a port to a replica that is new on this node. `seen` is the state by which the caller has decided that. If a
    /// packet has changed the claim since, this returns false.
    pub fn take(&self, flow: &Flow, place: u32, node: &LocalNode, seen: Option<ClaimState>) -> bool {
        let member = flow.record.binding.member();
        let Some(claim) = self.tables.port_claims(place).and_then(|claims| claims.for_member(member, node)) else {
            return false;
        };
        let old = claim.state();
        let is_unchanged = seen.map_or(node.snat_sources.of(old.member()).is_none(), |seen| seen == old);
        // Keep the old state if it records replicas of the port's last flow, or a quarantine.
        let is_kept = seen.is_some() && (old.has_replicas() || !old.has_flow());
        let base = if is_kept { old } else { ClaimState::new(member, self.now.seconds) };
        let new = base.with_flow(flow.v6, flow.index()).with_phase(Phase::OPEN);
        is_unchanged && claim.take(old, self.updated_state(flow, new), self.fingerprint(flow))
    }

    /// Brings a flow's claim up to date after a peer has changed the flow. Returns false if it has lost its port.
    pub fn refresh(&self, flow: &Flow, place: u32) -> bool {
        self.change(flow, place, |state| self.updated_state(flow, state))
    }

    /// Returns a claim's state, updated from its flow's entry and binding.
    fn updated_state(&self, flow: &Flow, state: ClaimState) -> ClaimState {
        if state.phase().is_finished() {
            state
        } else if flow.record.binding.has(Binding::ENDED) {
            state.with_phase(Phase::CLOSED).held_for(REST_S, self.now.seconds)
        } else {
            state.extended(self.remaining_s(flow), self.now.seconds)
        }
    }

    /// Records that the peer at this position has an open replica of a flow with one of this node's ports. Returns false
    /// if the flow has lost its port: the peer must not get it then.
    pub fn add_replica(&self, flow: &Flow, place: u32, position: usize) -> bool {
        let remaining_s = self.remaining_s(flow);
        self.change(flow, place, |state| state.with_replica(position, true).extended(remaining_s, self.now.seconds))
    }

    /// Records that the peer at this position has acknowledged the end of a flow with one of this node's ports.
    pub fn remove_replica(&self, flow: &Flow, place: u32, position: usize) {
        self.change(flow, place, |state| {
            let released = state.with_replica(position, false);
            let is_last = released != state && state.phase().is_finished();
            if is_last { released.held_for(REST_S, self.now.seconds) } else { released }
        });
    }

    /// Adds [end flags](Binding::end_flags) to a flow's binding, and closes its entry. Returns the flow afterwards, or
    /// `None` if a packet has changed it.
    pub fn end(&self, flow: &Flow, end_flags: u32) -> Option<Flow> {
        let binding = flow.record.binding.with(end_flags);
        if binding == flow.record.binding && (flow.entry.is_closed() || end_flags == 0) {
            return Some(*flow);
        }
        let mut ended = *flow;
        ended.entry = flow.entry.refreshed(FlowState::Closing, true, self.now);
        ended.record.binding = binding;
        // The entry comes first. If it is unchanged, the record still belongs to this flow.
        let word = self.tables.shared_bucket(flow.v6, flow.place.0)?.word(flow.place.1);
        let record = self.tables.shared_record(flow.v6, flow.index())?;
        let is_ended =
            word.compare_exchange(flow.entry.0, ended.entry.0) && record.replace_binding(flow.record.binding, binding);
        self.tables.recount(flow.v6, flow.index());
        is_ended.then_some(ended)
    }
}
