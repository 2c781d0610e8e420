//! The entry of a flow: its backend, its state and the time of its last packet, in one word.

use crate::tables::snat::Binding;

/// A real client sends its request within this time after its handshake, in seconds.
pub const REQUEST_DELAY_S: u64 = 3;

/// Maximum tag: 28 bits.
pub const TAG_MAX: u32 = 0x0fff_ffff;

/// Longest idle timeout, in seconds.
pub const TIMEOUT_MAX_S: u64 = 24 * 3600;
/// Longest idle timeout that needs no [coarse](FlowEntry::coarsened) stamp, in seconds.
pub const FINE_TIMEOUT_MAX_S: u64 = 130 * 60;
/// A coarse stamp wraps after this many seconds.
pub const COARSE_RANGE_S: u64 = (STAMP_MASK + 1) << COARSE_SHIFT;

/// State of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FlowState {
    /// TCP: the client has sent a RST. It may be forged: then the client's next packet makes the flow established
    /// again. [`FlowEntry::state`] reports it as [`FlowState::Closing`].
    Reset = 0,
    /// TCP: only the SYN was seen.
    SynSent = 1,
    /// TCP: established.
    Established = 2,
    /// TCP: the client has sent a FIN.
    Closing = 3,
    /// UDP: several packets were seen.
    UdpStream = 4,
    /// ICMP and other protocols.
    Other = 5,
    /// UDP: one packet was seen.
    UdpNew = 6,
    /// TCP without a SYN (midstream pickup). Becomes established once the flow has lasted for [`MIDSTREAM_MIN_AGE_MS`].
    ///
    /// In an assured entry, this number means [`FlowState::HANDSHAKE_ONLY`].
    Midstream = 7,
}

// `FlowEntry::needs_minimum_age` recognises both states by these two bits.
const _: () = assert!(FlowState::Midstream as u8 & 0b11 == 0b11 && FlowState::Closing as u8 & 0b11 == 0b11);

impl FlowState {
    /// TCP, between the end of the handshake and the next packet. An entry has only three bits for its state, so this
    /// one shares its number with [`Self::Midstream`]. The assured bit distinguishes them.
    pub const HANDSHAKE_ONLY: Self = Self::Midstream;

    /// Returns the state with this number. An unknown number counts as [`FlowState::Other`].
    #[inline(always)]
    pub const fn from_bits(bits: u8) -> Self {
        match bits {
            1 => Self::SynSent,
            2 => Self::Established,
            0 | 3 => Self::Closing,
            4 => Self::UdpStream,
            6 => Self::UdpNew,
            7 => Self::Midstream,
            _ => Self::Other,
        }
    }
}

/// An entry, in one word: tag (28 bits), deferred (1), coarse (1), backend (16), ambiguous (1), assured (1), state (3),
/// stamp (13).
///
/// The stamp is the time of the last packet modulo 8192: in seconds for an assured entry, else in milliseconds. A
/// coarse stamp counts in units of 16 s.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowEntry(pub u64);

const STAMP_MASK: u64 = 0x1fff;
const COARSE_SHIFT: u64 = 4;

/// Minimum age in milliseconds of a flow without a SYN before it is assured. Half of the range of its stamp.
pub const MIDSTREAM_MIN_AGE_MS: u64 = 4096;

/// Maximum lead of a stamp over the current time, in the stamp's unit. Another CPU may have read the clock later.
const MAX_STAMP_LEAD: u64 = 64;

/// Seconds from `time_s` to `now_s`, modulo [`COARSE_RANGE_S`]; 0 if `time_s` is up to [`MAX_STAMP_LEAD`] ahead.
pub const fn seconds_between(time_s: u64, now_s: u64) -> u64 {
    let passed = now_s.wrapping_sub(time_s) % COARSE_RANGE_S;
    if passed >= COARSE_RANGE_S - MAX_STAMP_LEAD { 0 } else { passed }
}

