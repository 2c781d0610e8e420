//! What an established flow with source NAT needs for each packet, in one cache line for each direction.
//!
//! The two directions arrive on different CPUs. If both wrote the claim, its cache line would move with each packet.
//!
//! A line is filled after a packet has passed all checks of its flow, which also keep its port for a whole timeout. That
//! gives the line a *lease* until the end of the second. A packet that changes the flow's state ends both leases at once.
//! Lines are only caches: CPUs write them without a lock, and a reader verifies what it has read by the flow's hash.

use super::{Binding, Claim, SequenceNumbers};
use crate::atomic::SharedU64;
use crate::flow_hash::FlowHash;
use crate::packet::{Address, Tuple};

/// The tuple of a client's packets, and 32 further bits.
#[repr(C)]
#[derive(Default)]
struct SharedTuple {
    ports: SharedU64,
    /// IPv4 needs only the first word.
    addresses: [SharedU64; 4],
}

impl SharedTuple {
    #[inline(always)]
    fn load(&self, protocol: u8, v6: bool) -> (Tuple, u32) {
        let ports = self.ports.load();
        let words = |at: usize| {
            let pair = self.addresses[at].load();
            [pair as u32, (pair >> 32) as u32]
        };
        let (src, dst) = if v6 {
            let address = |[a, b]: [u32; 2], [c, d]: [u32; 2]| Address { words: [a, b, c, d] };
            (address(words(0), words(1)), address(words(2), words(3)))
        } else {
            let [src, dst] = words(0);
            (Address::v4(src), Address::v4(dst))
        };
        (Tuple { src, dst, sport: ports as u16, dport: (ports >> 16) as u16, protocol }, (ports >> 32) as u32)
    }

    /// Returns the further bits alone.
    #[inline(always)]
    fn extra(&self) -> u32 {
        (self.ports.load() >> 32) as u32
    }

    #[inline(always)]
    fn store(&self, tuple: &Tuple, v6: bool, extra: u32) {
        if v6 {
            self.addresses[0].store(tuple.src.pair(0));
            self.addresses[1].store(tuple.src.pair(1));
            self.addresses[2].store(tuple.dst.pair(0));
            self.addresses[3].store(tuple.dst.pair(1));
        } else {
            self.addresses[0].store(u64::from(tuple.src.words[0]) | u64::from(tuple.dst.words[0]) << 32);
        }
        self.ports.store(u64::from(tuple.sport) | u64::from(tuple.dport) << 16 | u64::from(extra) << 32);
    }
}

/// The lease of a [`RequestLine`]: the flow's backend (16 bits), and a keyed hash that binds the line to a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease(u64);

impl Lease {
    /// Returns the lease for this second. It covers both tuples, so it is void if the backend's or this node's address has
    /// changed.
    #[inline(always)]
    pub fn new(backend: u16, fingerprint: u64, new: FlowHash, now_s: u64) -> Self {
        Self((fingerprint ^ new.sum() ^ now_s << u16::BITS) >> u16::BITS << u16::BITS | u64::from(backend))
    }

    /// Returns the id of the backend; 0: there is no lease.
    #[inline(always)]
    pub const fn backend(self) -> u16 {
        self.0 as u16
    }
}

/// The line for a flow's requests. The flow's hash selects it, so another flow may take it at any time.
#[repr(C)]
#[derive(Default)]
pub struct RequestLine {
    /// With the flow's binding.
    tuple: SharedTuple,
    lease: SharedU64,
    /// The client's number is ahead of the claim's by what the backend has not acknowledged yet. If the line is lost, the
    /// claim catches up with the next acknowledgement.
    numbers: SharedU64,
}

impl RequestLine {
    /// Returns the binding of the flow with this tuple. It is valid only with the right [`Lease`].
    #[inline(always)]
    pub fn binding_of(&self, tuple: &Tuple, v6: bool) -> Option<Binding> {
        let (cached, binding) = self.tuple.load(tuple.protocol, v6);
        cached.same(tuple).then_some(Binding(binding))
    }

