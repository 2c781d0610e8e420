//! The table of fragmented packets.

use super::no_padding;
use crate::packet::Address;

/// Identifies the fragments of one packet (RFC 791, RFC 8200 section 4.5).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FragmentKey {
    /// Source.
    pub src: Address,
    /// Destination.
    pub dst: Address,
    /// Identification.
    pub id: u32,
    /// Transport protocol for IPv4; 0 for IPv6.
    pub protocol: u8,
    /// 1: the value has the ports of the first fragment, for source NAT. 0: it has the decision about that fragment.
    pub is_for_ports: u8,
    /// Zero.
    pub pad: [u8; 2],
}

no_padding! { FragmentKey = 40 }