/// A time, with the values for stamps. The timer precomputes it: with a division for each entry that is checked,
/// inserting a flow took more than twice as long.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timestamp {
    /// Monotonic nanoseconds.
    pub now: u64,
    /// The same in whole seconds.
    pub seconds: u64,
    /// The same in whole milliseconds.
    pub milliseconds: u64,
}

impl Timestamp {
    /// Converts monotonic nanoseconds.
    #[inline(always)]
    pub const fn at(now: u64) -> Self {
        Self { now, seconds: now / 1_000_000_000, milliseconds: now / 1_000_000 }
    }
}

impl From<u64> for Timestamp {
    #[inline(always)]
    fn from(now: u64) -> Self {
        Self::at(now)
    }
}

impl FlowEntry {
    // The lowest bit of each field.
    const DEFERRED: u32 = 28;
    const COARSE: u32 = 29;
    const BACKEND: u32 = 30;
    const AMBIGUOUS: u32 = 46;
    pub(super) const ASSURED: u32 = 47;
    const STATE: u32 = 48;
    const STAMP: u32 = 51;

    /// Creates the entry for a flow's first packet, unassured.
    #[inline(always)]
    pub fn first(tag: u32, backend: u16, state: FlowState, ambiguous: bool, now: impl Into<Timestamp>) -> Self {
        Self(
            tag as u64
                | (backend as u64) << Self::BACKEND
                | (ambiguous as u64) << Self::AMBIGUOUS
                | (state as u64) << Self::STATE
                | Self::stamp_of(false, now) << Self::STAMP,
        )
    }

    /// Returns the stamp for this time.
    #[inline(always)]
    fn stamp_of(assured: bool, now: impl Into<Timestamp>) -> u64 {
        let now: Timestamp = now.into();
        (if assured { now.seconds } else { now.milliseconds }) & STAMP_MASK
    }

    /// Whether the entry is empty.
    #[inline(always)]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The bits of the flow's hash that identify it within its bucket.
    #[inline(always)]
    pub const fn tag(self) -> u32 {
        self.0 as u32 & TAG_MAX
    }

    /// The flow's backend.
    #[inline(always)]
    pub const fn backend(self) -> u16 {
        (self.0 >> Self::BACKEND) as u16
    }

    /// Whether a second flow in the bucket has the same tag. Lookups then compare the full tuple.
    #[inline(always)]
    pub const fn ambiguous(self) -> bool {
        self.0 >> Self::AMBIGUOUS & 1 == 1
    }

    /// Whether a later packet has confirmed the flow; see [`FlowEntry::can_assure`].
    #[inline(always)]
    pub const fn is_assured(self) -> bool {
        self.0 >> Self::ASSURED & 1 == 1
    }

    /// Whether its copies are [deferred](crate::tables::deferred_flows), so that no other node has it.
    #[inline(always)]
    pub const fn is_deferred(self) -> bool {
        self.0 >> Self::DEFERRED & 1 == 1
    }

    /// The same entry, deferred or not.
    #[inline(always)]
    pub const fn with_deferred(self, is_deferred: bool) -> Self {
        Self(self.0 & !(1 << Self::DEFERRED) | (is_deferred as u64) << Self::DEFERRED)
    }

    /// Whether other nodes have a copy, or are about to get one.
    #[inline(always)]
    pub const fn is_replicated(self) -> bool {
        self.0 & (1 << Self::ASSURED | 1 << Self::DEFERRED) == 1 << Self::ASSURED
    }

