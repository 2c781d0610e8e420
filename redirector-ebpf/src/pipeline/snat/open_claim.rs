//! Source NAT on the fast path, for established flows. Like the [full stage](super), it
//! checks that the tuple, the flow record and the [`Claim`] on the source port belong to one flow. But it handles only
//! connections that are open and stay open, and gives their [lines](super::lines) a lease.

use super::{reply, request_line, request_tuple, tcp};
use crate::flow_hash::FlowHash;
use crate::packet::{Frame, Packet, Tuple, protocol};
use crate::pipeline::established::EstablishedFlow;
use crate::tables::flow::{FlowRecord, FlowState};
use crate::tables::snat::{Binding, CHECK_PORTS, CachedReply, Claim, ClaimState, Lease, Phase};
use crate::tables::{LocalNode, Path, Tables};
use crate::verifier::{barrier_ref, store_volatile};

/// The claim of an established flow on its source port.
pub(in crate::pipeline) struct OpenClaim<'a> {
    claim: &'a Claim,
    state: ClaimState,
    pub(in crate::pipeline) binding: Binding,
}

impl<'a> OpenClaim<'a> {
    /// Finds the claim of a request's flow, and writes the request's new tuple to `translated`.
    #[inline(always)]
    pub(in crate::pipeline) fn of_request<T: Tables>(
        tables: &'a T,
        node: &LocalNode,
        packet: &Packet,
        hash: FlowHash,
        flow: &EstablishedFlow,
        path: &Path,
        translated: &mut Tuple,
    ) -> Option<Self> {
        let FlowRecord { tuple: recorded, binding, .. } = tables.record(packet.v6, flow.index)?;
        // Another client's flow may have the same tag.
        if !recorded.same(&packet.tuple) {
            return None;
        }
        let source = node.snat_sources.address_of(binding, packet.v6)?.in_family(packet.v6);
        let tuple = request_tuple(packet, source, binding, path);
        copy_tuple(translated, &tuple);
        let claim = tables.port_claims(reply::place_of(node, &tuple.reversed()))?.of(binding.member())?;
        Self::held_by(claim, packet.v6, flow, binding, hash)
    }

    /// Finds the claim and the flow of a reply, and writes the reply's new tuple to `translated`.
    #[inline(always)]
    pub(in crate::pipeline) fn of_reply<T: Tables>(
        tables: &'a T,
        node: &LocalNode,
        packet: &Packet,
        translated: &mut Tuple,
    ) -> Option<(Self, EstablishedFlow)> {
        let Packet { tuple, v6, .. } = packet;
        if u16::from_be(tuple.dport) < CHECK_PORTS.end {
            return None;
        }
        let is_own = node.own_source(0, *v6).same(&tuple.dst);
        let member = if is_own { node.id } else { node.snat_sources.member_of(&tuple.dst, *v6)? };
        if member != node.id && reply::is_serving(tables, member) == Some(true) {
            return None;
        }
        let claim = tables.port_claims(reply::place_of(node, tuple))?.of(member)?;
        let flow = EstablishedFlow::at(tables, *v6, claim.state().index())?;
        let FlowRecord { tuple: recorded, binding, .. } = tables.record(*v6, flow.index)?;
        copy_tuple(translated, &recorded.reversed());

        // Another CPU may replace the record during the copy. So the copy is checked, and the tuple is not read again.
        let translated = barrier_ref(translated);
        // The key is looked up again, since the stack has no room to keep it.
        let hash = FlowHash::of(&tables.node()?.hash_key, &translated.reversed(), *v6);
        let claim = Self::held_by(claim, *v6, &flow, binding, hash)?;
        let is_of_flow = flow.entry.tag() == hash.tag()
            && reply::has_reply_tuple(tables, node, packet, translated, binding, flow.entry.backend())?;
        is_of_flow.then_some((claim, flow))
    }

    /// Reads a claim. `None` if its port has another flow now, or its connection is not open.
    #[inline(always)]
    fn held_by(claim: &'a Claim, v6: bool, flow: &EstablishedFlow, binding: Binding, hash: FlowHash) -> Option<Self> {
        let state = claim.state();
        let is_held = state.is_of(v6, flow.index) && claim.has_fingerprint(hash.flow_bits());
        let is_open = is_held && state.phase().answered() == Phase::OPEN && binding.end_flags() == 0;
        is_open.then_some(Self { claim, state, binding })
    }

