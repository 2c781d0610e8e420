//! The tables of [source NAT](crate::pipeline::snat).
//!
//! ```text
//! request: flow entry ─► its record ─► binding: member and port
//! reply:   row of the backend, port, member ─► claim ─► flow record, which must have that binding
//! ```
//!
//! A claim counts only while the record of a live flow points back to it. So no claim is ever deleted.

use core::ops::Range;

use super::flow::{FlowEntry, FlowState};
use super::{NodeSet, no_padding};
use crate::atomic::SharedU64;
use crate::packet::{Address, protocol};
use crate::verifier::barrier_var;

/// Greatest number of members with a source address.
pub const SOURCES: usize = 4;

/// Source ports of health checks. No flow gets one.
pub const CHECK_PORTS: Range<u16> = 1024..2048;

/// Number of ports that a member has for each [`row`]: all behind [`CHECK_PORTS`].
pub const FLOW_PORTS: u32 = (1 << 16) - CHECK_PORTS.end as u32;

/// Rows of TCP, and as many of UDP. Forged datagrams must not use up the ports of connections.
pub const ROWS_PER_PROTOCOL: u8 = 8;

/// Number of [`PortClaims`] in the port table.
pub const PORT_TABLE_SIZE: usize = (2 * ROWS_PER_PROTOCOL as usize) << 16;

/// Returns the row of the port table for a port of a backend, which is in network order. Backends of one row share their
/// source ports. Consecutive addresses or ports get different rows.
#[inline(always)]
pub fn row(address: &Address, port: u16, protocol: u8) -> u8 {
    let [a, b, c, d] = address.words;
    let folded = a ^ b ^ c ^ d;
    let sum_of_bytes = folded.wrapping_add(folded >> 8).wrapping_add(folded >> 16).wrapping_add(folded >> 24);
    let row = sum_of_bytes.wrapping_add(u16::from_be(port).into()) as u8 % ROWS_PER_PROTOCOL;
    if protocol == protocol::TCP { row } else { row + ROWS_PER_PROTOCOL }
}

/// Returns the first element that matches. Without a loop, which would cost the verifier more.
#[inline(always)]
pub(crate) fn find<T>(elements: &[T; SOURCES], matches: impl Fn(&T) -> bool) -> Option<&T> {
    match elements {
        [it, _, _, _] | [_, it, _, _] | [_, _, it, _] | [_, _, _, it] if matches(it) => Some(it),
        _ => None,
    }
}

/// The source addresses of a member.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnatSource {
    /// For IPv4; zero: none.
    pub v4: Address,
    /// For IPv6; zero: none.
    pub v6: Address,
    /// The member's id; 0: this place is unused.
    pub member: u8,
    /// Zero.
    pub pad: [u8; 3],
}

impl SnatSource {
    #[inline(always)]
    fn address(&self, v6: bool) -> &Address {
        // The compiler turns the flag into an offset, and the verifier does not know that it is at most 1.
        if barrier_var(self.member.into(), v6.into()) & 1 == 1 { &self.v6 } else { &self.v4 }
    }
}

/// The source addresses of all members, in any order.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnatSources(pub [SnatSource; SOURCES]);

impl SnatSources {
    /// Whether no member has a source address.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|source| source.member == 0)
    }

    /// Returns the members that have a source address.
    pub fn members(&self) -> NodeSet {
        let mut members = NodeSet::default();
        self.0.iter().for_each(|source| members.set(source.member, source.member != 0));
        members
    }

    /// Whether a member has a source address.
    #[inline(always)]
    pub fn has_member(&self, member: u8) -> bool {
        member != 0 && find(&self.0, |source| source.member == member).is_some()
    }

    /// Returns a member's source address.
    #[inline(always)]
    pub fn address_of(&self, member: u8, v6: bool) -> Option<&Address> {
        let address = find(&self.0, |source| source.member == member)?.address(v6);
        (address.words[0] != 0).then_some(address)
    }

    /// Returns the member with this source address.
    #[inline(always)]
    pub fn member_of(&self, address: &Address, v6: bool) -> Option<u8> {
        Some(find(&self.0, |source| source.address(v6).same(address))?.member)
    }
}

/// The source that a flow's packets get: a member's address, and a port.
///
/// From the lowest bit: port (16 bits), row (4), member (8), generation (3), ended (1).
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Binding(pub u32);

impl Binding {
    /// The flow has no binding.
    pub const NONE: Self = Self(0);

    const ROW: u32 = 16;
    const MEMBER: u32 = 20;
    const GENERATION: u32 = 28;
    const ENDED: u32 = 1 << 31;

    /// Creates a binding. `port` is in host order.
    #[inline(always)]
    pub const fn new(member: u8, row: u8, port: u16) -> Self {
        Self(port as u32 | (row as u32 & 0xf) << Self::ROW | (member as u32) << Self::MEMBER)
    }

    /// Whether it is not [`Binding::NONE`].
    #[inline(always)]
    pub const fn is_bound(self) -> bool {
        self.0 != 0
    }

    /// The member that has allocated the port, on its own address.
    #[inline(always)]
    pub const fn member(self) -> u8 {
        (self.0 >> Self::MEMBER) as u8
    }

    /// The source port, in host order.
    #[inline(always)]
    pub const fn port(self) -> u16 {
        self.0 as u16
    }

    /// The [`row`] of the flow's backend.
    #[inline(always)]
    pub const fn row(self) -> u8 {
        (self.0 >> Self::ROW) as u8 & 0xf
    }

    /// The index of its port in the port table.
    #[inline(always)]
    pub const fn index(self) -> u32 {
        self.0 & ((1 << Self::MEMBER) - 1)
    }

