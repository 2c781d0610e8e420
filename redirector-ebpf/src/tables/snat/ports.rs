//! The port ranges of source NAT, and the layout of the port table. A port's *place* is the index of its claims there.
//!
//! | ports | used by |
//! |---|---|
//! | 1,024 to 1,279 | datagrams without a flow |
//! | 1,280 to 2,047 | health checks |
//! | 2,048 to 49,151 | flows: the *main range* |
//! | 49,152 to 65,535 | flows of a node that does not know yet which ports it used before: four *boot ranges* |
//!
//! The last ports of each range are its *reserve*, of which one client gets only a small part. Each service has a
//! [`PortShare`] of the others, the *common* ports.

use core::ops::Range;

use super::sources::SOURCES;
use crate::flow_hash::{FlowHash, HashKey};
use crate::packet::{Address, Tuple, protocol};
use crate::tables::flow::FlowState;
use crate::tables::{LocalStatus, no_padding};

/// Source ports of services that balance each datagram. Their clients share them, so replies are dropped.
pub const ONE_WAY_PORTS: Range<u16> = 1024..1280;
/// Source ports of health checks. No flow gets one.
pub const CHECK_PORTS: Range<u16> = 1280..2048;

/// XDP passes the responses to those checks with this prefix in their destination MAC address.
pub const CHECK_MAC_PREFIX: [u8; 4] = *b"\x02RDC";

/// Number of boot ranges. A node's incarnations use them in turn.
pub const BOOT_RANGES: u32 = 4;

const BOOT_FIRST: u32 = 49_152;
const BOOT_PORTS: u32 = 4096;
const BOOT_RESERVE: u32 = 512;
const MAIN_RESERVE: u32 = 8192;

/// All ranges consist of blocks of this many ports, and the port table of blocks of as many places.
const BLOCK: u32 = 512;

/// Places of one protocol for the common ports of the main range.
const COMMON_PLACES: u32 = 1 << 18;

/// Places for its reserve. They stay available when one client has filled the others.
const RESERVE_PLACES: u32 = 1 << 15;

/// The same for each boot range. In a shared place, a new flow would displace one that only the peers still know.
const BOOT_COMMON_PLACES: u32 = 1 << 14;
const BOOT_RESERVE_PLACES: u32 = 1 << 11;

const MAIN_PLACES: u32 = COMMON_PLACES + RESERVE_PLACES;
const BOOT_PLACES: u32 = BOOT_COMMON_PLACES + BOOT_RESERVE_PLACES;

/// Each protocol has its own places, so that forged datagrams cannot use up the ports of connections.
const PROTOCOL_PLACES: u32 = MAIN_PLACES + BOOT_RANGES * BOOT_PLACES;

/// Further places, which hold the allocator's cursors in place of claims.
const CURSORS: u32 = 256;

/// Number of places in the port table of one protocol.
pub const PORT_TABLE_SIZE: usize = (PROTOCOL_PLACES + CURSORS) as usize;

/// The first place of UDP. That of TCP is 0.
const UDP_REGION: u32 = PORT_TABLE_SIZE.next_power_of_two() as u32;

// Two ports of one backend must never share a place.
const _: () = assert!(BOOT_FIRST <= COMMON_PLACES && MAIN_RESERVE <= RESERVE_PLACES);
const _: () = assert!(BOOT_PORTS <= BOOT_COMMON_PLACES && BOOT_RESERVE <= BOOT_RESERVE_PLACES);

/// The ports that a node may allocate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortRange {
    /// The first port.
    pub first: u32,
    /// Number of ports that any client may get.
    pub common: u32,
    /// Number of ports in the reserve behind them. A power of two.
    pub reserve: u32,
}

impl PortRange {
    /// The main range.
    pub const MAIN: Self = Self {
        first: CHECK_PORTS.end as u32,
        common: BOOT_FIRST - MAIN_RESERVE - CHECK_PORTS.end as u32,
        reserve: MAIN_RESERVE,
    };

    /// Returns the boot range of an incarnation.
    #[inline(always)]
    pub const fn boot(incarnation: u32) -> Self {
        Self {
            first: BOOT_FIRST + incarnation % BOOT_RANGES * BOOT_PORTS,
            common: BOOT_PORTS - BOOT_RESERVE,
            reserve: BOOT_RESERVE,
        }
    }

