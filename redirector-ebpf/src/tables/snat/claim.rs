//! Claims: the reservations of source NAT ports. A claim names the flow that has a port, its phase and its deadline.

use super::lines::{ReplyLine, RequestLine};
use super::sources::{SOURCES, find};
use crate::atomic::SharedU64;
use crate::tables::flow::TIMEOUT_MAX_S;
use crate::tables::{LocalNode, LocalStatus};
use crate::verifier::barrier_var;

/// How long the port of a finished flow stays unused if others are free, in seconds: TIME_WAIT of Linux.
pub const REST_S: u64 = 60;

/// How many seconds it stays unused in any case, for the last ACK and for delayed packets.
const MIN_REST_S: u64 = 2;

/// A peer's replica may expire this many seconds later than the flow, since both clocks are truncated.
const REPLICA_SKEW_S: u64 = 4;

/// No claim is held for longer, in seconds. A later deadline is an old one that has wrapped.
const HOLD_MAX_S: u64 = TIMEOUT_MAX_S + REST_S;

/// One place of the port table: three cache lines.
#[repr(C, align(64))]
#[derive(Default)]
pub struct PortClaims {
    /// For the flow that has this node's claim. It shares its cache line with the first claim.
    pub reply: ReplyLine,
    /// One for each member, in any order. Each claim names its member; see [`Self::of`].
    pub claims: [Claim; SOURCES],
    /// For any flow whose hash [selects](super::Places::of_request) this place.
    pub request: RequestLine,
}

const _: () = assert!(size_of::<ReplyLine>() + size_of::<Claim>() == 64 && size_of::<PortClaims>() == 3 * 64);

impl PortClaims {
    /// Returns the claim of a member.
    #[inline(always)]
    pub fn of(&self, member: u8) -> Option<&Claim> {
        let position = self.claims.iter().position(|claim| claim.state().member() == member)?;
        // Hidden from the verifier, which would check all following code once for each position.
        Some(&self.claims[barrier_var(self.claims[0].state.load(), position as u64) as usize % SOURCES])
    }

    /// Returns the claim of a member, or else an unused one for it. The first one is left to this node if possible.
    #[inline(always)]
    pub fn for_member(&self, member: u8, node: &LocalNode) -> Option<&Claim> {
        // Another CPU may just have taken an unused claim for this member, which must not get a second one.
        let is_usable = |claim: &Claim| {
            let other = claim.state().member();
            other == member || node.snat_sources.of(other).is_none()
        };
        if member == node.id {
            self.of(member).or_else(|| find(&self.claims, is_usable))
        } else {
            self.of(member).or_else(|| self.claims.iter().rfind(|claim| is_usable(claim)))
        }
    }
}

/// A member's claim on a port. XDP on all CPUs and the agent change it without a lock.
#[repr(C)]
#[derive(Default)]
pub struct Claim {
    state: SharedU64,
    /// [`FlowHash::flow_bits`](crate::flow_hash::FlowHash::flow_bits) of the client's tuple. A flow record may be
    /// replaced while it is read, so only a copy with this fingerprint names the client.
    fingerprint: SharedU64,
    numbers: SharedU64,
}

impl Claim {
    /// Returns its state.
    #[inline(always)]
    pub fn state(&self) -> ClaimState {
        ClaimState(self.state.load())
    }

    /// Replaces its state, unless another writer has. Returns whether it did.
    #[inline(always)]
    pub fn replace_state(&self, old: ClaimState, new: ClaimState) -> bool {
        self.state.compare_exchange(old.0, new.0)
    }

