//! The keyed hash of a flow's 5-tuple. Slot, Maglev entry, tunnel entropy, and the bucket and tag in the flow table
//! each use their own bits of it.
//!
//! The tuple's words are multiplied by secret words and added up: multilinear hashing, which is universal. Without the
//! key, flows cannot be aimed at one slot or bucket (Lemire and Kaser, "Strongly universal string hashing is fast",
//! 2014). The sum is then mixed, so that each bit depends on all of it. This is not message authentication; for that
//! see [`crate::siphash`].
//!
//! Folded 128-bit products, as in wyhash, cost 60 instructions a packet, since BPF has no 128-bit multiplication. This
//! costs 20.

use crate::packet::{Address, Tuple};
use crate::verifier::computed_here;

/// The secret words. They are the same on every node of a cluster, so that the nodes' tables agree.
pub type HashKey = [u64; 12];

// Indices in the key: the multiplier of each field, and the initial value of all sums. An address has four words.
const SRC: usize = 0;
const DST: usize = 4;
const SPORT: usize = 8;
const DPORT: usize = 9;
const PROTOCOL: usize = 10;
const SEED: usize = 11;

/// Mixes a sum, so that each bit of the result depends on all of it. `first` and `second` are odd multipliers.
#[inline(always)]
pub fn mix(sum: u64, first: u64, second: u64) -> u64 {
    let x = (sum ^ sum >> 32).wrapping_mul(first);
    let x = (x ^ x >> 29).wrapping_mul(second);
    x ^ x >> 32
}

/// Multipliers for [`mix`], from the finalisers of SplitMix64 and MurmurHash3.
const POSITION: (u64, u64) = (0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb);
const FLOW: (u64, u64) = (0xff51_afd7_ed55_8ccd, 0xc4ce_b9fe_1a85_ec53);

/// The hash of a flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowHash {
    /// The multilinear sum, before mixing.
    sum: u64,
    /// The mixed sum. Slot, Maglev entry and entropy are bit fields of it.
    position: u64,
}

/// The parts of a flow that select its backend, as in [`Service::hash_by`](crate::tables::Service::hash_by). Numbers
/// from 1 to 64 select the client's address; for IPv6, the number is the prefix length.
pub mod hash_by {
    /// All of the flow.
    pub const FLOW: u8 = 0;
    /// The client's address. For IPv6 only its /64, since a host may use many addresses of it.
    pub const CLIENT: u8 = 64;
    /// Address and port of the client.
    pub const CLIENT_PORT: u8 = 128;
    /// The service's port.
    pub const SERVICE_PORT: u8 = 129;
}

/// The part of the hash that all flows to one service share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DestinationHash {
    address: u64,
    service: u64,
}

impl DestinationHash {
    /// Hashes the flow's destination address, destination port and protocol.
    #[inline(always)]
    pub fn of(key: &HashKey, tuple: &Tuple, v6: bool) -> Self {
        Self::new(key, &tuple.dst, v6, tuple.dport, tuple.protocol)
    }

    #[inline(always)]
    fn new(key: &HashKey, dst: &Address, v6: bool, dport: u16, protocol: u8) -> Self {
        let address = key[SEED].wrapping_add(address_sum(key, dst, DST, v6));
        let service = address.wrapping_add(term(key, u32::from(dport), DPORT)).wrapping_add(term(
            key,
            u32::from(protocol),
            PROTOCOL,
        ));
        Self { address, service }
    }

    /// Returns an index below `size`, which is a power of two. It uses the upper bits, since they are mixed best.
    #[inline(always)]
    pub fn service_index(self, size: usize) -> u32 {
        (self.service >> (64 - size.trailing_zeros())) as u32
    }

    /// 16 bits that stand for the address in [`crate::tables::service_cache::vip_filter_bit`].
    #[inline(always)]
    pub fn address_bits(self) -> u32 {
        (self.address >> 48) as u32
    }
}

#[inline(always)]
fn term(key: &HashKey, word: u32, index: usize) -> u64 {
    u64::from(word).wrapping_mul(key[index])
}

/// Returns the first `length` bits of an IPv6 address, at most 64.
#[inline(always)]
fn prefix(address: &Address, length: u8) -> Address {
    let [first, second, ..] = address.words;
    let bits = u64::from(u32::from_be(first)) << 32 | u64::from(u32::from_be(second));
    let kept = bits & u64::MAX << ((64 - u32::from(length)) & 63);
    Address { words: [((kept >> 32) as u32).to_be(), (kept as u32).to_be(), 0, 0] }
}

