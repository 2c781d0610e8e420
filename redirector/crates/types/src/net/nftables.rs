//! The subset of nftables rules that the agent installs, as plain data. `redirector_base::netlink` encodes them.

use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The version of IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    /// Returns the family of an address.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// A condition of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Match {
    /// This host has sent the packet.
    Loopback,
    /// The packet has arrived at the interface with this index.
    Interface(u32),
    /// The packet has arrived at a virtual interface of this kind, such as `bridge`.
    InterfaceKind(&'static str),
    /// The packet leaves by the interface with this index.
    OutInterface(u32),
    /// The packet has this `fwmark`.
    Mark(u32),
    /// The packet has another `fwmark` than this, or none.
    OtherMark(u32),
    /// One of these prefixes has the source address. Those of another family than the rule's are ignored.
    Source(Vec<(IpAddr, u8)>),
    /// The same for the destination address.
    Destination(Vec<(IpAddr, u8)>),
    /// The TTL or hop limit is at most this.
    TtlUpTo(u8),
    /// A fragment other than the first.
    LaterFragment,
    /// The transport protocol. It must precede the conditions below.
    Protocol(u8),
    Port(RangeInclusive<u16>),
    /// The type of an ICMP or ICMPv6 message.
    IcmpType(RangeInclusive<u8>),
    /// Exactly these TCP flags are set.
    TcpFlags(u8),
    /// The length of a UDP datagram, with its header.
    UdpLength(u16),
}

/// What a rule does with a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Leaves the packet to the host's other tables.
    Accept,
    Drop,
    /// Sets its `fwmark`, and accepts it.
    Mark(u32),
    /// Hides it from conntrack, and continues with the next rule.
    NoTrack,
    /// Gives its connection this source address.
    SourceNat(IpAddr),
    /// Continues with these rules, and does not return.
    Goto(Vec<Rule>),
}

/// A rule. The first one that matches decides; without one the packet is accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The family of its packets.
    pub family: Family,
    /// All of them must hold.
    pub matches: Vec<Match>,
    pub action: Action,
}