    /// Returns the fingerprint of the client to which it belongs, or did last.
    #[inline(always)]
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint.load()
    }

    /// Whether that is this one.
    #[inline(always)]
    pub fn has_fingerprint(&self, fingerprint: u64) -> bool {
        self.fingerprint() == fingerprint
    }

    /// Returns the sequence numbers of its connection.
    #[inline(always)]
    pub fn numbers(&self) -> SequenceNumbers {
        SequenceNumbers::of(self.numbers.load())
    }

    /// Replaces the sequence numbers, unless another packet has. The next packet then corrects them.
    #[inline(always)]
    pub fn replace_numbers(&self, old: SequenceNumbers, new: SequenceNumbers) {
        if new != old {
            self.numbers.compare_exchange(old.word(), new.word());
        }
    }

    /// Gives it to another flow, unless its state has changed. Returns whether it did.
    #[inline(always)]
    pub fn take(&self, old: ClaimState, new: ClaimState, fingerprint: u64) -> bool {
        // Until the fingerprint is written, the claim belongs to neither flow, and is not free.
        let locked = new.without_flow().with_phase(Phase::OPEN);
        if !self.replace_state(old, locked) {
            return false;
        }
        self.fingerprint.store(fingerprint);
        self.numbers.store(0);
        self.replace_state(locked, new)
    }

    /// Counts up in a place that [holds a cursor](super::Places::cursor). Returns the value before.
    #[inline(always)]
    pub fn advance_cursor(&self) -> u32 {
        self.numbers.increment() as u32
    }
}

/// The next sequence number of each end of a TCP connection. Both are 0 until this node has seen the backend send.
///
/// | phase | `client` | `backend` |
/// |---|---|---|
/// | [`Phase::SYN_SENT`] | follows the SYN | follows the SYN's data |
/// | [`Phase::TIME_WAIT`] | follows the FIN | the client's last TCP timestamp; 0: none |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SequenceNumbers {
    /// The next one that the client sends.
    pub client: u32,
    /// The next one that the backend sends.
    pub backend: u32,
}

impl SequenceNumbers {
    /// A sequence number is plausible if it differs by less than this from the expected one.
    pub const WINDOW: u32 = 1 << 24;

    /// Whether this node has learnt them.
    #[inline(always)]
    pub const fn are_known(self) -> bool {
        self.word() != 0
    }

    #[inline(always)]
    pub(super) const fn of(word: u64) -> Self {
        Self { client: word as u32, backend: (word >> 32) as u32 }
    }

    #[inline(always)]
    pub(super) const fn word(self) -> u64 {
        self.client as u64 | (self.backend as u64) << 32
    }
}

/// What the flow of a claim waits for. It is a number, since it also counts the unanswered requests of a UDP flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Phase(u8);

impl Phase {
    /// TCP: the backend has no socket any more. UDP: each request has got its only reply.
    pub const CLOSED: Self = Self(0);
    /// Both ends have sent a FIN, and the backend remembers the connection.
    pub const TIME_WAIT: Self = Self(1);
    /// The backend has not accepted the client's SYN yet. It may have another client's connection on this port.
    pub const SYN_SENT: Self = Self(2);
    /// The backend has accepted the SYN, and the client has not acknowledged that yet.
    pub const SYN_RECEIVED: Self = Self(3);
    /// The backend may send at any time.
    pub const OPEN: Self = Self(4);
    /// The same after the client's FIN.
    pub const CLIENT_FIN: Self = Self(5);

    /// Added to [`Self::OPEN`] or [`Self::CLIENT_FIN`] while the backend waits for a response of the client.
    const UNANSWERED: u8 = 2;
    /// UDP: one request waits for its reply. Each further request adds 1, up to [`Self::MAX`].
    const ONE_REQUEST: u8 = 8;
    const MAX: u8 = 15;

    /// Whether the backend sends no more data.
    #[inline(always)]
    pub const fn is_finished(self) -> bool {
        self.0 <= Self::TIME_WAIT.0
    }

    /// Whether a TCP handshake has begun and not ended.
    #[inline(always)]
    pub const fn is_handshake(self) -> bool {
        self.0 & !1 == Self::SYN_SENT.0
    }

    /// Whether the backend's last segment was a retransmission or a probe, and the client has sent nothing since.
    #[inline(always)]
    pub const fn is_unanswered(self) -> bool {
        self.0 & !1 == Self::OPEN.0 + Self::UNANSWERED
    }

    /// The phase of a TCP connection after a retransmission or probe of the backend.
    #[inline(always)]
    pub const fn unanswered(self) -> Self {
        // Sets `UNANSWERED` without a branch, and only in the phases that have the bit of `OPEN`.
        Self(self.0 | (self.0 & Self::OPEN.0) >> 1)
    }

