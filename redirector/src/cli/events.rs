//! `events`: the event log on a node's disk. The agent need not run.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use redirector_base::event_log;
use redirector_base::event_log::Entry;
use serde::Serialize;

use super::output::{Names, Output, Row, cell};
use super::target::Node;
use crate::dataplane::desired::ids::Registry;
use crate::dataplane::maps::Maps;
use crate::dataplane::program::load;

#[derive(Debug, clap::Args)]
pub(super) struct Events {
    #[command(flatten)]
    node: Node,
    /// Show only this many events, the latest ones.
    #[arg(long, value_name = "NUMBER")]
    last: Option<usize>,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
#[serde(transparent)]
struct Line {
    entry: Entry,
    /// Name of the node that the event is about.
    #[serde(skip_serializing)]
    node: Option<String>,
}

impl Row for Line {
    const HEADER: &'static str = "TIME KIND NODE MESSAGE";

    fn cells(&self) -> Vec<String> {
        match &self.entry {
            Entry::Event(event) => {
                let message = event.message.replace(['\n', '\r'], " ");
                vec![time(event.at_ms), event.kind.to_string(), cell(self.node.as_ref()), message]
            }
            Entry::Damaged { file, line, damage } => {
                let what = format!("{}, line {line}: {damage}", file.display());
                vec!["-".to_owned(), "damaged".to_owned(), "-".to_owned(), what]
            }
        }
    }
}

impl Events {
    pub(super) fn run(self) -> Result<()> {
        let node = self.node.agent()?.0;
        let data = &node.data_dir;
        let entries =
            event_log::read(data).with_context(|| format!("cannot read the event log in {}", data.display()))?;
        let skipped = self.last.map_or(0, |last| entries.len().saturating_sub(last));
        // The maps have the names of nodes. They need root, and the event log does not.
        let maps = Maps::open(&load::directory(&node.pin_dir));
        let names = maps.and_then(|maps| Names::read(&maps)).unwrap_or_else(|_| Names::new(Registry::default()));
        let line = |entry| {
            let node = match &entry {
                Entry::Event(event) => event.node.map(|id| names.node(id)),
                Entry::Damaged { .. } => None,
            };
            Line { entry, node }
        };
        self.output.list(entries.into_iter().skip(skipped).map(line))
    }
}

/// Formats a time in UTC (RFC 3339).
pub(super) fn time(at_ms: u64) -> String {
    let at: SystemTime = UNIX_EPOCH + Duration::from_millis(at_ms);
    humantime::format_rfc3339_millis(at).to_string()
}