    /// Whether a packet at time `now` makes the flow assured: 1 ms after the first packet, or [`MIDSTREAM_MIN_AGE_MS`]
    /// if the SYN was not seen or the flow is closing. The stamp wraps at 8,192 ms; packets at multiples of that assure
    /// the flow a little later. The end of a TCP handshake needs no such age.
    #[inline(always)]
    pub fn can_assure(self, now: impl Into<Timestamp>) -> bool {
        let least = 1 + u64::from(self.needs_minimum_age()) * (MIDSTREAM_MIN_AGE_MS - 1);
        // One comparison for both limits, as in `expired_by_fine_stamp`: another CPU's stamp may be slightly ahead.
        self.idle_wrapping(now).wrapping_sub(least) <= STAMP_MASK - MAX_STAMP_LEAD - least
    }

    /// Whether the flow must reach a minimum age before it is assured: it is unassured, and midstream or closing. These
    /// two states differ in one bit, so one comparison is enough.
    #[inline(always)]
    pub const fn needs_minimum_age(self) -> bool {
        // The two low bits of the state are set, and the assured bit below them is clear.
        self.0 >> Self::ASSURED & 0b111 == 0b110
    }

    /// Whether packets may change the state of an unassured flow.
    #[inline(always)]
    pub const fn may_change_state(self) -> bool {
        self.state_bits() < FlowState::UdpNew as u8
    }

    /// The state, with [`FlowState::Reset`] reported as [`FlowState::Closing`].
    #[inline(always)]
    pub const fn state(self) -> FlowState {
        FlowState::from_bits((self.0 >> Self::STATE) as u8 & 7)
    }

    /// The number of the state.
    #[inline(always)]
    pub const fn state_bits(self) -> u8 {
        (self.0 >> Self::STATE) as u8 & 7
    }

    /// Time since the stamp, modulo its range: in seconds if assured, else in milliseconds. Returns 0 if a packet has
    /// updated the entry after `now` was read.
    #[inline(always)]
    pub fn idle(self, now: impl Into<Timestamp>) -> u64 {
        let now: Timestamp = now.into();
        let now = if self.is_assured() { now.seconds } else { now.milliseconds };
        let passed = now.wrapping_sub(self.0 >> Self::STAMP << self.stamp_shift()) & (self.stamp_range() - 1);
        if passed >= self.stamp_range() - MAX_STAMP_LEAD { 0 } else { passed }
    }

    /// Time since the stamp in seconds; for an unassured entry up to 8.
    #[inline(always)]
    pub fn idle_s(self, now: impl Into<Timestamp>) -> u64 {
        let idle = self.idle(now);
        if self.is_assured() { idle } else { idle / 1000 }
    }

    /// As [`Self::idle`], without the check for a stamp that is ahead, which then looks very old. Only replicated
    /// entries can have one when a packet arrives. Without a branch, since each branch here doubles the paths that the
    /// verifier checks. It has no meaning for a coarse stamp.
    #[inline(always)]
    pub fn idle_wrapping(self, now: impl Into<Timestamp>) -> u64 {
        Self::stamp_of(self.is_assured(), now).wrapping_sub(self.0 >> Self::STAMP) & STAMP_MASK
    }

    #[inline(always)]
    const fn stamp_shift(self) -> u64 {
        (self.0 >> Self::COARSE & 1) * COARSE_SHIFT
    }

    #[inline(always)]
    const fn stamp_range(self) -> u64 {
        (STAMP_MASK + 1) << self.stamp_shift()
    }

    /// The same assured entry with a coarse stamp, for a flow that has been idle for `idle_s` seconds. The agent writes
    /// it before the stamp wraps. It rounds towards the past, or replicas would keep each other alive.
    #[must_use]
    pub fn coarsened(self, idle_s: u64, now: impl Into<Timestamp>) -> Self {
        let stamp = now.into().seconds.wrapping_sub(idle_s) >> COARSE_SHIFT;
        Self(self.0 & ((1 << Self::STAMP) - 1) | 1 << Self::COARSE | stamp << Self::STAMP)
    }