    /// Follows a packet of the client. `None`: the full stage must decide.
    #[inline(always)]
    pub(in crate::pipeline) fn track_request<F: Frame, T: Tables>(
        &self,
        frame: &F,
        tables: &T,
        packet: &Packet,
        hash: FlowHash,
    ) -> Option<()> {
        let node = tables.node()?;
        let now_s = tables.timestamp().seconds;
        if packet.tuple.protocol != protocol::TCP {
            return self.hold_for_datagram(node, now_s);
        }
        request_line(tables, protocol::TCP, hash.flow_bits())?.write_back(self.claim, self.binding);
        let segment = tcp::read_without_options(frame, packet)?;
        self.hold_for_segment(node, Phase::OPEN, now_s)?;
        let known = self.claim.numbers();
        if let Some(numbers) = tcp::after_client_data(known, &segment) {
            self.claim.replace_numbers(known, numbers);
        }
        Some(())
    }

    /// Follows a packet of the backend, likewise.
    #[inline(always)]
    pub(in crate::pipeline) fn track_reply<F: Frame, T: Tables>(
        &self,
        frame: &F,
        tables: &T,
        packet: &Packet,
    ) -> Option<()> {
        let node = tables.node()?;
        let now_s = tables.timestamp().seconds;
        if packet.tuple.protocol != protocol::TCP {
            return self.hold_for_datagram(node, now_s);
        }
        let segment = tcp::read_without_options(frame, packet)?;
        let known = self.claim.numbers();
        let Some(numbers) = tcp::after_backend_data(known, &segment) else {
            return self.hold_for_segment(node, Phase::OPEN, now_s);
        };
        let phase = if tcp::is_retransmission(known, &segment) { Phase::OPEN.unanswered() } else { Phase::OPEN };
        self.hold_for_segment(node, phase, now_s)?;
        self.claim.replace_numbers(known, numbers);
        if phase.is_unanswered() {
            // The client's answer must reach the claim.
            request_line(tables, protocol::TCP, self.claim.fingerprint())?.write_back(self.claim, self.binding);
        }
        Some(())
    }

    /// Lets the flow's requests use their line for the rest of this second.
    #[inline(always)]
    pub(in crate::pipeline) fn lease_request<T: Tables>(
        &self,
        tables: &T,
        packet: &Packet,
        hash: FlowHash,
        translated: &Tuple,
        flow: &EstablishedFlow,
    ) -> Option<()> {
        let line = request_line(tables, packet.tuple.protocol, hash.flow_bits())?;
        line.fill(&packet.tuple, packet.v6, self.binding, self.claim.numbers());
        let new_hash = FlowHash::of(&tables.node()?.hash_key, translated, packet.v6);
        let lease = Lease::new(flow.entry.backend(), hash.flow_bits(), new_hash, flow.now.seconds);
        // Another CPU may have ended the connection since its checks.
        let state = self.claim.state();
        (state.is_of(packet.v6, flow.index) && state.phase() == Phase::OPEN).then(|| line.grant(lease))
    }

    /// The same for its replies.
    #[inline(always)]
    pub(in crate::pipeline) fn lease_reply<T: Tables>(
        &self,
        tables: &T,
        packet: &Packet,
        translated: &Tuple,
        flow: &EstablishedFlow,
    ) -> Option<()> {
        let place = tables.port_claims(reply::place_of(tables.node()?, &packet.tuple))?;
        let cached = CachedReply {
            client: translated.reversed(),
            backend: flow.entry.backend(),
            address: self.binding.address(),
        };
        place.reply.fill(&cached, packet.v6, flow.now.seconds);
        Some(())
    }

    #[inline(always)]
    fn hold_for_segment(&self, node: &LocalNode, phase: Phase, now_s: u64) -> Option<()> {
        let timeout_s = node.idle[FlowState::Established as usize].into();
        self.replace_state(self.state.held_for(timeout_s, now_s).with_phase(phase), now_s)
    }

    #[inline(always)]
    fn hold_for_datagram(&self, node: &LocalNode, now_s: u64) -> Option<()> {
        self.replace_state(self.state.extended(node.idle[FlowState::UdpStream as usize].into(), now_s), now_s)
    }

    /// `None` if the claim has expired, or another writer was faster.
    #[inline(always)]
    fn replace_state(&self, new: ClaimState, now_s: u64) -> Option<()> {
        (new == self.state || self.state.remaining_s(now_s) != 0 && self.claim.replace_state(self.state, new))
            .then_some(())
    }
}

/// Copies a tuple word by word. A plain copy would be a call to `memmove`.
#[inline(always)]
fn copy_tuple(target: &mut Tuple, tuple: &Tuple) {
    for word in 0..tuple.src.words.len() {
        store_volatile(&mut target.src.words[word], tuple.src.words[word]);
        store_volatile(&mut target.dst.words[word], tuple.dst.words[word]);
    }
    target.sport = tuple.sport;
    target.dport = tuple.dport;
    target.protocol = tuple.protocol;
}