    /// Returns the first incarnation after `last` that is at least `least`, and has the next boot range.
    pub fn next_incarnation(last: u32, least: u32) -> u32 {
        let next = last.saturating_add(1);
        next.saturating_add(least.saturating_sub(next).next_multiple_of(BOOT_RANGES))
    }

    /// Whether a node must use its boot range at the monotonic time `now`. `idle` has the timeouts of flows.
    ///
    /// Until all peers have sent their flows, any port of the main range may be in use behind a partition. UDP flows
    /// without a replica stay unknown even then, and their backends may send until they would have expired.
    #[inline(always)]
    pub fn is_booting(status: &LocalStatus, idle: &[u32; 8], protocol: u8, now: u64) -> bool {
        Self::is_booting_for(if protocol == protocol::TCP { 0 } else { Self::udp_timeout_s(idle) }, status, now)
    }

    /// As [`Self::is_booting`], if backends remember what earlier maps have used for `quarantine_s` seconds.
    #[inline(always)]
    pub fn is_booting_for(quarantine_s: u64, status: &LocalStatus, now: u64) -> bool {
        match status.synced_at.load() {
            0 => true,
            LocalStatus::SYNCED_LONG_AGO => false,
            synced_at => now < synced_at + quarantine_s * 1_000_000_000,
        }
    }

    /// Returns how long a backend may send for a UDP flow about which nothing is known.
    #[inline(always)]
    pub fn udp_timeout_s(idle: &[u32; 8]) -> u64 {
        idle[FlowState::UdpStream as usize].max(idle[FlowState::UdpNew as usize]).into()
    }

    /// Number of all its ports.
    #[inline(always)]
    pub const fn size(&self) -> u32 {
        self.common + self.reserve
    }

    /// Number of blocks of its common ports.
    #[inline(always)]
    pub const fn blocks(&self) -> u32 {
        self.common / BLOCK
    }

    /// Number of the ports that a service with this share may use.
    pub fn size_for(&self, share: PortShare) -> u32 {
        (share.count() + share.of_all_services().count()).min(BLOCK) * self.blocks() + self.reserve
    }

    /// Returns the port with this number among those that a service may use: first the reserve, then its own ports,
    /// then those of all services.
    pub fn nth_for(&self, share: PortShare, number: u32) -> u16 {
        let offset = match number.checked_sub(self.reserve) {
            None => self.common + number,
            Some(position) if position < share.count() * self.blocks() => share.offset(position, self.blocks()),
            Some(position) => share.of_all_services().offset(position, self.blocks()),
        };
        (self.first + offset) as u16
    }
}

/// The ports of each block that only one service may use. The default, for a protocol's only service, is all of them.
///
/// The first half of a block is for all services, and the second half is divided among them. A port has the same offset
/// in its block as its place, for any backend. So a service cannot fill the places of another one's share.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortShare {
    /// Ports of a block before the share.
    before: u16,
    /// Ports behind it.
    behind: u16,
}

impl PortShare {
    /// Greatest number of shares. Each needs a port per member, since members divide fragment identifications that way.
    const MAX: usize = BLOCK as usize / 2 / SOURCES;

    /// Returns the share of service number `rank` among `services`. Beyond 64 services, several have the same share.
    pub fn new(rank: usize, services: usize) -> Self {
        if services <= 1 {
            return Self::default();
        }
        let first = rank * Self::MAX / services;
        let end = ((rank + 1) * Self::MAX / services).max(first + 1);
        Self { before: ((Self::MAX + first) * SOURCES) as u16, behind: ((Self::MAX - end) * SOURCES) as u16 }
    }

    /// Returns the ports that its service uses together with all others.
    #[inline(always)]
    pub const fn of_all_services(self) -> Self {
        // A share in the second half of a block gives the first half. The default gives the whole block.
        Self { before: 0, behind: self.before & (BLOCK as u16 / 2) }
    }

    /// Number of its ports in a block.
    #[inline(always)]
    pub const fn count(self) -> u32 {
        BLOCK.wrapping_sub(self.before as u32 + self.behind as u32)
    }

    /// Maps any `position` to one of its ports in `blocks` blocks. Returns the port's offset from the first block.
    #[inline(always)]
    pub fn offset(self, position: u32, blocks: u32) -> u32 {
        let block = position.checked_div(self.count()).and_then(|block| block.checked_rem(blocks)).unwrap_or(0);
        block * BLOCK + u32::from(self.before) + position.checked_rem(self.count()).unwrap_or(0)
    }
}

