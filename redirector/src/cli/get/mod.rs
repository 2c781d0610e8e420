//! `get`: prints the views of a node, with one file for each command.
//!
//! A list may have further tables below it. JSON and YAML have their contents as fields of the list's entries.

mod availability;
mod backends;
mod events;
pub(super) mod flows;
mod groups;
mod health;
mod incidents;
mod nodes;
mod paths;
mod rates;
mod services;
mod stats;
mod vips;

use anyhow::Result;
use clap::Subcommand;
use redirector_config::ConfigVersion;

use super::history;
use super::target::{ListArgs, NodeArgs};

#[derive(Debug, Subcommand)]
pub(super) enum Get {
    /// Show the cluster's nodes as this node sees them. `-o wide` adds their slots, links and flow replication.
    Nodes(ListArgs),
    /// Show services, their ports and their traffic, and both sides of each canary.
    Services(ListArgs),
    /// Show backends, their share of new flows and their state, with their drains and paths.
    Backends(backends::Backends),
    /// Show virtual addresses and the nodes that hold them. `-o wide` adds the source addresses of mode `snat`.
    Vips(ListArgs),
    /// Show standby groups, and the role and the lag of each instance.
    Groups(ListArgs),
    /// Show the tracked flows of the whole cluster, or those of one client.
    Flows(flows::Flows),
    /// Show packet counters by reason, and how full the flow tables are.
    Stats(stats::GetStats),
    /// Show this node's health and load, and its circuit breakers.
    Health(ListArgs),
    /// Print the running configuration: the tables that all nodes share.
    Config {
        /// Print this earlier version, as shown by `get history`.
        #[arg(long, value_name = "NUMBER")]
        version: Option<ConfigVersion>,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Show earlier versions of the configuration, or what has changed between two of them.
    History(history::History),
    /// Show this node's event log. The agent need not run.
    Events(events::Events),
    /// Show one timeline for each fault, from the events of all nodes.
    Incidents(incidents::Incidents),
    /// Show the downtime of each service against a budget.
    Availability(availability::Availability),
}

impl Get {
    pub(super) fn run(self) -> Result<()> {
        match self {
            Self::Nodes(ListArgs { target, output }) => nodes::show(&target, output),
            Self::Services(ListArgs { target, output }) => services::show(&target, output),
            Self::Backends(command) => command.run(),
            Self::Vips(ListArgs { target, output }) => vips::show(&target, output),
            Self::Groups(ListArgs { target, output }) => groups::show(&target, output),
            Self::Flows(command) => command.run(),
            Self::Stats(command) => command.run(),
            Self::Health(ListArgs { target, output }) => health::show(&target, output),
            Self::Config { version, node } => history::print(version, &node),
            Self::History(command) => command.run(),
            Self::Events(command) => command.run(),
            Self::Incidents(command) => command.run(),
            Self::Availability(command) => command.run(),
        }
    }
}
