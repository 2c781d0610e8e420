//! Applies a packet to a flow with source NAT: to its flow entry and record, and to the [`Claim`] that reserves its
//! source port. [`start_update`] reads the state, the rules of TCP or UDP change it, and [`commit`] writes it back.
//!
//! Other CPUs and the agent may evict the flow or take its port at any time. So each step reads them again, and each
//! write is a compare-and-swap.

use super::request_line;
use crate::atomic::SharedU64;
use crate::packet::protocol;
use crate::pipeline::context::PacketContext;
use crate::pipeline::snat_context::{Action, Update};
use crate::pipeline::{connection_count, flow};
use crate::reason::{Reason, StageResult};
use crate::tables::flow::{FlowEntry, FlowState, SharedRecord, Timestamp, WAYS, tag_of};
use crate::tables::snat::{Binding, Claim, ClaimState, Phase, REST_S};
use crate::tables::{LocalNode, Tables};
use crate::verifier::barrier_ref;

/// The entry and the record of the packet's flow.
#[derive(Clone, Copy)]
pub(super) struct BoundFlow<'a> {
    word: &'a SharedU64,
    record: &'a SharedRecord,
    pub(super) entry: FlowEntry,
}

impl<'a> BoundFlow<'a> {
    /// Reads the flow that the context names.
    ///
    /// # Errors
    /// [`Reason::SnatContention`] if it has been evicted.
    #[inline(always)]
    pub(super) fn read<T: Tables>(tables: &'a T, context: &PacketContext) -> StageResult<Self> {
        let index = context.snat.flow_index;
        let bucket = tables.bucket(context.packet.v6, index / WAYS as u32).ok_or(Reason::SnatContention)?;
        let word = bucket.word(index as usize);
        let entry = FlowEntry(word.load());
        if entry.is_empty() || entry.tag() != tag_of(context.snat.fingerprint) {
            return Err(Reason::SnatContention);
        }
        let record = tables.shared_record(context.packet.v6, index).ok_or(Reason::SnatContention)?;
        Ok(Self { word, record, entry })
    }

    /// Returns its binding; [`Binding::NONE`] until it gets a port.
    #[inline(always)]
    pub(super) fn binding(&self) -> Binding {
        self.record.binding()
    }

    /// Nanoseconds since its first packet.
    #[inline(always)]
    pub(super) fn age_ns(&self, now: u64) -> u64 {
        now.saturating_sub(self.record.since.load())
    }

    /// Removes the flow, unless a packet on another CPU has changed its entry.
    #[inline(always)]
    pub(super) fn remove(&self) {
        self.word.compare_exchange(self.entry.0, 0);
    }

    /// As [`Self::remove`], but leaves an assured flow.
    #[inline(always)]
    pub(super) fn remove_unless_assured(&self) {
        // With a branch here, LLVM shifts an undefined register that holds a pointer, which the verifier rejects.
        self.word.compare_exchange(self.entry.without_assured_bit().0, 0);
    }

    /// Takes the source port from a flow, so that its next SYN gets another one.
    #[inline(always)]
    pub(super) fn unbind(&self, binding: Binding) -> Option<()> {
        self.record.replace_binding(binding, Binding::NONE).then_some(())
    }

    /// Moves the flow to another backend. `None` if its handshake has ended.
    #[inline(always)]
    pub(super) fn move_handshake(&self, backend: u16) -> Option<()> {
        self.word.compare_exchange(self.entry.without_assured_bit().0, self.entry.with_backend(backend).0).then_some(())
    }

    /// Records the packet as the first one of its flow, whose binding changes from `old` to `new`. The entry may be
    /// that of an earlier connection.
    #[inline(always)]
    pub(super) fn begin(&self, context: &PacketContext, old: Binding, new: Binding, now: Timestamp) -> StageResult<()> {
        let state = flow::first_state(&context.packet);
        let first = FlowEntry::first(self.entry.tag(), context.backend, state, self.entry.ambiguous(), now);
        if !self.word.compare_exchange(self.entry.0, first.0) || !self.record.replace_binding(old, new) {
            return Err(Reason::SnatContention);
        }
        self.record.renew(now.now);
        Ok(())
    }
}

/// Returns the claim on the port in the context.
#[inline(always)]
pub(super) fn claim<'a, T: Tables>(tables: &'a T, context: &PacketContext) -> Option<&'a Claim> {
    tables.port_claims(context.snat.place)?.of(context.snat.member)
}

/// Starts the update of the packet's flow, and ends the leases of its [lines](crate::tables::snat::RequestLine). `None`
/// unless the port in the context still belongs to this flow.
#[inline(always)]
pub(super) fn start_update<T: Tables>(tables: &T, context: &mut PacketContext, binding: Binding) -> Option<()> {
    let place = tables.port_claims(context.snat.place)?;
    let claim = place.of(context.snat.member)?;
    let state = claim.state();
    if !is_own(claim, state, context) || state.remaining_s(tables.timestamp().seconds) == 0 {
        return None;
    }
    place.reply.revoke();
    request_line(tables, context.packet.tuple.protocol, context.snat.fingerprint)?.write_back(claim, binding);

    let numbers = claim.numbers();
    let update = &mut context.snat.update;
    update.action = Action::Refresh;
    update.is_assured = false;
    update.phase = state.phase();
    update.old_state = state;
    update.numbers = numbers;
    update.old_numbers = numbers;
    update.binding = binding;
    update.old_binding = binding;
    Some(())
}

