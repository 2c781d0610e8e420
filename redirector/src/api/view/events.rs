//! The event log on a node's disk.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use redirector_base::event_log::{Entry, Follower};
use redirector_config::NodeConfig;
use redirector_dataplane::maps::Maps;
use redirector_dataplane::program::load;
use redirector_tables::desired::ids::Registry;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::Names;
use crate::api::Problem;

/// How often to look for new events.
pub(crate) const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);

/// A line of the event log.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// The event, or what is wrong with the line.
    #[serde(flatten)]
    pub entry: Entry,
    /// Name of the node that the event is about, unless it is this node.
    pub node_name: Option<String>,
}

impl Event {
    /// Removes what only root may see.
    pub(in crate::api) fn hide_values(&mut self) {
        if let Entry::Event(event) = &mut self.entry
            && event.public_message() != event.message
        {
            event.message = format!("{}: (only root sees the details)", event.public_message());
        }
    }
}

// Arguments of the command, and parameters of the route.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, IntoParams, clap::Args)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct EventOptions {
    /// Show only this many stored events, the latest ones.
    #[arg(long, value_name = "NUMBER")]
    pub(crate) last: Option<usize>,
    /// Also show new events as they happen, one in a line.
    #[arg(long)]
    #[serde(default)]
    pub(crate) follow: bool,
}

/// Reads new events.
pub(crate) struct EventReader {
    follower: Follower,
    pins: PathBuf,
}

impl EventReader {
    /// Returns the stored events, or the last ones of them, and a reader for later ones.
    pub(crate) fn start(node: &NodeConfig, last: Option<usize>) -> Result<(Self, Vec<Event>), Problem> {
        let (follower, mut entries) = Follower::start(&node.data_dir)
            .with_context(|| format!("cannot read the event log in {}", node.data_dir.display()))?;
        entries.drain(..last.map_or(0, |last| entries.len().saturating_sub(last)));
        let reader = Self { follower, pins: load::directory(&node.pin_dir) };
        let events = reader.named(entries);
        Ok((reader, events))
    }

    /// Returns the events since the last call.
    pub(crate) fn news(&mut self) -> Result<Vec<Event>, Problem> {
        let entries = self.follower.news().context("cannot read the event log")?;
        Ok(if entries.is_empty() { Vec::new() } else { self.named(entries) })
    }

    fn named(&self, entries: Vec<Entry>) -> Vec<Event> {
        // The maps have the names of nodes. A witness has no maps.
        let names = Maps::open(&self.pins).and_then(|maps| Names::read(&maps));
        let names = names.unwrap_or_else(|_| Names::new(Registry::default()));
        let named = |entry| {
            let node_name = match &entry {
                Entry::Event(event) => event.node.map(|id| names.node(id)),
                Entry::Damaged { .. } => None,
            };
            Event { entry, node_name }
        };
        entries.into_iter().map(named).collect()
    }
}
