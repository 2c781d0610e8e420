//! Grows flow tables that are filling up. That takes too long for the event loop, so another thread allocates the memory.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use redirector_base::clock::TimeExt as _;
use redirector_base::event_log::{EventLog, Kind};
use redirector_base::memory;
use redirector_dataplane::flows::FlowTables;
use redirector_types::time::Time;
use tokio::task::{self, JoinHandle};

use super::installer::DataPlane;

/// Time between two attempts for one table.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// What a flow needs in its table and for its replication, at most.
const BYTES_PER_FLOW: u64 = 256;

/// The attempts for IPv4 and for IPv6.
#[derive(Default)]
pub(crate) struct TableGrowth([Option<Attempt>; 2]);

struct Attempt {
    task: JoinHandle<()>,
    began: Time,
    /// The size of the table before this attempt.
    from: usize,
}

impl TableGrowth {
    /// Starts to grow the tables that are crowded.
    pub(crate) fn update(&mut self, data_plane: &DataPlane, event_log: &EventLog) {
        let tables = &data_plane.maps.flows;
        for (v6, flows) in tables.crowded(&data_plane.desired.table_needs) {
            let last = &mut self.0[usize::from(v6)];
            if last.as_ref().is_some_and(|last| !last.task.is_finished() || last.began.elapsed() < RETRY_INTERVAL) {
                continue;
            }
            let from = if v6 { tables.capacity().1 } else { tables.capacity().0 };
            let is_retry = last.as_ref().is_some_and(|last| last.from == from);
            let directory = data_plane.directory.clone();
            let event_log = event_log.clone();
            let task = task::spawn_blocking(move || {
                let result = grow(&directory, v6, from, flows);
                if result.is_ok() || !is_retry {
                    report(result, v6, &event_log);
                }
            });
            *last = Some(Attempt { task, began: Time::now(), from });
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

fn report(result: Result<u32>, v6: bool, event_log: &EventLog) {
    let family = if v6 { "IPv6" } else { "IPv4" };
    match result {
        Ok(flows) => {
            tracing::info!(family, flows, "flow table enlarged");
            event_log.note(Kind::Agent, None, format!("the {family} flow table has grown to {flows} flows"));
        }
        Err(error) => {
            tracing::warn!(family, "cannot enlarge the flow table, will retry: {error:#}");
            event_log.note(Kind::Agent, None, format!("the {family} flow table cannot grow: {error:#}"));
        }
    }
}