    /// The phase of a TCP connection after the client has responded.
    #[inline(always)]
    pub const fn answered(self) -> Self {
        Self(self.0 & !((self.0 & Self::OPEN.0) >> 1))
    }

    /// Whether a known number of replies is outstanding.
    #[inline(always)]
    pub const fn is_waiting(self) -> bool {
        self.0 >= Self::ONE_REQUEST
    }

    /// The phase after a UDP request that gets one reply. More than eight at once are not counted.
    #[inline(always)]
    pub const fn after_request(self) -> Self {
        match self.0 {
            0 => Self(Self::ONE_REQUEST),
            Self::ONE_REQUEST..Self::MAX => Self(self.0 + 1),
            _ => Self::OPEN,
        }
    }

    /// The phase after a UDP reply. After an unexpected one, there may be any number.
    #[inline(always)]
    pub const fn after_reply(self) -> Self {
        match self.0 {
            Self::ONE_REQUEST => Self::CLOSED,
            waiting if waiting > Self::ONE_REQUEST => Self(waiting - 1),
            _ => Self::OPEN,
        }
    }
}

/// The state of a [`Claim`], in one word.
///
/// From the lowest bit: index of the flow's record (27 bits), IPv6 (1), member (8), replicas (4), [`Phase`] (4),
/// deadline in seconds (20). *Replicas* has a bit for the [position](SnatSources) of each peer that may have an open
/// replica of the flow. Only the port's member sets them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClaimState(u64);

impl ClaimState {
    const NO_FLOW: u64 = (1 << Self::V6) - 1;
    const V6: u32 = 27;
    const MEMBER: u32 = 28;
    const REPLICAS: u32 = 36;
    const PHASE: u32 = 40;
    const DEADLINE: u32 = 44;
    const TIME_MASK: u64 = u64::MAX >> Self::DEADLINE;

    /// Creates the state of an expired claim of this member, without a flow.
    #[inline(always)]
    pub const fn new(member: u8, now_s: u64) -> Self {
        Self(Self::NO_FLOW | (member as u64) << Self::MEMBER).with_deadline(now_s)
    }

    /// The member whose port it is; 0: the claim was never used.
    #[inline(always)]
    pub const fn member(self) -> u8 {
        (self.0 >> Self::MEMBER) as u8
    }

    /// Whether it names a flow. Without one, the port is in quarantine.
    #[inline(always)]
    pub const fn has_flow(self) -> bool {
        self.0 & Self::NO_FLOW != Self::NO_FLOW
    }

    /// Whether the flow is in the table of IPv6.
    #[inline(always)]
    pub const fn is_v6(self) -> bool {
        self.0 >> Self::V6 & 1 == 1
    }

    /// The index of the flow's record. The record may belong to another flow by now.
    #[inline(always)]
    pub const fn index(self) -> u32 {
        (self.0 & Self::NO_FLOW) as u32
    }

    /// Whether it names this record.
    #[inline(always)]
    pub const fn is_of(self, v6: bool, index: u32) -> bool {
        self.0 == self.with_flow(v6, index).0
    }

    /// The same state, for the flow with this record.
    #[inline(always)]
    pub const fn with_flow(self, v6: bool, index: u32) -> Self {
        Self(self.0 >> Self::MEMBER << Self::MEMBER | (v6 as u64) << Self::V6 | index as u64)
    }

    /// The same state without a flow.
    #[inline(always)]
    pub const fn without_flow(self) -> Self {
        Self(self.0 | Self::NO_FLOW)
    }

    /// What the claim's flow waits for.
    #[inline(always)]
    pub const fn phase(self) -> Phase {
        Phase((self.0 >> Self::PHASE) as u8 & Phase::MAX)
    }

    /// The same state in another phase.
    #[inline(always)]
    pub const fn with_phase(self, phase: Phase) -> Self {
        Self(self.0 & !((Phase::MAX as u64) << Self::PHASE) | ((phase.0 & Phase::MAX) as u64) << Self::PHASE)
    }

