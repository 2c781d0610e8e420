//! The connections that each CPU has opened lately, and whose copies are *deferred*.
//!
//! A connection on the backend of a stable Maglev entry survives a failover without a copy, since each node computes that
//! backend. Most are short. So XDP sends no event for one, but writes its index to a ring of its own CPU, which needs no
//! lock. The agent reads the rings about 50 ms later, and copies the connections that are still open.
//!
//! XDP never waits for the agent. A connection whose index was overwritten gets its copies from the agent's next scan.

use crate::atomic::SharedU64;

/// Indexes in a ring: enough for 100,000 new connections a second on its CPU.
pub const DEFERRED_FLOWS: usize = 1 << 13;

/// The ring of one CPU.
#[repr(C, align(64))]
pub struct DeferredFlows {
    /// Number of indexes that XDP has written.
    pub written: SharedU64,
    /// 0: the agent sleeps, and XDP must wake it with the next index.
    pub is_watched: SharedU64,
    /// The index of each record, times two, plus 1 for IPv6.
    flows: [SharedU64; DEFERRED_FLOWS],
}

impl DeferredFlows {
    /// Adds the flow with this record. Returns whether the agent must be woken.
    #[inline(always)]
    pub fn push(&self, v6: bool, index: u32) -> bool {
        let written = self.written.load();
        self.flows[written as usize % DEFERRED_FLOWS].store(u64::from(index) << 1 | u64::from(v6));
        self.written.store(written + 1);
        if self.is_watched.load() != 0 {
            return false;
        }
        self.is_watched.store(1);
        true
    }

    /// Returns the flow with this number: whether it is IPv6, and the index of its record.
    pub fn get(&self, number: u64) -> (bool, u32) {
        let word = self.flows[number as usize % DEFERRED_FLOWS].load();
        (word & 1 == 1, (word >> 1) as u32)
    }
}
