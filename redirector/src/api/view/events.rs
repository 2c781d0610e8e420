//! The event log on a node's disk.

use std::time::Duration;

use anyhow::Context as _;
use redirector_agent::event_log::Follower;
use redirector_config::NodeConfig;
use serde::{Deserialize, Serialize};
use utoipa::IntoParams;

use super::Event;
use crate::api::Problem;

/// How often to look for new events.
pub(crate) const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);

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

pub(crate) struct EventReader {
    follower: Follower,
}

impl EventReader {
    /// Returns the stored events, or the last ones of them, and a reader for later ones.
    pub(crate) fn start(node: &NodeConfig, last: Option<usize>) -> Result<(Self, Vec<Event>), Problem> {
        let (follower, mut entries) = Follower::start(&node.data_dir)
            .with_context(|| format!("cannot read the event log in {}", node.data_dir.display()))?;
        entries.drain(..last.map_or(0, |last| entries.len().saturating_sub(last)));
        Ok((Self { follower }, entries))
    }

    /// Returns the events since the last call.
    pub(crate) fn read_new(&mut self) -> Result<Vec<Event>, Problem> {
        Ok(self.follower.news().context("cannot read the event log")?)
    }
}
