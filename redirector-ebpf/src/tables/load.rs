//! What schedulers know about backends: open connections, handshakes, and whose turn it is.
//!
//! Each flow entry has a companion field: the backend whose count of open connections includes it. If the entry no
//! longer matches that field, [`recount`] corrects the counts. XDP calls it after a packet, the agent after a replica
//! and in each scan. So even a change that XDP does not count, such as an eviction, is counted exactly once.

use super::flow::{FlowEntry, Timestamp};
use crate::atomic::SharedU64;

/// Flow entries for each word of counted backends.
pub const ENTRIES_PER_WORD: u32 = 4;

/// The backends for which the entries of one bucket are counted.
pub type CountedBackends = [SharedU64; super::flow::WAYS / ENTRIES_PER_WORD as usize];

/// The virtual time that a turn takes at weight 1.
const LONGEST_TURN: u64 = 1 << 32;
/// Resolution of [`PoolClocks::debt`]: its units for one connection.
const DEBT_UNIT: u64 = 256;
/// A backend is avoided while its debt exceeds this many connections.
const TOLERATED_DEBT: u64 = 2;
/// A backend may build up credit for this many failures, since they often come in bursts.
const CREDIT_MAX: u64 = 8;
/// A debt does not grow beyond this many connections, so that a repaired backend is soon used again.
const DEBT_MAX: u64 = 16;
/// A backend is stalled if no handshake completes for this long. A shorter gap may be a burst of distant clients.
const STALL_NS: u64 = 100_000_000;

/// The virtual clocks of a pool. Connections advance them, and time does not.
#[repr(C)]
#[derive(Default)]
pub struct PoolClocks {
    /// The start of the last turn, as in start-time fair queueing (Goyal et al., SIGCOMM 1996).
    turn: SharedU64,
    /// Counts the connections that begin, and those that are reset early.
    debt: SharedU64,
}

/// The load of a backend, in one cache line. Only `open` is exact if several CPUs write at once.
///
/// A backend that fails fast has the fewest connections, and would get all new ones. So each failure adds to its
/// *debt*, which it repays at its fair share of the pool's connections.
///
/// A failure is an early reset, or a SYN while no handshake completes, which is how a refusal looks with DSR. A brief
/// connection is no failure, since the least loaded backend gets all of those.
#[repr(C, align(64))]
#[derive(Default)]
pub struct BackendLoad {
    open: SharedU64,
    /// Handshakes under way (upper half), as of this second (lower half).
    handshakes: SharedU64,
    /// Time of the first SYN since a handshake has ended, in monotonic nanoseconds; 0: none.
    unanswered_since: SharedU64,
    /// When its next turn starts, by [`PoolClocks::turn`].
    next_turn: SharedU64,
    /// When its debt is repaid, by [`PoolClocks::debt`].
    repaid_at: SharedU64,
    /// What one connection adds to `repaid_at`; 0: it has never been scheduled.
    debt_cost: SharedU64,
    /// Until this second, the hash may send it UDP flows for which the flow table had no room.
    unrecorded_until_s: SharedU64,
}

impl BackendLoad {
    /// Returns the number of its [open](FlowEntry::is_open) connections in this node's flow tables.
    #[inline(always)]
    pub fn open(&self) -> u64 {
        // One CPU may count the end of a connection before another one has counted its start.
        (self.open.load() as i64).max(0) as u64
    }

    /// Counts no open connection any more, as for an empty flow table.
    pub fn forget_connections(&self) {
        self.open.store(0);
    }

    /// Returns the number of handshakes under way. It halves each second, since no packet shows that one has failed.
    #[inline(always)]
    pub fn handshakes(&self, now_s: u64) -> u64 {
        let word = self.handshakes.load();
        let age_s = now_s.saturating_sub(word & u64::from(u32::MAX));
        word >> 32 >> age_s.min(32)
    }

    /// Returns the virtual time until its next turn.
    #[inline(always)]
    pub fn wait(&self, clocks: &PoolClocks) -> u64 {
        let wait = self.next_turn.load().wrapping_sub(clocks.turn.load());
        // A backend that has missed turns does not catch up.
        if wait > LONGEST_TURN { 0 } else { wait }
    }

