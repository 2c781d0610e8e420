//! `maps services`, `maps slots` and `maps flows`: reports that join several BPF maps. This file has their `--watch`.

mod flows;
mod services;
pub(super) mod slots;

use std::fmt;
use std::io::{self, IsTerminal as _};
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
pub(super) use flows::Flows;
use redirector_base::clock::{TimeExt as _, timespec};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use rustix::event::{PollFd, PollFlags, poll};
use serde::Serialize;
pub(super) use services::Services;

use crate::api::view::{LocalMaps, Source as _};
use crate::cli::output::{Output, Reader};
use crate::cli::target::Target;

/// Moves a terminal's cursor to the top, and clears the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// A snapshot of some maps, ready to be printed.
trait View: Serialize {
    /// Whether `--watch` clears the terminal before each snapshot. Otherwise each is printed below the last.
    const IS_REDRAWN: bool = true;

    /// Formats the snapshot. With `--watch`, `earlier` is the one printed before, for rates and changes.
    fn text(&self, output: Output, earlier: Option<&Earlier<Self>>) -> String;

    /// Returns whether `--watch` prints it again, after it has printed the earlier view.
    fn differs_from(&self, _earlier: &Self) -> bool {
        true
    }
}

/// The view that `--watch` has printed last.
struct Earlier<V: ?Sized> {
    read_at: Time,
    view: V,
}

/// Arguments of all views.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Options {
    /// Repeat at this interval until Ctrl-C. With `-o json`, each result is one line [default: 1s].
    #[arg(long, value_name = "TIME", value_parser = interval, num_args = 0..=1, default_missing_value = "1s")]
    watch: Option<Duration>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

fn interval(text: &str) -> Result<Duration> {
    let time = redirector_config::parse_duration(text)?;
    ensure!(time >= Duration::from_millis(100), "write at least 100ms");
    Ok(time)
}

impl Options {
    /// Prints a view once, or until the reader is gone.
    fn show<V: View>(&self, read: impl Fn(&LocalMaps) -> Result<V>) -> Result<()> {
        // The maps are opened each time, since they may have been unloaded or replaced.
        let read = || read(&self.target.local_maps()?);
        let Some(interval) = self.watch else {
            let view = read()?;
            return self.output.one(&view, || view.text(self.output, None));
        };
        self.repeat(interval, read)
    }

    /// Prints a view until the reader is gone. Only the first read must succeed: later, the data plane may be unloaded
    /// for a while, or a table may be replaced while it is read.
    fn repeat<V: View>(&self, interval: Duration, read: impl Fn() -> Result<V>) -> Result<()> {
        let clear = if V::IS_REDRAWN && io::stdout().is_terminal() { CLEAR_SCREEN } else { "" };
        let mut earlier: Option<Earlier<V>> = None;
        let mut result: Result<V> = Ok(read()?);
        loop {
            let read_at = Time::now();
            let time = humantime::format_rfc3339_millis(SystemTime::now());
            match result {
                Ok(view) if earlier.as_ref().is_none_or(|earlier| view.differs_from(&earlier.view)) => {
                    let text = || format!("{clear}{time}  {}", view.text(self.output, earlier.as_ref()));
                    if self.output.line(&view, text)? == Reader::Gone {
                        return Ok(());
                    }
                    earlier = Some(Earlier { read_at, view });
                }
                // Only the first of several failures is reported. New maps have new counters, so rates start again.
                Err(error) if earlier.is_some() => {
                    earlier = None;
                    eprintln!("{time}  cannot read the maps, will retry: {error:#}");
                }
                _ => {}
            }
            if wait(interval) == Reader::Gone {
                return Ok(());
            }
            result = read();
        }
    }
}

/// Sleeps, but wakes if the reader closes the pipe. An unchanged view writes nothing, so it would never get `EPIPE`.
fn wait(time: Duration) -> Reader {
    match poll(&mut [PollFd::new(&io::stdout(), PollFlags::empty())], Some(&timespec(time))) {
        Ok(1..) => Reader::Gone,
        _ => Reader::Present,
    }
}

/// The node whose maps a view shows.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Origin {
    node: String,
    /// Whether its agent has written to the maps in the last seconds.
    has_agent: bool,
    /// Whether it leaves new flows to a peer, since its tables may be outdated.
    is_stale: bool,
}

impl Origin {
    fn read(LocalMaps { maps, names, node, .. }: &LocalMaps) -> Self {
        Self {
            node: names.node(NodeId(node.id)),
            has_agent: !maps.liveness.local_status().is_agent_late(Time::now().as_nanos()),
            is_stale: node.is_stale != 0,
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let remark = match (self.has_agent, self.is_stale) {
            (false, true) => " (no agent, leaves new flows to its peers)",
            (true, true) => " (catching up, leaves new flows to its peers)",
            (false, false) => " (no agent)",
            (true, false) => "",
        };
        write!(formatter, "node {}{remark}", self.node)
    }
}
