//! Interfaces, backends, and the paths to backends and other nodes.

use super::{Service, Tables, no_padding};
use crate::abi::PATHS;
use crate::forward_header;
use crate::packet::Address;
use crate::packet::checksum::halves;
use crate::packet::headers::DONT_FRAGMENT;

/// Set in a neighbour's word if the operator has set its MAC address. XDP does not learn another one then.
pub const PERMANENT: u64 = 1 << 49;

/// Set in a neighbour's word if its MAC address is known.
pub const RESOLVED: u64 = 1 << 48;

/// Steps in which a backend gets its weight during slow start.
pub const WEIGHT_STEPS: u8 = 8;

/// An interface with the XDP program attached, or a VLAN interface above one.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct XdpInterface {
    /// Its MAC address, as [`crate::packet::headers::Mac::word`].
    pub mac: u64,
    /// The kernel's interface index; 0: none.
    pub ifindex: u32,
    /// Its MTU in bytes.
    pub mtu: u32,
}

/// A network segment: an interface with the program, and a VLAN on it.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SegmentId(u32);

impl SegmentId {
    /// Creates the id. `vlan` is 0 for untagged frames.
    #[inline(always)]
    pub const fn new(interface: u8, vlan: u16) -> Self {
        Self(interface as u32 | (vlan as u32) << 8)
    }

    /// The number of the interface.
    #[inline(always)]
    pub const fn interface(self) -> u8 {
        self.0 as u8
    }

    /// The VLAN; 0: untagged.
    #[inline(always)]
    pub const fn vlan(self) -> u16 {
        (self.0 >> 8) as u16
    }
}

/// Key of a neighbour. Two hosts may have the same address on two interfaces.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct NeighbourKey {
    /// Its address, IPv4-mapped.
    pub address: Address,
    /// The kernel's index of its interface.
    pub ifindex: u32,
    /// Zero.
    pub pad: u32,
}

/// A backend, in words that change separately. Flow entries refer to it, so that its paths can change.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backend {
    /// Its pool.
    pub pool: u16,
    /// Its paths by rank; 0: none.
    pub paths: [u16; PATHS],
    /// Its [`BackendState`], as a number.
    pub state: u32,
    /// The services that it does not serve while others work, each as [`Backend::service_bit`].
    pub closed_services: u32,
    /// Maximum number of open connections; 0: no limit.
    pub max_connections: u32,
    /// Its configured weight.
    pub weight: u32,
    /// The [`WEIGHT_STEPS`] that its weight lacks: some during slow start, and all while it is out of rotation.
    pub withheld_steps: u32,
    /// The next configured backend of its pool. They form a ring.
    pub next: u16,
    /// Zero.
    pub pad: u16,
}

/// A service that fails on a backend whose other services work.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ClosedService {
    /// Id of the backend.
    pub backend: u16,
    /// Id of the service.
    pub service: u16,
}

impl Backend {
    /// Returns the bit of a service. Services may share one, so the bits are only a filter.
    #[inline(always)]
    pub const fn service_bit(service: u16) -> u32 {
        1 << (service % 32)
    }

    /// The weight by which it is scheduled now.
    #[inline(always)]
    pub const fn effective_weight(&self) -> u64 {
        self.weight as u64 * (WEIGHT_STEPS as u32).wrapping_sub(self.withheld_steps) as u64
    }

    /// Whether this many connections reach its limit.
    #[inline(always)]
    pub const fn is_full_with(&self, connections: u64) -> bool {
        connections > (self.max_connections as u64).wrapping_sub(1)
    }

    /// Whether the clients of its new flows are rejected.
    #[inline(always)]
    pub const fn rejects_new_flows(&self) -> bool {
        self.state >= BackendState::Closed as u32
    }

    /// Whether [`Self::is_closed_for`] may be true. This needs no lookup.
    #[inline(always)]
    pub const fn may_be_closed_for(&self, service: &Service) -> bool {
        service.has_override() && self.closed_services & Self::service_bit(service.id) != 0
    }

    /// Whether this backend, which has this id, does not serve a service while others work.
    #[inline(always)]
    pub fn is_closed_for<T: Tables>(&self, id: u16, service: &Service, tables: &T) -> bool {
        self.may_be_closed_for(service) && tables.lists_closed(ClosedService { backend: id, service: service.id })
    }
}

/// The committed state of a backend. It says what happens to flows that are on the backend already, see
/// [`old_flow`](crate::pipeline::old_flow).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum BackendState {
    /// It gets new flows.
    #[default]
    Active = 0,
    /// It keeps its flows until they end. Also a removed backend.
    Draining = 1,
    /// It is removed, and no L4 check watches it. It is not down, but keeps only its TCP connections.
    Orphaned = 2,
    /// It is down, but its flows may still work: it responded to a check, though as unhealthy.
    Unhealthy = 3,
    /// It is down. Its host is alive and resets TCP flows itself.
    Refusing = 4,
    /// It is down and unreachable.
    Unreachable = 5,
    /// It is down, and all its flows move to other backends.
    Rehashed = 6,
    /// It keeps its TCP connections. No other backend can serve, so the clients of all other flows are rejected.
    Closed = 7,
    /// It gets only the resets of its tracked connections. Clients whose Maglev entry names it are rejected.
    Fenced = 8,
    /// This node does not know whether it is fenced, so its packets are passed on. Without another node, packets of TCP
    /// connections are dropped, and other clients are rejected.
    Paused = 9,
}