    /// Records its turn. `total_weight` is that of all candidates.
    #[inline(always)]
    pub fn take_turn(&self, clocks: &PoolClocks, weight: u64, total_weight: u64) -> Option<()> {
        let start = clocks.turn.load().wrapping_add(self.wait(clocks));
        clocks.turn.store(start);
        self.next_turn.store(start.wrapping_add(LONGEST_TURN.checked_div(weight)?));
        self.debt_cost.store((DEBT_UNIT * total_weight).checked_div(weight)?);
        Some(())
    }

    /// Whether it has had more than its share of failed connections.
    #[inline(always)]
    pub fn is_in_debt(&self, clocks: &PoolClocks) -> bool {
        let cost = self.debt_cost.load();
        let debt = self.repaid_at.load().wrapping_sub(clocks.debt.load());
        // A greater number is a credit, or was left by an earlier backend with this id.
        TOLERATED_DEBT * cost < debt && debt <= 2 * DEBT_MAX * cost
    }

    #[inline(always)]
    fn add_debt(&self, clocks: &PoolClocks, amount: u64) {
        let cost = self.debt_cost.load();
        let now = clocks.debt.load();
        let before = self.repaid_at.load().max(now.saturating_sub(CREDIT_MAX * cost));
        self.repaid_at.store((before + amount).min(now + DEBT_MAX * cost));
        clocks.debt.store(now + DEBT_UNIT);
    }

    /// Records a datagram whose flow has no entry, and may continue until this second.
    #[inline(always)]
    pub fn add_unrecorded_flow(&self, until_s: u64) {
        if self.unrecorded_until_s.load() != until_s {
            self.unrecorded_until_s.store(until_s);
        }
    }

    /// Whether a flow without an entry may still exist.
    #[inline(always)]
    pub fn may_have_unrecorded_flows(&self, now_s: u64) -> bool {
        now_s < self.unrecorded_until_s.load()
    }

    /// Records a SYN.
    #[inline(always)]
    pub fn begin_handshake(&self, clocks: &PoolClocks, time: Timestamp) {
        self.handshakes.store((self.handshakes(time.seconds) + 1) << 32 | time.seconds);
        if self.unanswered_since.load() == 0 {
            self.unanswered_since.store(time.now);
        }
        let is_stalled = time.now >= self.unanswered_since.load() + STALL_NS;
        self.add_debt(clocks, if is_stalled { self.debt_cost.load() } else { 0 });
    }

    /// Records that a connection is established.
    #[inline(always)]
    pub fn end_handshake(&self, now_s: u64) {
        self.handshakes.store(self.handshakes(now_s).saturating_sub(1) << 32 | now_s);
        self.unanswered_since.store(0);
    }

    /// Records that a connection was reset by the backend soon after its start.
    #[inline(always)]
    pub fn add_early_reset(&self, clocks: &PoolClocks) {
        let cost = self.debt_cost.load();
        if cost != 0 {
            // The clock advances for the other backends only.
            self.add_debt(clocks, cost + DEBT_UNIT);
        }
    }
}

/// Makes the counts agree with the flow entry at `index`. `counted` is the word with the backend for which that entry
/// is counted. If another writer changes that word first, the next scan counts the entry.
#[inline(always)]
pub fn recount<'a>(entry: &SharedU64, counted: &SharedU64, index: u32, load: impl Fn(u16) -> Option<&'a BackendLoad>) {
    let shift = index % ENTRIES_PER_WORD * u16::BITS;
    let word = counted.load();
    let entry = FlowEntry(entry.load());
    let old = (word >> shift) as u16;
    let new = if entry.is_open() { entry.backend() } else { 0 };
    if old == new || !counted.compare_exchange(word, word ^ u64::from(old ^ new) << shift) {
        return;
    }

    if old != 0
        && let Some(load) = load(old)
    {
        load.open.fetch_add(1_u64.wrapping_neg());
    }
    if new != 0
        && let Some(load) = load(new)
    {
        load.open.fetch_add(1);
    }
}