    /// Whether its stamp would wrap before its timeout ends, so that it must be [coarsened](Self::coarsened) now.
    pub fn needs_coarse_stamp(self, idle_s: u64, timeouts: &[u32; 8]) -> bool {
        let has_long_timeout = u64::from(timeouts[usize::from(self.state_bits())]) > FINE_TIMEOUT_MAX_S;
        self.is_assured() && self.stamp_shift() == 0 && has_long_timeout && idle_s > STAMP_MASK / 2
    }

    /// The entry after another packet, with this state and a new stamp.
    #[inline(always)]
    pub fn refreshed(self, state: FlowState, assured: bool, now: impl Into<Timestamp>) -> Self {
        let kept = self.0 & ((1 << Self::ASSURED) - 1) & !(1 << Self::COARSE);
        Self(
            kept | (assured as u64) << Self::ASSURED
                | (state as u64) << Self::STATE
                | Self::stamp_of(assured, now) << Self::STAMP,
        )
    }

    /// The same entry with a new stamp.
    #[inline(always)]
    pub fn restamped(self, now: impl Into<Timestamp>) -> Self {
        let kept = self.0 & ((1 << Self::STAMP) - 1) & !(1 << Self::COARSE);
        Self(kept | Self::stamp_of(self.is_assured(), now) << Self::STAMP)
    }

    /// Whether a change from `before` to this entry is replicated: the flow became assured, changed its backend, closed
    /// or reopened. Unassured flows are not replicated, so that a flood causes no events.
    #[inline(always)]
    pub const fn needs_replication(self, before: Self) -> bool {
        let closes = self.is_closed() != before.is_closed();
        self.is_replicated() && (!before.is_replicated() || closes || self.backend() != before.backend())
    }

    /// Whether an assured flow was idle for more than half of its timeout between `before` and this entry. Its replicas
    /// may expire before the agent's next refresh round.
    #[inline(always)]
    pub const fn ends_long_pause(self, before: Self, idle: &[u32; 8]) -> bool {
        let pause = (self.0 >> Self::STAMP).wrapping_sub(before.0 >> Self::STAMP) & STAMP_MASK;
        // A coarse stamp always counts as a long pause: its flag, read as a number, exceeds any timeout.
        let pause = pause | before.0 & 1 << Self::COARSE;
        before.is_assured() && 2 * pause > idle[before.state_bits() as usize] as u64
    }

    /// Whether the client has sent a SYN, an ACK and nothing else. This node does not see the SYN-ACK, so both may be
    /// forged.
    #[inline(always)]
    pub const fn is_handshake_only(self) -> bool {
        self.is_assured() && self.state_bits() == FlowState::HANDSHAKE_ONLY as u8
    }

    /// Returns 2 if the entry is unassured, 1 if it [has only a handshake](Self::is_handshake_only), and otherwise 0.
    #[inline(always)]
    pub const fn eviction_priority(self) -> u64 {
        // A table of two bits for each state, since the verifier would follow a comparison once for each way.
        const BY_STATE: u64 = 1 << (2 * FlowState::HANDSHAKE_ONLY as u8);
        if self.is_assured() { BY_STATE >> (2 * self.state_bits()) & 3 } else { 2 }
    }

    /// Returns the bits that the packets of its flow change: the assured bit, the state and the stamp.
    #[inline(always)]
    pub(crate) const fn version(self) -> u32 {
        (self.0 >> Self::ASSURED) as u32
    }

    /// Returns the [priority](Self::eviction_priority) of an expired entry: 3, or 1 after a FIN. That connection may be
    /// half-closed and need its entry, so a SYN flood must not evict it.
    #[inline(always)]
    pub const fn expired_priority(self) -> u64 {
        // Two bits for each state, as in `eviction_priority`.
        const BY_STATE: u64 = 0xffff ^ 2 << (2 * FlowState::Closing as u8);
        BY_STATE >> (2 * self.state_bits()) & 3
    }

