//! Results of the kernel's route lookups, which XDP needs to send replies to clients.

use super::no_padding;
use crate::abi::INTERFACES_MAX;
use crate::packet::Address;
use crate::verifier::{barrier_var, masked};

/// A route in one word: the next hop's MAC address (48 bits), the interface (4), and the VLAN (12).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route(pub u64);

const _: () = assert!(INTERFACES_MAX <= 1 << 4);

impl Route {
    /// This host does not forward to the address. Like [`Self::BY_KERNEL`], it has the reserved VLAN id 4095, so it
    /// equals no real route.
    pub const NONE: Self = Self(u64::MAX);
    /// Only the kernel can send there.
    pub const BY_KERNEL: Self = Self(u64::MAX - 1);

    /// Creates a route over an attached interface. `vlan` is 0 if untagged, and `mac` is 0 for an unresolved next hop.
    #[inline(always)]
    pub const fn new(interface: u8, vlan: u16, mac: u64) -> Self {
        Self(mac | (interface as u64) << 48 | (vlan as u64) << 52)
    }

    /// Whether it leaves through an attached interface.
    #[inline(always)]
    pub const fn has_interface(self) -> bool {
        self.0 < Self::BY_KERNEL.0
    }

    /// Whether XDP can send on it.
    #[inline(always)]
    pub const fn is_direct(self) -> bool {
        self.has_interface() && self.mac() != 0
    }

    /// The next hop, as [`crate::packet::headers::Mac::word`].
    #[inline(always)]
    pub const fn mac(self) -> u64 {
        self.0 & 0xffff_ffff_ffff
    }

    /// Resolves the next hop of a route that has an interface, but no MAC address.
    #[inline(always)]
    #[must_use]
    pub const fn with_mac(self, mac: u64) -> Self {
        Self::new(self.interface(), self.vlan(), mac)
    }

    /// The outgoing interface.
    #[inline(always)]
    pub const fn interface(self) -> u8 {
        (self.0 >> 48) as u8 & 15
    }

    /// The VLAN; 0: untagged.
    #[inline(always)]
    pub const fn vlan(self) -> u16 {
        (self.0 >> 52) as u16
    }
}

/// Bits of an index into the cache of routes.
pub const ROUTE_CACHE_BITS: u32 = 10;

/// A route that was looked up.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct CachedRoute {
    /// Its destination.
    pub address: Address,
    /// 1 for IPv6.
    pub v6: u64,
    /// It is valid until this monotonic time.
    pub until_ns: u64,
    /// The result.
    pub route: Route,
}

/// The last use of a next hop for a translated reply.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextHopUse {
    /// Its monotonic time.
    pub at_ns: u64,
    /// The next hop's last known MAC address, as [`crate::packet::headers::Mac::word`].
    pub mac: u64,
}

/// Addresses that no route or rule distinguishes, and that have one next hop.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteRange {
    /// The [position](Self::position) of the first address.
    pub first: u64,
    /// The number of positions; 0: unused.
    pub count: u64,
    /// The address whose route is looked up for all of them.
    pub sample: Address,
}

impl RouteRange {
    /// Returns the first 64 bits of an address as a number.
    #[inline(always)]
    pub fn position(address: &Address) -> u64 {
        u64::from(u32::from_be(address.words[0])) << 32 | u64::from(u32::from_be(address.words[1]))
    }
}

/// The widest [`RouteRange`]s of an address family. The kernel's lookup does not return a route's prefix length.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteRanges {
    /// They are valid until this monotonic time. They must expire, since only the agent notices a new route.
    pub until_ns: u64,
    /// The widest first.
    pub ranges: [RouteRange; 16],
}

impl RouteRanges {
    /// Returns the address that stands for the range of this one.
    #[inline(always)]
    pub fn sample(&self, address: &Address, now: u64) -> Option<&Address> {
        if now >= self.until_ns {
            return None;
        }
        let position = RouteRange::position(address);
        let at = self.ranges.iter().position(|range| position.wrapping_sub(range.first) < range.count)?;
        // Hidden from the verifier, which would check all following code once for each range.
        Some(&self.ranges[masked::<16>(barrier_var(now, at as u64) as usize)].sample)
    }
}

no_padding! { NextHopUse = 16, RouteRange = 32, RouteRanges = 8 + 16 * 32 }