impl BackendState {
    /// Whether open TCP connections stay on the backend.
    #[inline(always)]
    pub const fn keeps_connections(self) -> bool {
        !matches!(self, Self::Unreachable | Self::Rehashed | Self::Fenced)
    }

    /// Returns the state with this number. An unknown number counts as [`BackendState::Active`].
    #[inline(always)]
    pub const fn from_number(number: u32) -> Self {
        match number {
            1 => Self::Draining,
            2 => Self::Orphaned,
            3 => Self::Unhealthy,
            4 => Self::Refusing,
            5 => Self::Unreachable,
            6 => Self::Rehashed,
            7 => Self::Closed,
            8 => Self::Fenced,
            9 => Self::Paused,
            _ => Self::Active,
        }
    }
}

/// Values of a path's alive word.
pub mod alive {
    /// Not alive.
    pub const OFF: u64 = 0;
    /// It is alive.
    pub const ON: u64 = 1;
    /// Not alive, and its interface has no carrier. Not used as a fallback.
    pub const UNPLUGGED: u64 = 2;
    /// Not alive, and another path to its backend fails fewer checks. Not used as a fallback.
    pub const BYPASSED: u64 = 3;
}

/// Kinds of paths.
pub mod kind {
    /// Rewrites the MAC addresses; the backend holds the VIP (direct server return).
    pub const L2: u8 = 0;
    /// As `L2`, and [translates](crate::pipeline::nat) the destination to the path's remote address and port.
    pub const NAT: u8 = 1;
    /// IP in IP (RFC 2003, RFC 2473).
    pub const IPIP: u8 = 2;
    /// GUE over UDP.
    pub const GUE: u8 = 3;
    /// To another node, with the [`crate::forward_header`] over UDP.
    pub const HOP: u8 = 4;
    /// As `L2`, to a backend on another node. The frame has a [mark](crate::pipeline::mark).
    pub const NODE: u8 = 5;
    /// To a backend on this node: the kernel gets the packet.
    pub const LOCAL: u8 = 6;
    /// As `NAT`, and also [translates the source](crate::pipeline::snat).
    pub const SNAT: u8 = 7;
}

/// An immutable path to a backend or to another node.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Path {
    /// A constant of [`kind`].
    pub kind: u8,
    /// The outgoing interface.
    pub interface: u8,
    /// VLAN id of its frames, in host order; 0: untagged.
    pub vlan: u16,
    /// Number of the next hop's neighbour word.
    pub neighbour: u32,
    /// Maximum length of an IP packet, tunnel headers included.
    pub mtu: u16,
    /// 1: the remote address is IPv6.
    pub outer_v6: u8,
    /// Number of low bits in the tunnel's source address that vary by flow, at most 16.
    pub source_bits: u8,
    /// Destination port of the tunnel's UDP header, in network order. With NAT the backend's port; 0: that of the VIP.
    pub remote_port: u16,
    /// Bytes that it adds before the IP packet. Set by [`Self::with_outer_header`].
    pub overhead: u16,
    /// Tunnel source. The bits that vary by flow are zero.
    pub local: Address,
    /// Tunnel destination. With NAT the backend's address.
    pub remote: Address,
    /// The sum of the fixed fields in an outer IPv4 header, for its checksum. Set by [`Self::with_outer_header`].
    pub outer_sum: u32,
    /// Zero.
    pub pad: u32,
}

impl Path {
    /// TTL of outer headers.
    pub const OUTER_TTL: u8 = 64;

    /// Returns the same path, with the parts of its outer header that are equal for all packets.
    #[must_use]
    pub fn with_outer_header(self) -> Self {
        let ip = if self.outer_v6 != 0 { 40 } else { 20 };
        let overhead = match self.kind {
            kind::IPIP => ip,
            kind::GUE => ip + 12,
            kind::HOP => ip + forward_header::OVERHEAD as u16,
            _ => return self,
        };
        let fixed = [u16::from_ne_bytes([0x45, 0]), DONT_FRAGMENT, u16::from_ne_bytes([Self::OUTER_TTL, 0])];
        let addresses = halves(self.local.words[0]) + halves(self.remote.words[0]);
        Self { overhead, outer_sum: fixed.map(u32::from).iter().sum::<u32>() + addresses, ..self }
    }

    /// Whether packets get outer headers.
    #[inline(always)]
    pub const fn is_tunnel(&self) -> bool {
        matches!(self.kind, kind::IPIP..=kind::HOP)
    }

    /// Whether it ends at a backend on a node.
    #[inline(always)]
    pub const fn ends_on_node(&self) -> bool {
        matches!(self.kind, kind::NODE | kind::LOCAL)
    }

    /// Whether packets get the backend's address and port as their destination.
    #[inline(always)]
    pub const fn is_translated(&self) -> bool {
        matches!(self.kind, kind::NAT | kind::SNAT)
    }

    /// The port to which a packet for this port of a VIP is translated. Both are in network order.
    #[inline(always)]
    pub const fn backend_port(&self, vip_port: u16) -> u16 {
        if self.remote_port == 0 { vip_port } else { self.remote_port }
    }
}

no_padding! { XdpInterface = 16, SegmentId = 4, NeighbourKey = 16 + 4 + 4, Backend = 32, ClosedService = 4, Path = 56 }
