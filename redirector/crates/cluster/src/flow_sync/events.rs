//! Reads flow events from the ring buffer of XDP into a queue, and counts the lost ones. Adds the connections whose
//! copies were deferred, and are needed now.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use aya::maps::{Map, MapData, RingBuf};
use crossbeam::channel::Sender;
use redirector_base::clock::TimeExt as _;
use redirector_base::waker::ThreadWaker;
use redirector_dataplane::flows::{DeferredReader, FlowTables, read_event};
use redirector_dataplane::maps::{self, Counters};
use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::flow::FlowEntry;
use redirector_ebpf::tables::flow_event::FlowEvent;
use redirector_tables::error::MapsError;
use redirector_types::time::Time;
use rustix::event::{PollFd, PollFlags, poll};

use super::key::FlowKey;

const EVENTS_PER_WAKEUP: u32 = 1024;

/// Most events that wait for the sender.
pub(super) const EVENTS_MAX: usize = 1 << 16;

/// A flow that XDP has reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlowChange {
    pub(super) key: FlowKey,
    /// Its entry after the change.
    pub(super) entry: FlowEntry,
    /// Time of the change, monotonic, in ns.
    pub(super) time: u64,
}

/// Counts the events that were read and lost. The reader writes it, and the sender reads it.
#[derive(Debug, Default)]
pub(super) struct EventCounts {
    pub(super) events: AtomicU64,
    pub(super) lost: AtomicU64,
    /// Set when events were lost. The sender clears it when it starts a full sync.
    pub(super) loss: AtomicBool,
}

/// The ring buffer, and XDP's counter of events that did not fit into it.
pub(super) struct Ring {
    ring: RingBuf<MapData>,
    counters: Counters,
    lost: u64,
    deferred: DeferredReader,
}

impl Ring {
    /// Opens both. Drops old events, because a full sync follows anyway.
    pub(super) fn open(directory: &Path) -> Result<Self, MapsError> {
        let mut ring: RingBuf<MapData> = maps::open(directory, "FLOW_EVENTS", Map::RingBuf)?;
        while ring.next().is_some() {}
        let counters = Counters::open(directory)?;
        let mut ring = Self { ring, counters, lost: 0, deferred: DeferredReader::new(Time::now()) };
        ring.newly_lost();
        Ok(ring)
    }

    /// Returns how many events XDP has lost since the last call.
    fn newly_lost(&mut self) -> u64 {
        let lost = self.counters.reason(Reason::FlowEventLost);
        lost.saturating_sub(std::mem::replace(&mut self.lost, lost))
    }

    /// Sleeps until there is an event, deferred flows are due, or `stop` is readable. Returns whether there is an event.
    pub(super) fn wait(&self, stop: &OwnedFd) -> bool {
        let timeout = self.deferred.due().and_then(|due| (due - Time::now()).try_into().ok());
        let mut files = [PollFd::new(&self.ring, PollFlags::IN), PollFd::new(stop, PollFlags::IN)];
        // An interrupted poll is harmless: the caller finds the ring empty, and waits again.
        poll(&mut files, timeout.as_ref()).is_ok() && !files[0].revents().is_empty()
    }

    /// Moves all waiting events into the queue. Returns their number.
    pub(super) fn drain(
        &mut self,
        queue: &Sender<FlowChange>,
        waker: &ThreadWaker,
        event_counts: &EventCounts,
        tables: &FlowTables,
        hash_key: &HashKey,
    ) -> u32 {
        let mut events = 0_u32;
        let mut lost = 0;
        let push = |change| u64::from(queue.len() >= EVENTS_MAX || queue.try_send(change).is_err());
        while let Some(bytes) = self.ring.next() {
            let event = read_event(&bytes);
            if event.is_some_and(|event| event.entry == FlowEvent::WAKE_UP) {
                continue;
            }
            events = events.saturating_add(1);
            // Waking the sender costs more than an event. But under load the ring may never drain, so wake it at times.
            if events.is_multiple_of(EVENTS_PER_WAKEUP) {
                waker.wake();
            }
            // Another program version may emit events that we cannot read. A scan of the flow table finds these flows.
            let Some(event) = event else {
                lost += 1;
                continue;
            };
            // A flow that is gone needs no copy.
            let Some(flow) = tables.of_event(hash_key, &event) else { continue };
            // The flow has closed since this event. The event of its close follows, and one copy covers both.
            if flow.entry.is_closed() && !event.entry.is_closed() {
                continue;
            }
            let key = FlowKey::new(&flow.record.tuple, flow.v6);
            lost += push(FlowChange { key, entry: event.entry, time: event.time });
        }
        let now = Time::now();
        for flow in self.deferred.poll(tables, hash_key, now) {
            events = events.saturating_add(1);
            lost += push(FlowChange {
                key: FlowKey::new(&flow.record.tuple, flow.v6),
                entry: flow.entry,
                time: now.as_nanos(),
            });
        }
        if events == 0 {
            // XDP loses events only if the ring is full, so an empty ring needs no check.
            return 0;
        }
        waker.wake();
        event_counts.events.fetch_add(events.into(), Relaxed);
        lost += self.newly_lost();
        if lost > 0 {
            event_counts.lost.fetch_add(lost, Relaxed);
            event_counts.loss.store(true, Relaxed);
        }
        events
    }
}