#[inline(always)]
fn is_own(claim: &Claim, state: ClaimState, context: &PacketContext) -> bool {
    state.is_of(context.packet.v6, context.snat.flow_index) && claim.has_fingerprint(context.snat.fingerprint)
}

/// Writes the update of a packet that passes.
///
/// # Errors
/// [`Reason::SnatContention`] if the flow has lost its entry or its port since the update began.
#[inline(always)]
pub(super) fn commit<T: Tables>(
    tables: &T,
    node: &LocalNode,
    claim: &Claim,
    context: &mut PacketContext,
) -> StageResult<()> {
    let update = &mut context.snat.update;
    claim.replace_numbers(update.old_numbers, update.numbers);
    if update.action == Action::Pass {
        if update.phase.is_unanswered() {
            claim.replace_state(update.old_state, update.old_state.with_phase(update.phase));
        }
        return Ok(());
    }
    if matches!(update.action, Action::Restart | Action::Renew) {
        update.binding = update.binding.renewed();
    }
    hold_port(tables, node, claim, barrier_ref(context))?;

    let context = barrier_ref(context);
    let update = &context.snat.update;
    if update.action == Action::Restart {
        BoundFlow::read(tables, context)?.begin(context, update.old_binding, update.binding, tables.timestamp())
    } else if update.is_assured {
        refresh_entry(tables, node, context)
    } else {
        Ok(())
    }
}

/// Writes the phase and the deadline to the claim.
#[inline(always)]
fn hold_port<T: Tables>(tables: &T, node: &LocalNode, claim: &Claim, context: &PacketContext) -> StageResult<()> {
    let update = &context.snat.update;
    let is_tcp = context.packet.tuple.protocol == protocol::TCP;
    let now_s = tables.timestamp().seconds;
    let timeout_s = timeout_s(node, update, is_tcp);
    let old = update.old_state;
    // A datagram for an earlier flow may have extended the claim, and that must last.
    let is_extended = !is_tcp && update.phase == Phase::OPEN;
    let new = if is_extended { old.extended(timeout_s, now_s) } else { old.held_for(timeout_s, now_s) };
    let new = new.with_phase(update.phase);
    if new == old || claim.replace_state(old, new) {
        return Ok(());
    }

    // Lost a race with the other direction or the agent: retry once. The count of UDP replies is unknown now.
    let current = claim.state();
    let phase = if is_tcp { update.phase } else { Phase::OPEN };
    let phase = if is_tcp && phase.answered() == old.phase().answered() { current.phase().answered() } else { phase };
    let new = current.extended(timeout_s, now_s).with_phase(phase);
    if is_own(claim, current, context) && claim.replace_state(current, new) {
        return Ok(());
    }
    Err(Reason::SnatContention)
}

/// Returns how long the claim holds its port after this update, in seconds.
#[inline(always)]
fn timeout_s(node: &LocalNode, update: &Update, is_tcp: bool) -> u64 {
    let timeout_of = |state: FlowState| u64::from(node.idle[state as usize]);
    if update.phase.is_finished() {
        REST_S
    } else if update.phase.is_handshake() {
        timeout_of(FlowState::SynSent)
    } else if !is_tcp {
        if update.is_assured { timeout_of(FlowState::UdpStream) } else { timeout_of(FlowState::UdpNew) }
    } else if update.binding.end_flags() != 0 {
        timeout_of(FlowState::Closing)
    } else {
        timeout_of(FlowState::Established)
    }
}

/// Writes the binding and the entry of an assured flow, and reports what its replicas must learn.
#[inline(always)]
fn refresh_entry<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> StageResult<()> {
    let flow = BoundFlow::read(tables, context)?;
    let update = &context.snat.update;
    let has_new_binding = update.binding != update.old_binding;
    if has_new_binding && !flow.record.replace_binding(update.old_binding, update.binding) {
        // Another writer has changed the binding. The packet can be dropped, since TCP retransmits a FIN or a SYN-ACK.
        return Err(Reason::SnatContention);
    }

    let now = tables.timestamp();
    if update.action == Action::Renew {
        flow.record.renew(now.now);
    }
    let before = flow.entry;
    let after = if context.packet.tuple.protocol != protocol::TCP {
        before.refreshed(FlowState::UdpStream, true, now)
    } else if before.is_assured() && before.is_closed() && update.action != Action::Renew {
        before.restamped(now)
    } else if update.binding.end_flags() != 0 {
        before.refreshed(FlowState::Closing, true, now)
    } else {
        before.refreshed(FlowState::Established, true, now)
    };
    // If another CPU is faster, the flow's next packet changes the entry.
    let is_stored = after != before && flow.word.compare_exchange(before.0, after.0);
    let must_replicate = is_stored && (after.needs_replication(before) || after.ends_long_pause(before, &node.idle));
    if node.emit_flow_events != 0 && (must_replicate || has_new_binding) {
        tables.emit_flow_event(context.packet.v6, context.snat.flow_index, after);
    }
    if is_stored && after.is_open() != before.is_open() {
        connection_count::update(tables, context.packet.v6, context.snat.flow_index, before);
    }
    Ok(())
}
