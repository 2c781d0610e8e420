//! `get`: prints the views of a node, with one file for each.

mod backends;
mod bfd;
mod breakers;
mod canaries;
mod drains;
mod flows;
mod groups;
mod health;
mod nodes;
mod paths;
mod replication;
mod services;
mod slots;
mod stats;
mod vips;

use anyhow::Result;
use clap::Subcommand;
use redirector_config::ConfigVersion;

use super::history;
use super::output::Output;
use super::target::{Node, Target};
use crate::api::view;

#[derive(Debug, Subcommand)]
pub(super) enum Get {
    /// Print the running configuration: the tables that all nodes share.
    Config {
        /// Print this earlier version, as shown by `history`.
        #[arg(long, value_name = "NUMBER")]
        version: Option<ConfigVersion>,
        #[command(flatten)]
        node: Node,
    },
    /// Show the cluster's nodes as this node sees them.
    Nodes(Plain),
    /// Show services, their ports and their traffic.
    Services(Plain),
    /// Show backends, their share of new flows and their state.
    Backends(Plain),
    /// Show both sides of each canary: pool, share, health and traffic.
    Canaries(Plain),
    /// Show standby groups, and the role and the lag of each instance.
    Groups(Plain),
    /// Show draining backends: how many flows are left, and for how long.
    Drains(Plain),
    /// Show paths to backends, in order of rank.
    Paths(Plain),
    /// Show how many slots each node owns, by rank, or the owners of each slot.
    #[command(alias = "owner")]
    Slots(slots::Slots),
    /// Show the flows that this node tracks.
    Flows(flows::Flows),
    /// Show virtual addresses and the nodes that hold them.
    Vips(Plain),
    /// Show how many flows peers have received, and how many are waiting.
    Replication(Plain),
    /// Show this node's health and load: metrics, thresholds, severity.
    Health(Plain),
    /// Show the circuit breakers for the agent's dependencies.
    Breakers(breakers::Breakers),
    /// Show BFD sessions with routers: states and negotiated timers.
    Bfd(Plain),
    /// Show packet counters by reason, and how full the flow tables are.
    Stats(stats::GetStats),
}

/// Arguments of lists without filters.
#[derive(Debug, clap::Args)]
pub(super) struct Plain {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

impl Get {
    pub(super) fn run(self) -> Result<()> {
        match self {
            Self::Config { version, node } => history::print(version, &node),
            Self::Nodes(Plain { target, output }) => nodes::show(&target, output),
            Self::Services(Plain { target, output }) => output.list(target.view("/v1/services", view::services)?),
            Self::Backends(Plain { target, output }) => output.list(target.view("/v1/backends", view::backends)?),
            Self::Canaries(Plain { target, output }) => canaries::show(&target, output),
            Self::Groups(Plain { target, output }) => groups::show(&target, output),
            Self::Drains(Plain { target, output }) => output.list(target.view("/v1/drains", view::drains)?),
            Self::Paths(Plain { target, output }) => output.list(target.view("/v1/paths", view::paths)?),
            Self::Vips(Plain { target, output }) => output.list(target.view("/v1/vips", view::vips)?),
            Self::Replication(Plain { target, output }) => replication::show(&target, output),
            Self::Slots(command) => command.run(),
            Self::Flows(command) => command.run(),
            Self::Health(Plain { target, output }) => health::show(&target, output),
            Self::Bfd(Plain { target, output }) => output.list(target.view("/v1/bfd", view::bfd)?),
            Self::Breakers(command) => command.run(),
            Self::Stats(command) => command.run(),
        }
    }
}