    /// Seconds until its deadline; 0: it has expired.
    #[inline(always)]
    pub const fn remaining_s(self, now_s: u64) -> u64 {
        let remaining = (self.0 >> Self::DEADLINE).wrapping_sub(now_s) & Self::TIME_MASK;
        if remaining > HOLD_MAX_S { 0 } else { remaining }
    }

    /// Whether its backend may still send data, so that no new flow gets the port.
    #[inline(always)]
    pub const fn is_held(self, now_s: u64) -> bool {
        let has_rested = self.phase().is_finished() && self.is_older_than(MIN_REST_S, REST_S, now_s);
        self.remaining_s(now_s) > 0 && !self.phase().is_handshake() && !has_rested
    }

    /// Whether it was last [held](Self::held_for) for `timeout_s` at least `age_s` ago.
    #[inline(always)]
    pub const fn is_older_than(self, age_s: u64, timeout_s: u64, now_s: u64) -> bool {
        self.remaining_s(now_s) + age_s <= timeout_s + 1
    }

    /// The same state, held for at least the whole timeout from now.
    #[inline(always)]
    pub const fn extended(self, timeout_s: u64, now_s: u64) -> Self {
        if self.remaining_s(now_s) > timeout_s { self } else { self.with_deadline(now_s + timeout_s + 1) }
    }

    /// The same state, held for the timeout from now. A peer's replica keeps its own timeout, so the deadline does not
    /// move closer while there is one.
    #[inline(always)]
    pub const fn held_for(self, timeout_s: u64, now_s: u64) -> Self {
        if self.has_replicas() { self.extended(timeout_s, now_s) } else { self.with_deadline(now_s + timeout_s + 1) }
    }

    #[inline(always)]
    const fn with_deadline(self, time_s: u64) -> Self {
        Self(self.0 & ((1 << Self::DEADLINE) - 1) | time_s << Self::DEADLINE)
    }

    /// The same state, with a deadline at most a day ago. After eleven days, a deadline would wrap into the future.
    pub const fn with_recent_deadline(self, now_s: u64) -> Self {
        let age_s = now_s.wrapping_sub(self.0 >> Self::DEADLINE) & Self::TIME_MASK;
        let is_old = self.member() != 0 && self.remaining_s(now_s) == 0 && age_s > HOLD_MAX_S;
        if is_old { self.with_deadline(now_s.wrapping_sub(HOLD_MAX_S)) } else { self }
    }

    /// Whether any peer may have an open replica of the flow.
    #[inline(always)]
    pub const fn has_replicas(self) -> bool {
        self.0 >> Self::REPLICAS & ((1 << SOURCES) - 1) != 0
    }

    /// Whether the peer at this position may have one.
    #[inline(always)]
    pub const fn has_replica(self, position: usize) -> bool {
        self.0 >> (Self::REPLICAS + position as u32) & 1 == 1
    }

    /// The same state, in which the peer at this position has an open replica or not.
    pub const fn with_replica(self, position: usize, is_open: bool) -> Self {
        let bit = 1 << (Self::REPLICAS + position as u32);
        Self(if is_open { self.0 | bit } else { self.0 & !bit })
    }

    /// Whether a peer may still translate the flow.
    ///
    /// A peer that is out of sync may miss the flow's end, or keep the flow alive by packets that this node does not
    /// see. So a replica counts until its peer has been in sync after the deadline.
    #[inline(always)]
    pub fn is_reserved(self, status: &LocalStatus, now_s: u64) -> bool {
        let is_reserved_by = |position: usize| {
            let since_s = status.peers_synced_s[position].load().saturating_sub(REPLICA_SKEW_S);
            // If the deadline is before `since_s`, the difference wraps and exceeds the limit below.
            let ahead_s = (self.0 >> Self::DEADLINE).wrapping_sub(since_s) & Self::TIME_MASK;
            self.has_replica(position) && ahead_s <= now_s.saturating_sub(since_s) + HOLD_MAX_S
        };
        self.has_replicas() && (0..SOURCES).any(is_reserved_by)
    }
}