no_padding! { PortShare = 4 }

/// The tuple of a backend's replies, without the source port that they go to. Each key has all ports for itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplyKey {
    /// The member's source address.
    pub source: Address,
    /// The backend's address.
    pub backend: Address,
    /// The backend's port, in network order.
    pub backend_port: u16,
    /// IP protocol number: TCP or UDP.
    pub protocol: u8,
}

impl ReplyKey {
    /// Returns where its ports are in the port table. All nodes compute the same.
    #[inline(always)]
    pub fn places(&self, hash_key: &HashKey) -> Places {
        let Self { source, backend, backend_port, protocol } = *self;
        let tuple = Tuple { src: backend, dst: source, sport: backend_port, dport: 0, protocol };
        // The unused words of an IPv4 address are zero, so the hash needs no family.
        let bits = FlowHash::of(hash_key, &tuple, true).position_bits();
        Places { region: region_of(protocol), offset: bits as u32, stride: (bits >> 32) as u32 | 1 }
    }
}

/// Returns the first place of a protocol.
#[inline(always)]
const fn region_of(protocol: u8) -> u32 {
    if protocol == protocol::TCP { 0 } else { UDP_REGION }
}

/// The places of the ports of one [`ReplyKey`].
///
/// They are scattered over the table. So a backend that uses all its ports occupies a seventh of the places of any
/// other one, and never all of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Places {
    region: u32,
    offset: u32,
    /// Odd, so that no two ports get the same place.
    stride: u32,
}

impl Places {
    /// Returns the place of a port, which is in host order.
    #[inline(always)]
    pub const fn of(&self, port: u16) -> u32 {
        let port = port as u32;
        // Only the block is scattered. The offset within it stays, since `PortShare` relies on it.
        let scattered = self.offset.wrapping_add(port.wrapping_mul(self.stride)) / BLOCK * BLOCK + port % BLOCK;

        if port < BOOT_FIRST - MAIN_RESERVE {
            return self.region + scattered % COMMON_PLACES;
        }
        if port < BOOT_FIRST {
            return self.region + COMMON_PLACES + scattered % RESERVE_PLACES;
        }

        let first = self.region + MAIN_PLACES + (port - BOOT_FIRST) / BOOT_PORTS * BOOT_PLACES;
        if port % BOOT_PORTS < BOOT_PORTS - BOOT_RESERVE {
            first + scattered % BOOT_COMMON_PLACES
        } else {
            first + BOOT_COMMON_PLACES + scattered % BOOT_RESERVE_PLACES
        }
    }

    /// Returns the place that has the [`RequestLine`](super::RequestLine) for the flow with this fingerprint.
    #[inline(always)]
    pub const fn of_request(protocol: u8, fingerprint: u64) -> u32 {
        region_of(protocol) + ((fingerprint as u32 as u64 * PROTOCOL_PLACES as u64) >> 32) as u32
    }

    /// Returns the place of the allocator's cursor. Several keys may share it.
    #[inline(always)]
    pub const fn cursor(&self) -> u32 {
        self.region + PROTOCOL_PLACES + self.offset % CURSORS
    }

    /// Whether a number is the place of a port.
    pub const fn is_valid(place: u32) -> bool {
        place & !UDP_REGION < PROTOCOL_PLACES
    }

    /// Returns the port table of a place, 0 for TCP and 1 for UDP, and the index in that table.
    #[inline(always)]
    pub const fn split(place: u32) -> (u32, u32) {
        (place / UDP_REGION, place % UDP_REGION)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use super::*;

    #[test]
    fn ports_of_one_key_and_ranges_of_any_keys_share_no_place() {
        let mut range_of_place = HashMap::new();
        for key in 1..=20_u32 {
            let places = Places { region: 0, offset: key.wrapping_mul(0x9e37_79b9), stride: key * 7918 + 1 };
            let mut used = HashSet::new();
            for range in (0..BOOT_RANGES).map(PortRange::boot).chain([PortRange::MAIN]) {
                for port in range.first..range.first + range.size() {
                    let place = places.of(port as u16);
                    assert!(place < PROTOCOL_PLACES && used.insert(place), "port {port}");
                    assert_eq!(*range_of_place.entry(place).or_insert(range), range, "port {port}");
                }
            }
        }
    }
}