    /// Whether both have the same member, row and port.
    #[inline(always)]
    pub const fn has_port_of(self, other: Self) -> bool {
        (self.0 ^ other.0) & ((1 << Self::GENERATION) - 1) == 0
    }

    /// Whether both belong to the same connection, if they belong to the same flow.
    pub const fn is_same_connection(self, other: Self) -> bool {
        self.ended().0 == other.ended().0
    }

    /// The binding of the client's next connection from the same port. Peers can tell it from the closed one.
    #[inline(always)]
    pub const fn renewed(self) -> Self {
        Self(self.0.wrapping_add(1 << Self::GENERATION) & !Self::ENDED)
    }

    /// This new port, for the client's next connection after the one with the binding `previous`.
    #[inline(always)]
    pub const fn succeeding(self, previous: Self) -> Self {
        Self(self.0 | previous.renewed().0 >> Self::GENERATION << Self::GENERATION)
    }

    /// Whether it belongs to one of the client's next three connections after the one with the binding `other`.
    pub const fn succeeds(self, other: Self) -> bool {
        matches!((self.0 >> Self::GENERATION).wrapping_sub(other.0 >> Self::GENERATION) & 7, 1..=3)
    }

    /// Whether the backend sends no more data: it has sent a FIN, or either side a RST.
    #[inline(always)]
    pub const fn has_ended(self) -> bool {
        self.0 & Self::ENDED != 0
    }

    /// The same binding, which [has ended](Self::has_ended).
    #[inline(always)]
    pub const fn ended(self) -> Self {
        Self(self.0 | Self::ENDED)
    }

    /// Whether the connection with this entry is closed in both directions.
    #[inline(always)]
    pub const fn is_finished(self, entry: FlowEntry) -> bool {
        entry.state_bits() == FlowState::Reset as u8 || entry.is_closed() && self.has_ended()
    }
}

/// The claims on one port of one row: one for each member, in any order.
#[repr(C)]
#[derive(Default)]
pub struct PortClaims {
    /// Each is a [`Claim`].
    pub words: [SharedU64; SOURCES],
}

impl PortClaims {
    /// Returns the word with a member's claim.
    #[inline(always)]
    pub fn of(&self, member: u8) -> Option<&SharedU64> {
        find(&self.words, |word| Claim(word.load()).member() == member)
    }
}

/// Names the flow that has a member's port, or had it last.
///
/// From the lowest bit: index of the flow's record (27 bits), IPv6 (1), member (8), reserved (1), assured (1), detail
/// (26). Until the flow is assured, the detail is the acknowledgement that proves its client. Then it is the time of its
/// last FIN or RST in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim(pub u64);

impl Claim {
    const V6: u32 = 27;
    const MEMBER: u32 = 28;
    const RESERVED: u64 = 1 << 36;
    const ASSURED: u64 = 1 << 37;
    const DETAIL: u32 = 38;

    /// Creates the claim of an unassured flow.
    #[inline(always)]
    pub const fn new(member: u8, v6: bool, index: u32) -> Self {
        Self(index as u64 | (v6 as u64) << Self::V6 | (member as u64) << Self::MEMBER)
    }

    /// The member whose port it is; 0: the word was never used.
    #[inline(always)]
    pub const fn member(self) -> u8 {
        (self.0 >> Self::MEMBER) as u8
    }

    /// Whether the flow is in the table of IPv6.
    #[inline(always)]
    pub const fn is_v6(self) -> bool {
        self.0 >> Self::V6 & 1 == 1
    }

    /// The index of the flow's record.
    #[inline(always)]
    pub const fn index(self) -> u32 {
        self.0 as u32 & ((1 << Self::V6) - 1)
    }

    /// Whether it names this flow.
    #[inline(always)]
    pub const fn is_of(self, v6: bool, index: u32) -> bool {
        self.is_v6() == v6 && self.index() == index
    }

    /// Whether an unreachable peer has a replica of the flow, and may use the port after this node has dropped the flow.
    #[inline(always)]
    pub const fn is_reserved(self) -> bool {
        self.0 & Self::RESERVED != 0
    }

    /// The same claim, which [is reserved](Self::is_reserved).
    pub const fn reserved(self) -> Self {
        Self(self.0 | Self::RESERVED)
    }

    /// The claim for the client's next connection from the same port.
    #[inline(always)]
    pub const fn renewed(self) -> Self {
        Self(self.with_detail(0).0 & !Self::ASSURED)
    }

    /// Whether its flow was assured.
    #[inline(always)]
    pub const fn is_assured(self) -> bool {
        self.0 & Self::ASSURED != 0
    }

    /// The same claim, for a client that must send this acknowledgement number. The detail is never 0, so no number matches
    /// before the backend has replied.
    #[inline(always)]
    pub const fn expecting(self, acknowledgement: u32) -> Self {
        self.with_detail((acknowledgement as u64) << 1 | 1)
    }

    /// The same claim, assured, with this time in seconds.
    #[inline(always)]
    pub const fn stamped(self, now_s: u64) -> Self {
        Self(self.with_detail(now_s).0 | Self::ASSURED)
    }

    /// Seconds since an assured claim was [stamped](Self::stamped).
    #[inline(always)]
    pub const fn age_s(self, now_s: u64) -> u64 {
        now_s.wrapping_sub(self.0 >> Self::DETAIL) & u64::MAX >> Self::DETAIL
    }

    #[inline(always)]
    const fn with_detail(self, detail: u64) -> Self {
        Self(self.0 & ((1 << Self::DETAIL) - 1) | detail << Self::DETAIL)
    }
}

no_padding! { SnatSource = 36 }
