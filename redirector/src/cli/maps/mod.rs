//! `maps`: the contents of the pinned BPF maps. Nothing here asks the agent.
//!
//! `decode` turns each map into entries, for `list`, `dump` and `lookup`. `view` joins the maps that belong together.

mod backend;
mod catalog;
mod decode;
mod dump;
mod entry;
mod key;
mod list;
mod storage;
mod view;

use anyhow::Result;
use clap::Subcommand;

use super::target::ListArgs;

#[derive(Debug, Subcommand)]
pub(super) enum Maps {
    /// Show services with their backends and paths: addresses, health, shares and counters.
    Services(view::Services),
    /// Show which node owns how many slots, and which nodes replace it if it fails.
    Slots(view::Options),
    /// Show how full the flow tables are, and the newest flows.
    Flows(view::Flows),
    /// Show all maps by purpose, with their meaning, fill and memory.
    List(ListArgs),
    /// Show the entries of a map. Unused entries are left out.
    Dump(dump::Dump),
    /// Show the entries of a map that have a name or an address: `maps lookup BACKENDS web/b1`.
    Lookup(dump::Lookup),
}

impl Maps {
    pub(super) fn run(self) -> Result<()> {
        match self {
            Self::Services(command) => command.run(),
            Self::Slots(options) => view::slots::show(&options),
            Self::Flows(command) => command.run(),
            Self::List(ListArgs { target, output }) => list::show(&target, output),
            Self::Dump(command) => command.run(),
            Self::Lookup(command) => command.run(),
        }
    }
}
