//! The agent's control socket. A client sends one request as a line of JSON and receives one answer.

mod client;
mod server;
mod user;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

pub use client::{answer_of, answer_within, ask, ask_within};
use redirector_base::breaker;
use serde::{Deserialize, Serialize};
pub(crate) use server::{Query, Snapshot, listen, rejected, wrong};

use super::agent::member::raft_client::Durability;
use super::agent::member::status::ConsensusStatus;
use super::agent::{BackendStatus, HealthStatus, LaggingNode, LivenessStatus, PathStatus};
use super::cluster::state::backup::Backup;
use crate::config::{NodeConfig, ObjectEdit};
use crate::health::bfd;

/// A request to the agent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "lowercase")]
pub enum Request {
    /// Returns a part of the agent's state.
    Get {
        /// Which part.
        status: Status,
    },
    /// Reads the measured capacity of this host again.
    Learn,
    /// Returns what a configuration would change.
    Diff {
        /// File name, for error messages.
        name: String,
        /// The configuration.
        text: String,
    },
    /// Applies a configuration.
    Apply {
        /// File name, for error messages.
        name: String,
        /// The configuration.
        text: String,
        /// Version in force that the client expects.
        expect: Option<u64>,
        /// Return to the version before unless an operator confirms this one within this time.
        #[serde(default)]
        confirm: Option<Duration>,
    },
    /// Changes objects of the configuration in force.
    Edit {
        /// The changes, which become one version.
        edits: Vec<ObjectEdit>,
    },
    /// Creates a cluster.
    Bootstrap,
    /// Creates a cluster from a backup.
    Restore {
        /// The backup.
        backup: Backup,
    },
    /// Returns a backup of the committed state.
    Backup,
    /// Removes lost voters without a majority.
    Recover {
        /// The nodes to remove.
        lost: BTreeSet<u8>,
        /// Change nothing, and return whether it is possible.
        #[serde(default)]
        only_check: bool,
    },
    /// Moves all slots and VIPs off a node.
    Drain {
        /// The node.
        node: u8,
        /// Reject if this node sees no other node that serves.
        #[serde(default)]
        unless_last: bool,
    },
    /// Returns whether a node is draining or drained.
    Draining {
        /// The node.
        node: u8,
    },
    /// Ends the drain of a node.
    Undrain {
        /// The node.
        node: u8,
    },
    /// Starts to rotate the heartbeat key.
    #[serde(rename = "rotate-heartbeat-key")]
    RotateHeartbeatKey,
}

/// A part of the agent's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The node's name and the version in force.
    Version,
    /// The version in force, and its text.
    Configuration,
    /// Peers, and the cluster.
    Nodes,
    /// Counters of flow replication.
    Replication,
    /// Circuit breakers.
    Breakers,
    /// Paths.
    Paths,
    /// Backends.
    Backends,
    /// BFD sessions.
    Bfd,
    /// The health score and the load.
    Health,
}

impl Status {
    pub(crate) const ALL: [Self; 9] = [
        Self::Version,
        Self::Configuration,
        Self::Nodes,
        Self::Replication,
        Self::Breakers,
        Self::Paths,
        Self::Backends,
        Self::Bfd,
        Self::Health,
    ];
}

/// An answer of the agent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "lowercase")]
pub enum Answer {
    /// The request was done.
    Done {
        /// Name of the node.
        node: String,
        /// Version in force.
        version: u64,
        /// Changes, applied or only compared.
        changes: Vec<String>,
        /// What an operator should know before applying the changes.
        #[serde(default)]
        warnings: Vec<String>,
        /// Number of voters that have the change on disk. `None` if nothing had to be committed.
        #[serde(default)]
        durable: Option<Durability>,
        /// Live nodes on which the change is not in force.
        #[serde(default)]
        lagging: Vec<LaggingNode>,
    },
    /// Answer to [`Status::Configuration`].
    Configuration {
        /// The version in force.
        version: u64,
        /// Its tables that all nodes share.
        text: String,
    },
    /// Answer to [`Status::Nodes`].
    Nodes {
        /// What the node knows about its peers. `None` on a witness.
        liveness: Option<LivenessStatus>,
        /// Status of consensus. `None` if it could not start.
        consensus: Option<Box<ConsensusStatus>>,
    },
    /// Answer to [`Status::Paths`].
    Paths {
        /// All paths.
        paths: Vec<PathStatus>,
    },
    /// Answer to [`Status::Backends`].
    Backends {
        /// All backends.
        backends: Vec<BackendStatus>,
    },
    /// Answer to [`Status::Bfd`].
    Bfd {
        /// All sessions.
        sessions: Vec<bfd::BfdStatus>,
    },
    /// Answer to [`Request::Draining`].
    Draining {
        /// Whether the committed state drains the node.
        drains: bool,
    },
    /// Answer to [`Status::Replication`].
    Replication {
        /// The counters as a separate JSON value, since serde cannot read maps with integer keys inside a tagged enum.
        counters: serde_json::Value,
    },
    /// Answer to [`Status::Breakers`].
    Breakers {
        /// All circuit breakers, by name.
        breakers: Vec<breaker::BreakerStatus>,
    },
    /// Answer to [`Status::Health`].
    Health {
        /// Score, metrics and load.
        health: HealthStatus,
    },
    /// Answer to [`Request::Backup`].
    Backup {
        /// The backup.
        backup: Backup,
    },
    /// The request was not done.
    Rejected {
        /// Why not.
        reason: String,
        /// Version in force, if the client expected another one.
        #[serde(default)]
        present: Option<u64>,
        /// Whether the change may still be applied.
        #[serde(default)]
        is_unsure: bool,
    },
}

/// Returns the socket path of a node.
pub fn path(node: &NodeConfig) -> PathBuf {
    node.run_dir.join(format!("{}.sock", node.name))
}