    /// Returns its lease.
    #[inline(always)]
    pub fn lease(&self) -> Lease {
        Lease(self.lease.load())
    }

    /// Returns the sequence numbers as the client's segments show them.
    #[inline(always)]
    pub fn numbers(&self) -> SequenceNumbers {
        SequenceNumbers::of(self.numbers.load())
    }

    /// Replaces the sequence numbers.
    #[inline(always)]
    pub fn set_numbers(&self, numbers: SequenceNumbers) {
        self.numbers.store(numbers.word());
    }

    /// Gives it to a flow, without a lease.
    #[inline(always)]
    pub fn fill(&self, tuple: &Tuple, v6: bool, binding: Binding, numbers: SequenceNumbers) {
        self.lease.store(0);
        self.tuple.store(tuple, v6, binding.0);
        self.set_numbers(numbers);
    }

    /// Lets packets use it.
    #[inline(always)]
    pub fn grant(&self, lease: Lease) {
        self.lease.store(lease.0);
    }

    /// Whether it may serve the connection with this binding, or has done so until its lease expired.
    #[inline(always)]
    fn is_of(&self, binding: Binding) -> bool {
        self.lease.load() != 0 && binding.is_same_connection(Binding(self.tuple.extra()))
    }

    /// Returns the numbers of a claim, with the client's latest one if this line has the connection.
    #[inline(always)]
    pub fn latest_numbers(&self, known: SequenceNumbers, binding: Binding) -> SequenceNumbers {
        let client = self.numbers().client;
        let is_ahead = client.wrapping_sub(known.client) < SequenceNumbers::WINDOW;
        if is_ahead && self.is_of(binding) { SequenceNumbers { client, ..known } } else { known }
    }

    /// If it has the connection with this binding, it tells the claim where the client is, and ends its lease.
    #[inline(always)]
    pub fn write_back(&self, claim: &Claim, binding: Binding) {
        if !self.is_of(binding) {
            return;
        }
        let known = claim.numbers();
        claim.replace_numbers(known, self.latest_numbers(known, binding));
        self.lease.store(0);
    }
}

/// The line for a flow's replies. Each reply also checks the claim beside it, so only the port's holder gets one.
#[repr(C)]
#[derive(Default)]
pub struct ReplyLine(SharedTuple);

/// The content of a [`ReplyLine`].
pub struct CachedReply {
    /// The tuple of the client's packets. It is valid only if it has the claim's fingerprint.
    pub client: Tuple,
    /// The id of the backend.
    pub backend: u16,
    /// The number of this node's source address.
    pub address: u8,
}

impl ReplyLine {
    // The further bits of its tuple, from the lowest: backend (16), address (2), lease (14).
    const ADDRESS: u32 = 16;
    const LEASE: u32 = 18;

    /// Returns the lease for this second, which is never 0. It repeats after two hours, which the claim's deadline covers.
    #[inline(always)]
    const fn lease(now_s: u64) -> u32 {
        (now_s as u32) << (Self::LEASE + 1) | 1 << Self::LEASE
    }

    /// Returns its content, if it has a lease.
    #[inline(always)]
    pub fn read(&self, protocol: u8, v6: bool, now_s: u64) -> Option<CachedReply> {
        let (client, extra) = self.0.load(protocol, v6);
        let cached = CachedReply { client, backend: extra as u16, address: (extra >> Self::ADDRESS) as u8 & 3 };
        ((extra ^ Self::lease(now_s)) >> Self::LEASE == 0).then_some(cached)
    }

    /// Gives it to a flow, with a lease.
    #[inline(always)]
    pub fn fill(&self, cached: &CachedReply, v6: bool, now_s: u64) {
        let extra = u32::from(cached.backend) | u32::from(cached.address) << Self::ADDRESS | Self::lease(now_s);
        self.0.store(&cached.client, v6, extra);
    }

    /// Ends its lease.
    #[inline(always)]
    pub fn revoke(&self) {
        self.0.ports.store(0);
    }
}
