//! The log on standard error.
//!
//! A thread of its own writes the lines. So a full pipe or a slow journal delays no heartbeat and no takeover. Lines that
//! do not fit into its queue are dropped and counted.

use std::sync::OnceLock;

use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::{FilterExt as _, dynamic_filter_fn};
use tracing_subscriber::prelude::*;

use crate::health::shedding::work;
use crate::health::shedding::work::Work;

/// Lines that may wait. A takeover logs one for each VIP, and the default maps have room for 4,096 VIPs.
const QUEUE_LINES: usize = 8192;

static DROPPED: OnceLock<ErrorCounter> = OnceLock::new();

/// Starts the log. `RUST_LOG` sets the filter. While load is shed, only warnings and errors are logged.
///
/// Dropping the guard writes the waiting lines, for one second at most.
pub(crate) fn start() -> WorkerGuard {
    let queue = NonBlockingBuilder::default().lossy(true).buffered_lines_limit(QUEUE_LINES).thread_name("log");
    let (writer, guard) = queue.finish(std::io::stderr());
    DROPPED.get_or_init(|| writer.error_counter());
    let chosen = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let shed = dynamic_filter_fn(|line, _| *line.level() <= tracing::Level::WARN || work::is_due(Work::Logs));
    let lines = tracing_subscriber::fmt::layer().with_writer(writer).with_filter(chosen.and(shed));
    // This fails only if there is a logger already.
    let _ = tracing_subscriber::registry().with(lines).try_init();
    guard
}

/// Returns the number of lines that this process has dropped.
pub(crate) fn dropped_lines() -> usize {
    DROPPED.get().map_or(0, ErrorCounter::dropped_lines)
}
