//! Source NAT in the [short rule](crate::pipeline::established). It checks the same identities as the whole stage, but
//! knows one phase only: the claim is open, and stays so.

use super::{reply, tcp};
use crate::flow_hash::FlowHash;
use crate::packet::{Frame, Packet, Tuple, protocol};
use crate::pipeline::established::EstablishedFlow;
use crate::tables::flow::FlowState;
use crate::tables::snat::{Binding, CHECK_PORTS, Claim, ClaimState, Phase};
use crate::tables::{LocalNode, Path, Tables};
use crate::verifier::{barrier_ref, store_volatile};

/// The claim of an established flow on its source port.
pub(in crate::pipeline) struct OpenClaim<'a> {
    claim: &'a Claim,
    state: ClaimState,
}

impl<'a> OpenClaim<'a> {
    /// Finds the claim of a request's flow, and writes the request's new tuple to `translated`.
    #[inline(always)]
    pub(in crate::pipeline) fn of_request<T: Tables>(
        tables: &'a T,
        node: &LocalNode,
        packet: &Packet,
        hash: FlowHash,
        flow: &EstablishedFlow<'_>,
        path: &Path,
        translated: &mut Tuple,
    ) -> Option<Self> {
        let binding = open_binding(tables, packet.v6, flow)?;
        // Another client's flow may have the same tag.
        if !tables.is_tuple(packet.v6, flow.index, &packet.tuple) {
            return None;
        }
        let tuple = Tuple {
            src: node.snat_sources.address_of(binding, packet.v6)?.in_family(packet.v6),
            dst: path.remote.in_family(packet.v6),
            sport: binding.port().to_be(),
            dport: path.backend_port(packet.tuple.dport),
            protocol: packet.tuple.protocol,
        };
        copy_tuple(translated, &tuple);
        let claim = tables.port_claims(reply::place_of(node, &tuple.reversed()))?.of(binding.member())?;
        Self::held_by(claim, packet.v6, flow, hash)
    }

    /// Finds the claim and the flow of a reply, and writes the reply's new tuple to `translated`.
    #[inline(always)]
    pub(in crate::pipeline) fn of_reply<T: Tables>(
        tables: &'a T,
        node: &LocalNode,
        packet: &Packet,
        translated: &mut Tuple,
    ) -> Option<(Self, EstablishedFlow<'a>)> {
        let Packet { tuple, v6, .. } = packet;
        if u16::from_be(tuple.dport) < CHECK_PORTS.end {
            return None;
        }
        let is_own = node.first_sources[usize::from(*v6)].in_family(*v6).same(&tuple.dst);
        let member = if is_own { node.id } else { node.snat_sources.member_of(&tuple.dst, *v6)? };
        if member != node.id && reply::is_serving(tables, member) == Some(true) {
            return None;
        }
        let claim = tables.port_claims(reply::place_of(node, tuple))?.of(member)?;
        let flow = EstablishedFlow::at(tables, *v6, claim.state().index())?;
        copy_tuple(translated, &tables.record(*v6, flow.index)?.tuple.reversed());

        // Another CPU may replace the record during the copy. So the copy is checked, and the tuple is not read again.
        let translated = barrier_ref(translated);
        let hash = FlowHash::of(&node.hash_key, &translated.reversed(), *v6);
        let binding = open_binding(tables, *v6, &flow)?;
        let claim = Self::held_by(claim, *v6, &flow, hash)?;
        let is_of_flow = flow.entry.tag() == hash.tag()
            && reply::has_reply_tuple(tables, node, packet, translated, binding, flow.entry.backend())?;
        is_of_flow.then_some((claim, flow))
    }

    /// Reads a claim. `None` if its port has another flow now, or it is not open.
    #[inline(always)]
    fn held_by(claim: &'a Claim, v6: bool, flow: &EstablishedFlow<'_>, hash: FlowHash) -> Option<Self> {
        let state = claim.state();
        let is_held = state.is_of(v6, flow.index) && claim.has_fingerprint(hash.flow_bits());
        (is_held && state.phase() == Phase::OPEN).then_some(Self { claim, state })
    }

    /// Follows a packet of the client. `None`: nothing has changed, and the whole stage must decide.
    #[inline(always)]
    pub(in crate::pipeline) fn track_request<F: Frame>(
        &self,
        frame: &F,
        node: &LocalNode,
        packet: &Packet,
        now_s: u64,
    ) -> Option<()> {
        if packet.tuple.protocol != protocol::TCP {
            return self.hold_for_datagram(node, now_s);
        }
        let segment = tcp::read_without_options(frame, packet)?;
        self.hold_for_segment(node, now_s)?;
        let known = self.claim.numbers();
        if let Some(numbers) = tcp::after_client_data(known, &segment) {
            self.claim.replace_numbers(known, numbers);
        }
        Some(())
    }

    /// Follows a packet of the backend, likewise.
    #[inline(always)]
    pub(in crate::pipeline) fn track_reply<F: Frame>(
        &self,
        frame: &F,
        node: &LocalNode,
        packet: &Packet,
        now_s: u64,
    ) -> Option<()> {
        if packet.tuple.protocol != protocol::TCP {
            return self.hold_for_datagram(node, now_s);
        }
        let segment = tcp::read_without_options(frame, packet)?;
        let known = self.claim.numbers();
        let Some(numbers) = tcp::after_backend_data(known, &segment) else { return self.hold_for_segment(node, now_s) };
        // It changes the phase.
        if tcp::is_retransmission(known, &segment) {
            return None;
        }
        self.hold_for_segment(node, now_s)?;
        self.claim.replace_numbers(known, numbers);
        Some(())
    }

    #[inline(always)]
    fn hold_for_segment(&self, node: &LocalNode, now_s: u64) -> Option<()> {
        self.replace_state(self.state.held_for(node.idle[FlowState::Established as usize].into(), now_s), now_s)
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

/// Returns a flow's binding, unless its connection is ending.
#[inline(always)]
fn open_binding<T: Tables>(tables: &T, v6: bool, flow: &EstablishedFlow<'_>) -> Option<Binding> {
    Some(tables.shared_record(v6, flow.index)?.binding()).filter(|binding| binding.end_flags() == 0)
}

/// A plain copy would be a call to `memmove`.
#[inline(always)]
fn copy_tuple(target: &mut Tuple, tuple: &Tuple) {
    store_volatile(&mut target.src, tuple.src);
    store_volatile(&mut target.dst, tuple.dst);
    target.sport = tuple.sport;
    target.dport = tuple.dport;
    target.protocol = tuple.protocol;
}
