//! The record of a flow: its full tuple, and what its copies need.

use super::Timestamp;
use crate::atomic::SharedU64;
use crate::packet::{Address, Tuple};
use crate::tables::no_padding;
use crate::tables::snat::Binding;

/// Tells a flow from earlier and later ones with the same tuple, on all nodes.
///
/// A node that replaces an entry counts on from its serial. Otherwise it takes its clock, in milliseconds. The highest bit
/// is set if the node has not seen the connection's SYN, and has guessed its backend.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Serial(pub u32);

impl Serial {
    const GUESS: u32 = 1 << 31;

    /// Serials that are further apart than this come from the clocks.
    const SUCCESSORS: u32 = 64;

    /// Returns the serial of a flow that replaces no entry.
    #[inline(always)]
    pub const fn first(now: Timestamp, is_guess: bool) -> Self {
        Self(now.milliseconds as u32 & !Self::GUESS | (is_guess as u32) << 31)
    }

    /// Returns the serial of the flow that replaces this one.
    #[inline(always)]
    pub const fn next(self) -> Self {
        Self(self.0.wrapping_add(1) & !Self::GUESS)
    }

    /// Whether the flow's backend was guessed.
    pub const fn is_guess(self) -> bool {
        self.0 & Self::GUESS != 0
    }

    /// Whether its flow has replaced the other one, or a successor of that.
    pub const fn succeeds(self, other: Self) -> bool {
        matches!(self.0.wrapping_sub(other.0) & !Self::GUESS, 1..Self::SUCCESSORS) && !self.is_guess()
    }
}

/// The record of a flow: what is needed to list it and to replicate it.
#[derive(Clone, Copy, Debug)]
pub struct FlowRecord {
    /// The full tuple.
    pub tuple: Tuple,
    /// Id of its service.
    pub service: u16,
    /// Time of its first packet, monotonic nanoseconds.
    pub since: u64,
    /// Tells it from the other flows with this tuple.
    pub serial: Serial,
    /// Its source with source NAT.
    pub binding: Binding,
}

/// A [`FlowRecord`] of an IPv4 flow.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowRecord4 {
    /// The client.
    pub src: u32,
    /// The VIP.
    pub dst: u32,
    /// The client's port, network order.
    pub sport: u16,
    /// The service's port, network order.
    pub dport: u16,
    /// Id of its service.
    pub service: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// Zero.
    pub pad: u8,
    /// Time of its first packet, monotonic nanoseconds.
    pub since: u64,
    /// Tells it from the other flows with this tuple.
    pub serial: Serial,
    /// Its source with source NAT.
    pub binding: Binding,
}

/// A [`FlowRecord`] of an IPv6 flow.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowRecord6 {
    /// The client.
    pub src: Address,
    /// The VIP.
    pub dst: Address,
    /// The client's port, network order.
    pub sport: u16,
    /// The service's port, network order.
    pub dport: u16,
    /// Id of its service.
    pub service: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// Zero.
    pub pad: u8,
    /// Time of its first packet, monotonic nanoseconds.
    pub since: u64,
    /// Tells it from the other flows with this tuple.
    pub serial: Serial,
    /// Its source with source NAT.
    pub binding: Binding,
}

/// The last two words of a [`FlowRecord4`] or [`FlowRecord6`], which change while its entry stays.
#[repr(C)]
pub struct SharedRecord {
    /// Time of the flow's first packet, monotonic nanoseconds.
    pub since: SharedU64,
    serial_and_binding: SharedU64,
}

impl SharedRecord {
    const BINDING: u32 = if cfg!(target_endian = "little") { 32 } else { 0 };

    /// Returns its offset in a record of this type.
    pub const fn offset_in<R>() -> usize {
        size_of::<R>() - size_of::<Self>()
    }

    /// Returns the binding.
    #[inline(always)]
    pub fn binding(&self) -> Binding {
        Binding((self.serial_and_binding.load() >> Self::BINDING) as u32)
    }

    /// Replaces the binding if it is still `old`. Returns whether it did.
    #[inline(always)]
    pub fn replace_binding(&self, old: Binding, new: Binding) -> bool {
        let serial = self.serial_and_binding.load() & !(u64::from(u32::MAX) << Self::BINDING);
        let word = |binding: Binding| serial | u64::from(binding.0) << Self::BINDING;
        self.serial_and_binding.compare_exchange(word(old), word(new))
    }

    /// Makes it the record of the tuple's next flow, which begins at this time.
    #[inline(always)]
    pub fn renew(&self, now: u64) {
        self.since.store(now);
        let old = self.serial_and_binding.load();
        let serial = Serial((old >> (32 - Self::BINDING)) as u32).next();
        let binding = old & u64::from(u32::MAX) << Self::BINDING;
        self.serial_and_binding.compare_exchange(old, binding | u64::from(serial.0) << (32 - Self::BINDING));
    }
}

const _: () = assert!(core::mem::offset_of!(FlowRecord4, since) == SharedRecord::offset_in::<FlowRecord4>());
const _: () = assert!(core::mem::offset_of!(FlowRecord6, since) == SharedRecord::offset_in::<FlowRecord6>());

impl FlowRecord4 {
    /// Converts a record to its IPv4 form.
    #[inline(always)]
    pub fn of(record: &FlowRecord) -> Self {
        let FlowRecord { tuple, service, since, serial, binding } = record;
        Self {
            src: tuple.src.words[0],
            dst: tuple.dst.words[0],
            sport: tuple.sport,
            dport: tuple.dport,
            service: *service,
            protocol: tuple.protocol,
            pad: 0,
            since: *since,
            serial: *serial,
            binding: *binding,
        }
    }

    /// Whether the record has this tuple.
    #[inline(always)]
    pub fn is_of(&self, tuple: &Tuple) -> bool {
        self.src == tuple.src.words[0]
            && self.dst == tuple.dst.words[0]
            && self.sport == tuple.sport
            && self.dport == tuple.dport
            && self.protocol == tuple.protocol
    }

    /// Converts it back.
    #[inline(always)]
    pub fn record(&self) -> FlowRecord {
        let tuple = Tuple {
            src: Address::v4(self.src),
            dst: Address::v4(self.dst),
            sport: self.sport,
            dport: self.dport,
            protocol: self.protocol,
        };
        FlowRecord { tuple, service: self.service, since: self.since, serial: self.serial, binding: self.binding }
    }
}

impl FlowRecord6 {
    /// Converts a record to its IPv6 form.
    #[inline(always)]
    pub fn of(record: &FlowRecord) -> Self {
        let FlowRecord { tuple, service, since, serial, binding } = record;
        Self {
            src: tuple.src,
            dst: tuple.dst,
            sport: tuple.sport,
            dport: tuple.dport,
            service: *service,
            protocol: tuple.protocol,
            pad: 0,
            since: *since,
            serial: *serial,
            binding: *binding,
        }
    }

    /// Whether the record has this tuple.
    #[inline(always)]
    pub fn is_of(&self, tuple: &Tuple) -> bool {
        self.src.same(&tuple.src)
            && self.dst.same(&tuple.dst)
            && self.sport == tuple.sport
            && self.dport == tuple.dport
            && self.protocol == tuple.protocol
    }

    /// Converts it back.
    #[inline(always)]
    pub fn record(&self) -> FlowRecord {
        let Self { src, dst, sport, dport, protocol, .. } = *self;
        let tuple = Tuple { src, dst, sport, dport, protocol };
        FlowRecord { tuple, service: self.service, since: self.since, serial: self.serial, binding: self.binding }
    }
}

no_padding! { FlowRecord4 = 32, FlowRecord6 = 56 }
