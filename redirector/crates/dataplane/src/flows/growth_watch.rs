//! Grows flow tables that are filling up. That takes too long for the event loop, so another thread allocates the memory.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use redirector_base::clock::TimeExt as _;
use redirector_base::memory;
use redirector_policy::event::Event;
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;
use tokio::task::JoinSet;

use crate::flows::FlowTables;

/// Time between two attempts for one table.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Upper bound of the memory for one flow, in its table and for its replication.
const BYTES_PER_FLOW: u64 = 256;

/// A table cannot grow without the agent. So it keeps room for the new flows of this time.
const RESERVE_TIME: Duration = Duration::from_secs(300);

/// Time constant of the average rate of new flows.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// Time between two samples for that rate. Even a closed flow stays in the table for longer, so none is missed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Buckets in a sample. At the rate that needs a larger table, they get about 60 flows in a window.
const SAMPLE_BUCKETS: u32 = 256;

/// The growth of the tables for IPv4 and for IPv6.
#[derive(Default)]
pub struct TableGrowth([Growth; 2]);

#[derive(Default)]
struct Growth {
    forecast: Forecast,
    attempt: JoinSet<Result<u32>>,
    retry_at: Time,
    /// Why the last attempt has failed.
    failure: Option<String>,
    is_needed: bool,
}

/// Estimates the rate of new flows from samples of a table. The counters of XDP would miss the replicas.
#[derive(Default)]
struct Forecast {
    tags: Vec<Option<u32>>,
    sampled_at: Time,
    /// New flows per second in the sample.
    rate: f64,
    /// Whether they would fill the table within [`RESERVE_TIME`].
    lacks_room: bool,
}

impl Forecast {
    fn update(&mut self, tags: Vec<Option<u32>>, now: Time) {
        let new = tags.iter().zip(&self.tags).filter(|(tag, before)| tag.is_some() && tag != before).count();
        let decay = (-(now - self.sampled_at).div_duration_f64(RATE_WINDOW)).exp();
        self.rate = self.rate * decay + new as f64 / RATE_WINDOW.as_secs_f64();

        let free = tags.iter().filter(|tag| tag.is_none()).count();
        self.lacks_room = self.rate * RESERVE_TIME.as_secs_f64() > free as f64;
        self.tags = tags;
        self.sampled_at = now;
    }
}

impl TableGrowth {
    /// Starts to grow the tables that are crowded, or would soon be full.
    pub fn update(&mut self, directory: &Path, tables: &FlowTables, desired: &DesiredTables, record: impl Fn(Event)) {
        for (growth, v6) in self.0.iter_mut().zip([false, true]) {
            growth.finish_attempt(v6).into_iter().for_each(&record);
            growth.update(directory, tables, desired, v6);
        }
    }

    /// Returns why a table that must grow cannot.
    pub fn failure(&self) -> Option<&str> {
        self.0.iter().filter(|growth| growth.is_needed).find_map(|growth| growth.failure.as_deref())
    }
}

impl Growth {
    fn update(&mut self, directory: &Path, tables: &FlowTables, desired: &DesiredTables, v6: bool) {
        let now = Time::now();
        let needs = &desired.table_needs;
        let size = if v6 { tables.capacity().1 } else { tables.capacity().0 };
        let configured = if v6 { needs.flows6 } else { needs.flows4 };
        if size >= configured as usize {
            self.is_needed = false;
            return;
        }

        if now - self.forecast.sampled_at >= SAMPLE_INTERVAL {
            self.forecast.update(tables.sample_tags(v6, SAMPLE_BUCKETS), now);
        }
        self.is_needed = self.forecast.lacks_room || tables.crowded(needs).any(|(is_v6, _)| is_v6 == v6);
        if self.is_needed && self.attempt.is_empty() && now >= self.retry_at {
            let directory = directory.to_owned();
            self.attempt.spawn_blocking(move || grow(&directory, v6, size, configured));
            self.retry_at = now + RETRY_INTERVAL;
        }
    }

    /// Returns the event for an attempt that has ended. Repeated failures are reported only once.
    fn finish_attempt(&mut self, v6: bool) -> Option<Event> {
        let result = self.attempt.try_join_next()?.ok()?.map_err(|error| format!("{error:#}"));
        let had_failed = std::mem::replace(&mut self.failure, result.clone().err()).is_some();
        let family = if v6 { "IPv6" } else { "IPv4" }.to_owned();
        match result {
            Ok(flows) => {
                tracing::info!(family, flows, "flow table enlarged");
                Some(Event::FlowTableGrown { family, flows })
            }
            Err(_) if had_failed => None,
            Err(error) => {
                tracing::warn!(family, "cannot enlarge the flow table, will retry: {error}");
                Some(Event::FlowTableGrowthFailed { family, error })
            }
        }
    }
}

/// Lets a table grow as far towards its configured size as the memory allows. Returns its new size.
fn grow(directory: &Path, v6: bool, from: usize, configured: u32) -> Result<u32> {
    let headroom = memory::headroom().unwrap_or(u64::MAX);
    let affordable = 1u64 << (headroom / BYTES_PER_FLOW).max(1).ilog2();
    let flows = affordable.min(configured.into()) as u32;
    ensure!(
        flows as usize > from,
        "only {} MiB of memory are available, so it keeps room for {from} flows",
        headroom >> 20
    );
    FlowTables::open(directory)?.grow(v6, flows)?;
    Ok(flows)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each flow replaces an earlier one, so the table stays almost empty.
    #[test]
    fn table_lacks_room_if_five_minutes_of_new_flows_would_fill_it() {
        let mut forecast = Forecast::default();
        let mut seconds = 0..u32::MAX;
        for (flows_per_second, lacks_room) in [(0, false), (9, false), (11, true), (1, false)] {
            for second in seconds.by_ref().take(60) {
                let tags = (0..3_000).map(|entry| (entry < flows_per_second).then_some(second)).collect();
                forecast.update(tags, Time::from_secs(second.into()));
            }
            assert_eq!(forecast.lacks_room, lacks_room, "{flows_per_second} flows a second");
        }
    }
}