/// Returns the sum of an address's terms. Its multipliers start at index `first` of the key.
#[inline(always)]
fn address_sum(key: &HashKey, address: &Address, first: usize, v6: bool) -> u64 {
    let rest =
        if v6 {
            term(key, address.words[1], first + 1)
                .wrapping_add(term(key, address.words[2], first + 2))
                .wrapping_add(term(key, address.words[3], first + 3))
        } else {
            0
        };
    term(key, address.words[0], first).wrapping_add(rest)
}

impl FlowHash {
    /// Hashes a 5-tuple. `v6` selects how many words of the addresses count.
    #[inline(always)]
    pub fn of(key: &HashKey, tuple: &Tuple, v6: bool) -> Self {
        Self::from(key, DestinationHash::of(key, tuple, v6), &tuple.src, tuple.sport, v6)
    }

    /// The hash that all fragments of a packet share: source, destination and, for IPv4, protocol. For IPv6 the
    /// protocol is left out: behind destination options, only the first fragment contains it.
    #[inline(always)]
    pub fn of_fragment(key: &HashKey, tuple: &Tuple, v6: bool) -> Self {
        let destination = DestinationHash::new(key, &tuple.dst, v6, 0, if v6 { 0 } else { tuple.protocol });
        Self::from(key, destination, &tuple.src, 0, v6)
    }

    /// Hashes the flow from this source to this destination.
    #[inline(always)]
    pub fn from(key: &HashKey, destination: DestinationHash, src: &Address, sport: u16, v6: bool) -> Self {
        Self::of_sum(destination.service.wrapping_add(address_sum(key, src, SRC, v6)).wrapping_add(term(
            key,
            u32::from(sport),
            SPORT,
        )))
    }

    /// Hashes only the parts of a flow that `by` selects: a constant or number of [`hash_by`].
    #[inline(always)]
    pub fn of_parts(key: &HashKey, tuple: &Tuple, v6: bool, by: u8) -> Self {
        let parts = match by {
            hash_by::SERVICE_PORT => term(key, u32::from(tuple.dport), DPORT),
            hash_by::CLIENT_PORT => {
                address_sum(key, &tuple.src, SRC, v6).wrapping_add(term(key, u32::from(tuple.sport), SPORT))
            }
            _ if !v6 => address_sum(key, &tuple.src, SRC, false),
            length => address_sum(key, &prefix(&tuple.src, length), SRC, true),
        };
        Self::of_sum(key[SEED].wrapping_add(parts))
    }

    /// The same hash, with the slot that all flows of this tuple's client share.
    #[inline(always)]
    pub fn with_slot_of_client(self, key: &HashKey, tuple: &Tuple, v6: bool) -> Self {
        Self { position: Self::of_parts(key, tuple, v6, hash_by::CLIENT).position, ..self }
    }

    /// The same hash, with the slot that the flows of all scheduled services of a VIP share.
    #[inline(always)]
    pub fn with_slot_of_vip(self, destination: DestinationHash) -> Self {
        Self { position: self.position & !0xffff | u64::from(destination.address_bits()), ..self }
    }

    /// Returns the hash with this [sum](Self::sum).
    #[inline(always)]
    pub fn of_sum(sum: u64) -> Self {
        let sum = computed_here(sum);
        Self { sum, position: mix(sum, POSITION.0, POSITION.1) }
    }

    /// The sum before it is mixed. It tells tuples apart, but its bits are not uniform.
    #[inline(always)]
    pub fn sum(self) -> u64 {
        self.sum
    }

    /// All 64 bits. Authentication tags use them to bind a header to its flow.
    #[inline(always)]
    pub fn position_bits(self) -> u64 {
        self.position
    }

    /// The flow's slot: bits 0..16 of the position, below a mask of `slots - 1`.
    #[inline(always)]
    pub fn slot(self, mask: u32) -> u32 {
        self.position as u32 & 0xffff & mask
    }

    /// The flow's Maglev entry in a table of `maglev_entries`: bits 16..48 of the position, scaled without a division.
    #[inline(always)]
    pub fn maglev_index(self, maglev_entries: u32) -> u32 {
        let bits = self.position >> 16 & 0xffff_ffff;
        (bits.wrapping_mul(u64::from(maglev_entries)) >> 32) as u32
    }

    /// Bits that vary the outer header of a tunnel by flow: bits 48..64 of the position.
    #[inline(always)]
    pub fn entropy(self) -> u16 {
        (self.position >> 48) as u16
    }

    /// The tag of the flow's entry.
    #[inline(always)]
    pub fn tag(self) -> u32 {
        crate::tables::flow::tag_of(self.flow_bits())
    }

    /// 64 bits that are independent of slot, Maglev entry and entropy.
    #[inline(always)]
    pub fn flow_bits(self) -> u64 {
        mix(self.sum, FLOW.0, FLOW.1)
    }
}
