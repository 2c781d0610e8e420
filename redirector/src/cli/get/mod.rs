//! `get`: shows the state of a node, with one file for each kind of object. Most of it comes from the maps, and is
//! available without the agent.

mod backends;
mod bfd;
mod breakers;
mod drains;
mod flows;
mod health;
mod nodes;
mod paths;
mod replication;
mod services;
mod slots;
mod stats;
mod vips;

use std::thread;

use anyhow::Result;
use aya::maps::MapError;
pub(super) use backends::ask as backend_statuses;
use clap::Subcommand;
pub(super) use paths::ask as path_statuses;
use redirector_ebpf::tables::{LocalNode, Traffic};
pub(super) use services::ranges;
pub(super) use stats::{DeniedPackets, denied};
pub(super) use vips::lines as vip_lines;

use super::history;
use super::output::{Names, Output};
use super::target::{Node, Target};
use crate::dataplane::maps::{Maps, MapsError, read};

#[derive(Debug, Subcommand)]
pub(super) enum Get {
    /// Print the configuration in force: the tables that all nodes share.
    Config {
        /// Print this earlier version, as shown by `history`.
        #[arg(long, value_name = "NUMBER")]
        version: Option<u64>,
        #[command(flatten)]
        node: Node,
    },
    /// Show the cluster's nodes as this node sees them.
    Nodes(Plain),
    /// Show services, their ports and their traffic.
    Services(Plain),
    /// Show backends, their share of new flows and their state.
    Backends(Plain),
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
    Stats(stats::Stats),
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
            Self::Services(Plain { target, output }) => output.list(services::list(&View::open(&target)?)?),
            Self::Backends(Plain { target, output }) => backends::show(&View::open(&target)?, &target, output),
            Self::Drains(Plain { target, output }) => drains::show(&View::open(&target)?, &target, output),
            Self::Paths(Plain { target, output }) => paths::show(&View::open(&target)?, &target, output),
            Self::Vips(Plain { target, output }) => vips::show(&View::open(&target)?, &target, output),
            Self::Replication(Plain { target, output }) => replication::show(&target, output),
            Self::Slots(command) => command.run(),
            Self::Flows(command) => command.run(),
            Self::Health(Plain { target, output }) => health::show(&target, output),
            Self::Bfd(Plain { target, output }) => bfd::show(&target, output),
            Self::Breakers(command) => command.run(),
            Self::Stats(command) => command.run(),
        }
    }
}

/// A node's maps, and the names of the objects in them.
struct View {
    maps: Maps,
    names: Names,
    node: LocalNode,
}

impl View {
    fn open(target: &Target) -> Result<Self> {
        let maps = target.maps()?;
        let names = Names::read(&maps)?;
        let node = maps.node.get(&0, 0).map_err(read("LOCAL_NODE"))?;
        Ok(Self { maps, names, node })
    }

    /// Returns the MAC address of a next hop, if it is resolved.
    fn mac(&self, neighbour: u32) -> Result<Option<String>, MapsError> {
        let word = self.maps.neighbours.get(&neighbour, 0).map_err(read("NEIGHBOURS"))?;
        Ok(super::output::mac(word))
    }

    /// Returns a path's state, one of [`redirector_ebpf::tables::path::alive`].
    fn path_word(&self, path: u16) -> Result<u64, MapsError> {
        self.maps.path_alive.get(&u32::from(path), 0).map_err(read("PATH_ALIVE"))
    }

    /// Returns the traffic to all backends, by id, and by the rank of the path.
    fn backend_traffic(&self) -> Result<Vec<[Traffic; 4]>, MapsError> {
        let by_rank = |cpus: &[[Traffic; 4]]| std::array::from_fn(|rank| sum(cpus.iter().map(|cpu| cpu[rank])));
        self.maps.backend_traffic.sums(by_rank)
    }
}

/// Asks the agent, and reads the maps meanwhile. In large sites, both take a while.
fn while_asking<A: Default + Send, M>(ask: impl FnOnce() -> A + Send, read: impl FnOnce() -> M) -> (M, A) {
    thread::scope(|scope| {
        let answer = scope.spawn(ask);
        (read(), answer.join().unwrap_or_default())
    })
}

/// Adds up the counters of all CPUs.
fn sum(counts: impl IntoIterator<Item = Traffic>) -> Traffic {
    counts.into_iter().fold(Traffic::default(), |sum, count| Traffic {
        packets: sum.packets.wrapping_add(count.packets),
        bytes: sum.bytes.wrapping_add(count.bytes),
    })
}

/// Collects all entries of a map.
fn all<T>(entries: impl Iterator<Item = Result<T, MapError>>, name: &'static str) -> Result<Vec<T>, MapsError> {
    entries.collect::<Result<_, _>>().map_err(read(name))
}
