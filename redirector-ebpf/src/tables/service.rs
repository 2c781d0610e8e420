//! VIPs, services, pools and Maglev entries.

use super::no_padding;
use crate::flow_hash::{DestinationHash, FlowHash, HashKey};
use crate::packet::{Tuple, protocol};
use crate::verifier::barrier_var;

/// Configuration of a VIP.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vip {
    /// The VIP's number, which is part of its services' keys. 0: an address of the node itself that a VIP covers.
    pub id: u32,
    /// Bit 0: the VIP has services on port ranges.
    pub ranges: u8,
    /// Action for packets to ports without a service: a constant of [`unmatched`].
    pub unmatched: u8,
    /// Action for echo requests without a service: a constant of [`echo`].
    pub echo: u8,
    /// 1: a backend on this node serves it, so other nodes may deliver packets.
    pub is_local: u8,
}

/// Values of [`Vip::unmatched`].
pub mod unmatched {
    /// Drop.
    pub const DROP: u8 = 0;
    /// Reply with a TCP reset or ICMP port unreachable.
    pub const REJECT: u8 = 1;
    /// Pass to the kernel.
    pub const PASS: u8 = 2;
    /// The VIP is a member's source address: [translate](crate::pipeline::snat) the packet as a reply.
    pub const SNAT: u8 = 3;
}

/// Values of [`Vip::echo`].
pub mod echo {
    /// Reply.
    pub const ANSWER: u8 = 0;
    /// Pass to the kernel.
    pub const PASS: u8 = 1;
    /// Drop.
    pub const DROP: u8 = 2;
}

/// Key of a service.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ServiceKey {
    /// The VIP's number.
    pub vip: u32,
    /// IP protocol number. ICMPv6 counts as ICMP.
    pub protocol: u8,
    /// Zero. Placed before the port, so that a prefix of the key can end within the port.
    pub pad: u8,
    /// Port in network order; 0 for ICMP.
    pub port: u16,
}

impl ServiceKey {
    /// The key as two words, for longest-prefix matching.
    #[inline(always)]
    pub fn words(&self) -> [u32; 2] {
        let port_bytes = self.port.to_ne_bytes();
        [self.vip, u32::from_ne_bytes([self.protocol, self.pad, port_bytes[0], port_bytes[1]])]
    }
}

/// A service, in one word.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// Its id, which is also the index of its counters.
    pub id: u16,
    /// The id of its pool.
    pub pool: u16,
    /// Priority: 0 critical, 1 high, 2 normal, 3 low.
    pub class: u8,
    /// Why each flow is tracked: bits of [`tracking`]. 0: any node serves a packet by its Maglev entry.
    pub tracking: u8,
    /// Bits of [`option`].
    pub options: u8,
    /// The parts of a flow that select its Maglev entry; see [`hash_by`](crate::flow_hash::hash_by).
    pub hash_by: u8,
}

/// Bits of [`Service::tracking`].
pub mod tracking {
    /// The service is configured as stateful.
    pub const STATEFUL: u8 = 1;
    /// The service has a [`PoolOverride`](super::PoolOverride).
    pub const HAS_OVERRIDE: u8 = 2;
    /// The service's own pool is in mode `snat`.
    pub const SNAT: u8 = 4;
    /// The service is scheduled, and its packets may arrive at several nodes: by routes, or from clients on nodes.
    pub const SPREAD: u8 = 8;
}

/// Bits of [`Service::options`].
pub mod option {
    /// The packet's DSCP overrides the priority; see [`crate::pipeline::admission::class()`].
    pub const DSCP: u8 = 1;
    /// Only some client prefixes may use it.
    pub const RESTRICTED: u8 = 2;
    /// With source NAT: each UDP request gets one reply, after which the flow's source port may be reused.
    pub const ONE_REPLY: u8 = 4;
    /// With source NAT: the client's address selects the slot, so all its flows get the same node's source address.
    pub const PAIRED: u8 = 8;
    /// Its new flows pass the [scheduler](crate::pipeline::schedule). The VIP selects the slot, so one node counts all.
    pub const SCHEDULED: u8 = 16;
    /// The schedule stage lets the backends take turns. Without this bit or the next one, it only enforces their
    /// limits.
    pub const ROUND_ROBIN: u8 = 32;
    /// The schedule stage chooses the backend with the fewest open connections.
    pub const LEAST_CONNECTIONS: u8 = 64;
    /// Each datagram passes the schedule stage on the node where it arrives. No flow is tracked.
    pub const PER_DATAGRAM: u8 = 128;
    /// The options with which flows share a slot, instead of each using its own hash.
    pub const SHARED_SLOT: u8 = PAIRED | SCHEDULED;
}

impl Service {
    /// Returns the hash that selects the slot of one of its flows. `hash` is that of the tuple.
    #[inline(always)]
    pub fn slot_hash(&self, hash: FlowHash, key: &HashKey, tuple: &Tuple, v6: bool) -> FlowHash {
        if self.has(option::SCHEDULED) {
            hash.with_slot_of_vip(DestinationHash::of(key, tuple, v6))
        } else if self.has(option::PAIRED) {
            hash.with_slot_of_client(key, tuple, v6)
        } else {
            hash
        }
    }

    /// Whether it has one of these bits of [`option`].
    #[inline(always)]
    pub const fn has(&self, option: u8) -> bool {
        self.options & option != 0
    }

    /// Whether it is configured as stateful.
    #[inline(always)]
    pub const fn is_stateful(&self) -> bool {
        self.tracking & tracking::STATEFUL != 0
    }

