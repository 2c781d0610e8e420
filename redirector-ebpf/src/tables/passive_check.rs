//! Samples of new flows, for the passive check. XDP records how far each has come, and the agent evaluates them.
//!
//! A backend's port has a few cells, and a sample keeps its cell for some seconds. So all flows of a quiet service are
//! sampled, and a busy service cannot displace them. The words of a cell are written one by one: a race spoils one
//! sample, and no decision rests on a single sample.

use crate::atomic::SharedU64;
use crate::packet::Tuple;

/// Number of cells; a power of two.
pub const SAMPLE_CELLS: usize = 1 << 15;

/// Clients form this many groups, by IPv4 address or /64. A client can only hide the flows of its own group.
const CLIENT_GROUPS: u64 = 4;

/// Cells for one group at one port of a backend.
const CELLS_PER_GROUP: u64 = 32;

/// How long a sample keeps its cell after its last change, so that the agent sees it.
const HOLD_MS: u64 = 4000;

/// The same while a request waits. Most clients give up within 30 s.
const REQUEST_HOLD_MS: u64 = 32_000;

/// Each further cell of a group is held this much longer, or a busy backend's samples would all be from one moment.
const HOLD_STEP_MS: u64 = 128;

/// Identifies a flow to a backend: hash of the client's address (32 bits), its port (16), and the cell (16).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleKey(pub u64);

impl SampleKey {
    /// Creates the key from the tuple of the client's packets.
    #[inline(always)]
    pub fn new(tuple: &Tuple, backend: u16) -> Self {
        let network = spread(tuple.src.pair(0));
        let flow = spread(network ^ host_in_site(tuple)) >> 32 << 32 | u64::from(tuple.sport) << 16;
        let port = u64::from(backend) | u64::from(tuple.dport) << 16 | u64::from(tuple.protocol) << 32;
        let group = spread(port * CLIENT_GROUPS + highest(network, CLIENT_GROUPS));
        let cell = highest(group, SAMPLE_CELLS as u64) + highest(spread(flow), CELLS_PER_GROUP);
        Self(flow | (cell % SAMPLE_CELLS as u64))
    }

    /// Returns the index of its cell.
    #[inline(always)]
    pub const fn cell(self) -> u32 {
        self.0 as u16 as u32
    }

    /// Returns the hash of the client's address.
    pub const fn client(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// Returns the interface id of an IPv6 client in the VIP's own /48, and 0 for others. A remote host may own a whole
/// /64, and could pose as many clients. The site's own hosts often share a /64, and would count as a single client.
#[inline(always)]
fn host_in_site(tuple: &Tuple) -> u64 {
    const SITE_PREFIX: u64 = u64::from_le_bytes([0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0]);

    let is_in_site = (tuple.src.pair(0) ^ tuple.dst.pair(0)) & SITE_PREFIX == 0;
    if is_in_site { tuple.src.pair(1) } else { 0 }
}

/// Makes the highest bits depend on all others, by one multiplication (Fibonacci hashing).
#[inline(always)]
fn spread(word: u64) -> u64 {
    word.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Returns the highest bits of a word as a number below `count`, which is a power of two.
#[inline(always)]
fn highest(word: u64, count: u64) -> u64 {
    word >> (u64::BITS - count.ilog2())
}

/// Where a flow was sent, in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleTarget(pub u64);

impl SampleTarget {
    /// Packs the ids of service and backend, and the rank of the path.
    #[inline(always)]
    pub const fn new(service: u16, backend: u16, rank: u8) -> Self {
        Self(service as u64 | (backend as u64) << 16 | (rank as u64) << 32)
    }

    /// Returns the id of the service.
    pub const fn service(self) -> u16 {
        self.0 as u16
    }

    /// Returns the id of the backend.
    pub const fn backend(self) -> u16 {
        (self.0 >> 16) as u16
    }

    /// Returns the rank of the path.
    pub const fn rank(self) -> u8 {
        (self.0 >> 32) as u8
    }
}

/// Values of [`SampleProgress::state`].
pub mod state {
    /// The client has sent a SYN, and neither data nor a FIN.
    pub const OPENED: u8 = 1;
    /// The client has retransmitted its SYN. This is final.
    pub const SYN_REPEATED: u8 = 2;
    /// The client has closed without sending data.
    pub const UNUSED: u8 = 3;
    /// The client has sent data.
    pub const REQUESTED: u8 = 4;
    /// The client has closed without a byte in response.
    pub const ABANDONED: u8 = 5;
    /// The client has sent a datagram.
    pub const DATAGRAM: u8 = 6;
    /// The server has responded. This is final.
    pub const ANSWERED: u8 = 7;
    /// The server has closed without a byte in response.
    pub const DISMISSED: u8 = 8;
}

/// How far a flow has come, in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleProgress(u64);

impl SampleProgress {
    /// Packs its parts. A delay of more than four hours wraps.
    #[inline(always)]
    pub const fn new(state: u8, number: u32, delay_ms: u64) -> Self {
        Self(number as u64 | (state as u64) << 32 | delay_ms << 40)
    }

    /// Returns a constant of [`state`].
    #[inline(always)]
    pub const fn state(self) -> u8 {
        (self.0 >> 32) as u8
    }

    /// Returns the sequence number of the SYN, or later the acknowledgement number of the request.
    #[inline(always)]
    pub const fn number(self) -> u32 {
        self.0 as u32
    }

    /// Returns the time from the flow's first packet to the client's last change of its state.
    #[inline(always)]
    pub const fn delay_ms(self) -> u64 {
        self.0 >> 40
    }
}

/// The cell of a sampled flow.
#[repr(C)]
#[derive(Default)]
pub struct FlowSample {
    key: SharedU64,
    target: SharedU64,
    began_at_ms: SharedU64,
    progress: SharedU64,
}

impl FlowSample {
    /// Returns the key of its flow.
    #[inline(always)]
    pub fn key(&self) -> SampleKey {
        SampleKey(self.key.load())
    }

    /// Returns where the flow's first packet was sent.
    #[inline(always)]
    pub fn target(&self) -> SampleTarget {
        SampleTarget(self.target.load())
    }

    /// Returns the monotonic time of that packet; 0: the cell is unused.
    #[inline(always)]
    pub fn began_at_ms(&self) -> u64 {
        self.began_at_ms.load()
    }

    /// Returns how far the flow has come.
    #[inline(always)]
    pub fn progress(&self) -> SampleProgress {
        SampleProgress(self.progress.load())
    }

    /// Records how far the flow has come.
    #[inline(always)]
    pub fn set_progress(&self, progress: SampleProgress) {
        self.progress.store(progress.0);
    }

    /// Whether another flow may take the cell.
    #[inline(always)]
    pub fn is_free(&self, now_ms: u64) -> bool {
        let progress = self.progress();
        let hold_ms = if progress.state() == state::REQUESTED { REQUEST_HOLD_MS } else { HOLD_MS };
        now_ms >= self.began_at_ms() + progress.delay_ms() + hold_ms + self.key().0 % CELLS_PER_GROUP * HOLD_STEP_MS
    }

    /// Gives the cell to a new flow.
    #[inline(always)]
    pub fn begin(&self, key: SampleKey, target: SampleTarget, progress: SampleProgress, now_ms: u64) {
        self.began_at_ms.store(now_ms);
        self.set_progress(progress);
        self.target.store(target.0);
        self.key.store(key.0);
    }
}
