//! Reads XDP's rings of [deferred flows](redirector_ebpf::tables::deferred_flows), and finds those that need copies.

use std::time::Duration;

use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::tables::deferred_flows::DEFERRED_FLOWS;
use redirector_ebpf::tables::flow::{FlowEntry, WAYS};
use redirector_tables::flows::Flow;
use redirector_types::time::Time;

use super::{CAS_ATTEMPTS, FlowTables};

/// The time between two readings. A connection is copied in the second one after its handshake: after about 50 ms.
const INTERVAL: Duration = Duration::from_millis(35);

/// How far the rings have been read.
#[derive(Debug)]
pub struct DeferredReader {
    rings: Vec<Cursor>,
    /// The time of the next reading. `None` while the rings are idle, and XDP must wake the reader.
    due: Option<Time>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    /// The flows before this number have been handled.
    read: u64,
    /// Those before this one were there at the last reading.
    seen: u64,
}

impl DeferredReader {
    /// Creates a reader that is due at once, since an earlier agent may have left the rings watched.
    pub fn new(now: Time) -> Self {
        Self { rings: Vec::new(), due: Some(now) }
    }

    /// Returns when to call [`Self::poll`] again. `None`: after the next flow event.
    pub fn due(&self) -> Option<Time> {
        self.due
    }

    /// Returns the connections that have stayed open since the last reading. They are no longer deferred.
    pub fn poll(&mut self, tables: &FlowTables, key: &HashKey, now: Time) -> Vec<Flow> {
        if self.due.is_some_and(|due| now < due) {
            return Vec::new();
        }
        self.rings.resize(tables.deferred.count, Cursor::default());
        let mut open = Vec::new();
        let mut is_busy = false;
        for (cpu, cursor) in self.rings.iter_mut().enumerate() {
            let ring = tables.deferred.shared(cpu);
            let written = ring.written.load();
            for number in cursor.read.max(written.saturating_sub(DEFERRED_FLOWS as u64))..cursor.seen {
                let (v6, index) = ring.get(number);
                open.extend(tables.end_deferral(key, v6, index, FlowEntry::is_open));
            }
            *cursor = Cursor { read: cursor.seen, seen: written };

            // XDP may add a flow just before it sees that the ring is unwatched. So one more reading follows.
            is_busy |= cursor.read != written || ring.is_watched.load() != 0;
            ring.is_watched.store((cursor.read != written).into());
        }
        self.due = is_busy.then_some(now + INTERVAL);
        open
    }
}

impl FlowTables {
    /// Returns how many connections each CPU has deferred so far.
    pub fn deferred_by_cpu(&self) -> impl Iterator<Item = u64> {
        (0..self.deferred.count).map(|cpu| self.deferred.shared(cpu).written.load())
    }

    /// Lets XDP report the changes of a deferred flow from now on, if it `needs_copies`. Returns the flow then.
    pub fn end_deferral(
        &self,
        key: &HashKey,
        v6: bool,
        index: u32,
        needs_copies: impl Fn(FlowEntry) -> bool,
    ) -> Option<Flow> {
        let word = self.shared_bucket(v6, index / WAYS as u32)?.word(index as usize);
        for _ in 0..CAS_ATTEMPTS {
            let entry = Some(FlowEntry(word.load())).filter(|entry| entry.is_deferred() && needs_copies(*entry))?;
            if word.compare_exchange(entry.0, entry.with_deferred(false).0) {
                return self.with_index(key, v6, index);
            }
        }
        None
    }
}