    /// Whether its flows of this protocol [can work without an entry](crate::pipeline::hash_fallback).
    #[inline(always)]
    pub const fn has_hash_fallback(&self, flow_protocol: u8) -> bool {
        flow_protocol == protocol::TCP && !self.has(option::SCHEDULED) && self.tracking & tracking::SNAT == 0
    }

    /// Whether only a slot's owner opens its flows: to give a client one source address, or to keep exact counts.
    #[inline(always)]
    pub const fn is_opened_by_owner(&self) -> bool {
        self.has(option::PAIRED) || self.tracking & tracking::SPREAD != 0
    }

    /// Whether it has a [`PoolOverride`].
    #[inline(always)]
    pub const fn has_override(&self) -> bool {
        self.tracking & tracking::HAS_OVERRIDE != 0
    }
}

/// Number of a pool override's substitutes. A power of two.
pub const SUBSTITUTES: usize = 16;

/// The share of a canary that gets all new flows.
pub const WHOLE_SHARE: u16 = 10_000;

/// Added to a service's id, it names the list of clients that its canary gets.
pub const CANARY_CLIENTS: u32 = 1 << 16;

/// The list that has the addresses of all backends in mode `snat`, beside the lists of clients.
pub const SNAT_BACKENDS: u32 = 1 << 17;

/// Extra state of a service whose flows do not all follow its pool's Maglev table: it has moved to another pool, has a
/// canary, is served by its backup, or avoids backends that the table still has. All its flows are tracked then.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolOverride {
    /// As [`Pool::migrating_until`], for the move to another pool.
    pub migrating_until: u64,
    /// The pool that has its untracked flows.
    pub previous_pool: u16,
    /// Its backup; 0: none. Only TCP flows stay there when the backup stops serving.
    pub backup_pool: u16,
    /// The pool of its [canary](crate::pipeline::canary); 0: none. It stays after the canary's end, for the open flows.
    pub canary_pool: u16,
    /// The share of new flows for that pool, of [`WHOLE_SHARE`].
    pub canary_share: u16,
    /// Backends for a redispatch that finds none in the Maglev table; 0: none.
    pub substitutes: [u16; SUBSTITUTES],
}

/// A pool of backends: which Maglev table it uses, and until when that table migrates.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pool {
    /// Number of its current Maglev table.
    pub table: u16,
    /// 1: panic mode. Too few backends are healthy, so all are used; see [`crate::pipeline::redispatch`].
    pub is_panic_mode: u16,
    /// Number of entries in that table. In the same word as the table's number, so that both change together.
    pub maglev_entries: u32,
    /// Until this monotonic time in nanoseconds, unknown flows of protocols other than TCP count as old flows, in the
    /// entries of the last change.
    pub migrating_until: u64,
}

/// An entry of a pool's Maglev table.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaglevEntry {
    /// The backend for new flows (16 bits), and the one for old flows (16). The entry is migrating if they differ. The
    /// latter is [`u16::MAX`] if it is migrating although both are the same.
    pub backends: u32,
    /// How long before the pool's last change this entry began to migrate on this node, in ms.
    pub head_start_ms: u32,
}

impl MaglevEntry {
    const SAME: u16 = u16::MAX;

    /// Creates an entry. It is migrating if `migrating` is set or its backends differ.
    #[inline(always)]
    pub const fn new(current: u16, previous: u16, migrating: bool) -> Self {
        let previous = if migrating && current == previous { Self::SAME } else { previous };
        Self { backends: current as u32 | (previous as u32) << 16, head_start_ms: 0 }
    }

    /// The same entry, as migrating if its service has a [`PoolOverride`].
    #[inline(always)]
    pub const fn overridden_if(self, has_override: bool) -> Self {
        Self::new(self.backend(), self.previous_backend(), self.is_migrating() || has_override)
    }

    /// The part that is equal on all nodes.
    #[must_use]
    pub const fn without_head_start(self) -> Self {
        Self { head_start_ms: 0, ..self }
    }

    /// [`Pool::migrating_until`] for this entry. Later changes of other entries do not extend it.
    #[inline(always)]
    pub const fn migrating_until(self, pool: &Pool) -> u64 {
        pool.migrating_until.wrapping_sub(self.head_start_ms as u64 * 1_000_000)
    }

    /// The backend for new flows.
    #[inline(always)]
    pub const fn backend(self) -> u16 {
        self.backends as u16
    }

    /// The backend for flows that are older than the last change.
    #[inline(always)]
    pub const fn previous_backend(self) -> u16 {
        let previous = (self.backends >> 16) as u16;
        if previous == Self::SAME { self.backend() } else { previous }
    }

    /// The backend for new flows or for old ones. A shift takes less stack than a branch. `noise` is any number that
    /// the verifier does not know: it would check all following code once for each case.
    #[inline(always)]
    pub fn backend_for(self, is_new: bool, noise: u64) -> u16 {
        let chosen = (self.backends >> barrier_var(noise, if is_new { 0 } else { 16 })) as u16;
        if chosen == Self::SAME { self.backend() } else { chosen }
    }

    /// Whether flows of this entry are tracked, and opened by their slot's owner. Also set while a change is announced and both
    /// backends are still equal: nodes learn of a change at slightly different times and must not disagree.
    #[inline(always)]
    pub const fn is_migrating(self) -> bool {
        self.backends >> 16 != self.backends & 0xffff
    }
}

no_padding! { Vip = 8, ServiceKey = 8, Service = 8, PoolOverride = 48, Pool = 16, MaglevEntry = 8 }
