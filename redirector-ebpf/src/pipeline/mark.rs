//! Marks: what a node expects of the peer to which it [passes a packet on](super::route).
//!
//! | mark | the receiver |
//! |---|---|
//! | [`Mark::FIRST`] | is the node that should know or open the flow |
//! | [`Mark::ask`] | serves the packet if it knows the flow |
//! | [`Mark::open`] | serves it if it has a path, and may open the flow or guess its backend |
//! | [`Mark::relay`] | serves it if it knows the flow and has a path. The last one returns it |
//! | [`Mark::FINAL`] | serves it |
//! | [`Mark::DELIVER`] | gives it to its kernel: the sender has chosen a backend there |
//!
//! A packet leaves a node only with a greater mark than it came with. So it cannot circle, whatever the nodes' tables say.
//!
//! Within a network segment, a marked frame has one of two private ethertypes, for IPv4 and for IPv6. The mark then takes
//! the place of the IP version, so the frame does not grow. [`Mark::FIRST`] needs no change at all, since the source MAC
//! address shows it. That address is always the sender's own, so spoof checks let the frame pass.

use super::parse;
use crate::packet::Frame;
use crate::packet::headers::{Ethernet, ethertype};
use crate::tables::{ForwardedBy, Tables};

/// How far a packet has come on its way between the nodes, in four bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(transparent)]
pub struct Mark(pub u8);

impl Mark {
    /// The packet comes from its client.
    pub const NONE: Self = Self(0);
    /// The first hop.
    pub const FIRST: Self = Self(1);
    /// The last hop.
    pub const FINAL: Self = Self(14);
    /// For a backend on the receiver.
    pub const DELIVER: Self = Self(15);

    /// A round visits at most this many nodes after its first one.
    pub const FURTHER_MAX: u8 = 3;

    /// In a round that looks for a node that knows the flow. `further` nodes follow the receiver.
    #[inline(always)]
    pub const fn ask(further: u8) -> Self {
        Self::in_round(5, further)
    }

    /// In a round that looks for a node that can open the flow.
    #[inline(always)]
    pub const fn open(further: u8) -> Self {
        Self::in_round(9, further)
    }

    /// In a round that looks for a node with a copy of the flow, and a path.
    #[inline(always)]
    pub const fn relay(further: u8) -> Self {
        Self::in_round(13, further)
    }

    #[inline(always)]
    const fn in_round(last: u8, further: u8) -> Self {
        Self(last - if further > Self::FURTHER_MAX { Self::FURTHER_MAX } else { further })
    }

    /// Returns the mark for the next node of the round.
    #[inline(always)]
    pub(super) const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Whether it belongs to a round of [`Self::relay`].
    #[inline(always)]
    pub(super) fn is_relay(self) -> bool {
        self > Self::open(0) && self < Self::FINAL
    }

    /// Whether the receiver may open the flow, or guess its backend.
    #[inline(always)]
    pub(super) fn allows_guess(self) -> bool {
        self > Self::ask(0) && !self.is_relay()
    }

    /// Returns the first byte of an IP header, with this mark in place of the version.
    #[inline(always)]
    pub const fn in_first_byte(self, byte: u8) -> u8 {
        self.0 << 4 | byte & 0xf
    }
}

/// Marks a frame that is ready to send. `tag` is the length of its VLAN tag.
#[inline(always)]
pub(super) fn write<F: Frame>(frame: &mut F, tag: u8, v6: bool, mark: Mark) -> Option<()> {
    let first = frame.head::<16>(tag)?.get::<14, u8>();
    let mut head = frame.head_mut::<16>(tag)?;
    head.put::<12, _>(ethertype::of_marked(v6).to_be());
    head.put::<14, _>(mark.in_first_byte(first));
    Some(())
}

/// Turns a marked frame into a plain IP packet again, and returns its sender with the mark. `None`: the frame has no
/// mark or is not from a member, and stays as it is.
#[inline(always)]
pub fn remove<F: Frame, T: Tables>(frame: &mut F, tables: &T) -> Option<ForwardedBy> {
    let ethernet: Ethernet = frame.read(0)?;
    let (kind, l3) = parse::skip_tags(frame, ethernet.ethertype).ok()?;
    let v6 = kind == ethertype::MARKED_IPV6.to_be();
    if !v6 && kind != ethertype::MARKED_IPV4.to_be() {
        return None;
    }
    let sender = tables.peer_of_mac(ethernet.src.word())?.sender();
    let [first, second] = frame.read::<u16>(l3)?.to_ne_bytes();
    frame.write(l3, u16::from_ne_bytes([first & 0xf | if v6 { 0x60 } else { 0x40 }, second]))?;
    frame.write(l3 - 2, ethertype::of_ip(v6).to_be())?;
    Some(ForwardedBy::new(sender, Mark(first >> 4).max(Mark::FIRST)))
}