    /// Whether it is assured, and is an established connection or a UDP stream.
    #[inline(always)]
    pub const fn is_established(self) -> bool {
        // Two bits for each state: unassured, and assured.
        const STATES: u64 = 0b10 << (2 * FlowState::Established as u8) | 0b10 << (2 * FlowState::UdpStream as u8);
        STATES >> (self.0 >> Self::ASSURED & 0xf) & 1 == 1
    }

    /// Whether an assured entry was stamped in the second of `now`.
    #[inline(always)]
    pub const fn has_stamp_of(self, now: Timestamp) -> bool {
        (self.0 >> Self::STAMP | self.0 & 1 << Self::COARSE) == now.seconds & STAMP_MASK
    }

    /// Whether the client has sent a FIN or RST.
    #[inline(always)]
    pub const fn is_closed(self) -> bool {
        const CLOSED: u64 = 1 << FlowState::Closing as u8 | 1 << FlowState::Reset as u8;
        CLOSED >> self.state_bits() & 1 == 1
    }

    /// Whether the client's last packet was a RST.
    #[inline(always)]
    pub const fn is_reset(self) -> bool {
        self.state_bits() == FlowState::Reset as u8
    }

    /// Whether it counts as an open connection: TCP from the end of its handshake until it closes, and other protocols
    /// from their first packet.
    #[inline(always)]
    pub const fn is_open(self) -> bool {
        use FlowState::{Established, Midstream, Other, UdpNew, UdpStream};
        // Two bits for each state: unassured, and assured.
        const TCP: u64 = 0b10 << (2 * Established as u8) | 0b10 << (2 * Midstream as u8);
        const OTHERS: u64 = 0b11 << (2 * UdpNew as u8) | 0b11 << (2 * UdpStream as u8) | 0b11 << (2 * Other as u8);
        (TCP | OTHERS) >> (self.0 >> Self::ASSURED & 0xf) & 1 == 1
    }

    /// The same entry with another backend. The hash does not find that one, so its copies are not deferred.
    #[inline(always)]
    pub const fn with_backend(self, backend: u16) -> Self {
        Self(self.0 & !(0xffff << Self::BACKEND) | (backend as u64) << Self::BACKEND).with_deferred(false)
    }

    /// The same word without the assured bit. It equals this entry only if that is unassured.
    #[inline(always)]
    pub const fn without_assured_bit(self) -> Self {
        Self(self.0 & !(1 << Self::ASSURED))
    }

    /// The same entry, marked as ambiguous.
    #[inline(always)]
    pub const fn marked_ambiguous(self) -> Self {
        Self(self.0 | 1 << Self::AMBIGUOUS)
    }

    /// Whether the flow was idle for longer than its state's timeout. `idle` is [`crate::tables::LocalNode::idle`].
    #[inline(always)]
    pub fn expired(self, idle: &[u32; 8], now: impl Into<Timestamp>) -> bool {
        self.idle_s(now) > u64::from(idle[usize::from(self.state_bits())])
    }

    /// As [`Self::expired`], but never for a coarse stamp. It costs the verifier much less.
    #[inline(always)]
    pub fn expired_by_fine_stamp(self, idle: &[u32; 8], now: impl Into<Timestamp>) -> bool {
        let limit = u64::from(idle[(self.state_bits() & 7) as usize]) | self.0 & 1 << Self::COARSE;
        let least = if self.is_assured() { limit + 1 } else { (limit + 1) * 1000 };
        // One comparison for both limits: a stamp that is ahead is not idle.
        self.idle_wrapping(now).wrapping_sub(least) < (STAMP_MASK + 1 - MAX_STAMP_LEAD).saturating_sub(least)
    }
}

impl Binding {
    /// The same binding, [aborted](Self::ABORTED) if the flow stage has reset the client of this entry.
    #[inline(always)]
    pub const fn as_of(self, entry: FlowEntry) -> Self {
        let is_reset = self.is_bound() && entry.is_reset();
        self.with(if is_reset { Self::ABORTED } else { 0 })
    }
}
