//! The log on standard error, as text or as JSON.
//!
//! A thread of its own writes the lines. So a full pipe or a slow journal delays no heartbeat and no takeover. Lines that
//! do not fit into its queue are dropped and counted.

use std::io::{self, Write};
use std::sync::OnceLock;

use redirector_config::LogFormat;
use redirector_health::shedding::work;
use redirector_health::shedding::work::Work;
use tracing::{Level, Metadata};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::{FilterExt as _, Targets, dynamic_filter_fn};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::prelude::*;

/// Lines that may wait. A takeover logs one for each VIP, and the default maps have room for 4,096 VIPs.
const QUEUE_LINES: usize = 8192;

static DROPPED: OnceLock<ErrorCounter> = OnceLock::new();

/// Starts the log. `RUST_LOG` sets the filter. While load is shed, only warnings and errors are logged.
///
/// Dropping the guard writes the waiting lines, for one second at most.
pub fn start(format: LogFormat) -> WorkerGuard {
    let queue = NonBlockingBuilder::default().lossy(true).buffered_lines_limit(QUEUE_LINES).thread_name("log");
    let (queue, guard) = queue.finish(io::stderr());
    DROPPED.get_or_init(|| queue.error_counter());
    let asked = std::env::var("RUST_LOG").ok().and_then(|text| text.parse::<Targets>().ok());
    // Module names are only useful in JSON, and for writing a `RUST_LOG` filter.
    let has_modules = format == LogFormat::Json || asked.is_some();
    // fuser warns of each optional call that the kernel tries.
    let chosen = asked.unwrap_or_else(|| Targets::new().with_default(Level::INFO).with_target("fuser", Level::ERROR));
    let shed = dynamic_filter_fn(|line, _| *line.level() <= Level::WARN || work::is_allowed(Work::Logs));
    let is_journal = is_journal();
    let lines = tracing_subscriber::fmt::layer().with_target(has_modules).with_writer(Log { queue, is_journal });
    let lines = match format {
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
        // The journal has the time of each line.
        LogFormat::Text if is_journal => lines.with_ansi(false).without_time().boxed(),
        LogFormat::Text => lines.with_ansi(wants_colour(&io::stderr())).boxed(),
    };
    // This fails only if there is a logger already.
    let _ = tracing_subscriber::registry().with(lines.with_filter(chosen.and(shed))).try_init();
    guard
}

/// Returns the number of lines that this process has dropped.
pub(crate) fn dropped_lines() -> usize {
    DROPPED.get().map_or(0, ErrorCounter::dropped_lines)
}

/// Returns whether a stream is a terminal, and the user has not set `NO_COLOR`.
pub fn wants_colour(stream: &impl io::IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Returns whether standard error goes to journald. Children inherit the variable, so its value must name this very
/// stream; see systemd.exec(5).
fn is_journal() -> bool {
    let (Ok(named), Ok(stream)) = (std::env::var("JOURNAL_STREAM"), rustix::fs::fstat(io::stderr())) else {
        return false;
    };
    named == format!("{}:{}", stream.st_dev, stream.st_ino)
}

/// The queue of the log.
struct Log {
    queue: NonBlocking,
    is_journal: bool,
}

/// Writes one message. Each of its lines starts with the prefix.
struct Message {
    queue: NonBlocking,
    prefix: &'static str,
}

impl MakeWriter<'_> for Log {
    type Writer = Message;

    fn make_writer(&self) -> Message {
        Message { queue: self.queue.clone(), prefix: "" }
    }

    fn make_writer_for(&self, message: &Metadata<'_>) -> Message {
        // The priorities of syslog, as journald reads them; see sd-daemon(3).
        let prefix = match *message.level() {
            _ if !self.is_journal => "",
            Level::ERROR => "<3>",
            Level::WARN => "<4>",
            Level::INFO => "<6>",
            _ => "<7>",
        };
        Message { queue: self.queue.clone(), prefix }
    }
}

impl Write for Message {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let lines = message.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [self.prefix.as_bytes(), line]);
        self.queue.write_all(&lines.collect::<Vec<_>>().concat())?;
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.queue.flush()
    }
}
