//! Why a change of the configuration is rejected.

use std::net::IpAddr;

use redirector_base::netlink;
use redirector_cluster::raft::driver::ProposeError;
use redirector_config::{ConfigVersion, Diagnostics, EditError, ManagedError};
use redirector_dataplane::program::host_setup::HostSetupError;
use redirector_dataplane::program::load::LoadError;
use redirector_health::backend::probe::files::ProbeFileError;
use redirector_health::doctor::latency_check::LatencyCheckError;
use redirector_policy::change::{HistoryError, UnsafeChange};
use redirector_policy::state::CommandError;
use redirector_tables::desired::CompileError;
use redirector_tables::error::MapsError;

/// Why a change was not applied. The maps are unchanged, except after a failed write to a map.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    /// The history has no version for the request.
    #[error(transparent)]
    History(#[from] HistoryError),
    /// An operator wants to move another kind of address.
    #[error("{0} is not a floating VIP: `redirector get vips` lists them")]
    NotFloating(IpAddr),
    /// An operator wants to move a floating VIP to a node that may not hold it.
    #[error("{0} is not among the `nodes` of VIP {1}: add it there first")]
    NotListed(String, IpAddr),
    /// The configuration is invalid.
    #[error(transparent)]
    Mistakes(#[from] Diagnostics),
    /// An object cannot be changed.
    #[error(transparent)]
    Edit(#[from] EditError),
    /// The objects of a controller are invalid, or conflict with the configuration.
    #[error(transparent)]
    Managed(#[from] ManagedError),
    /// Another change came first.
    #[error(
        "the running configuration is version {present}, not {expected}: check `redirector apply FILE --dry-run` again"
    )]
    Version { present: ConfigVersion, expected: ConfigVersion },
    /// An edited file lacks changes that were made elsewhere.
    #[error(
        "nothing was changed: {file} would undo changes that were made elsewhere:\n{}\n\
         To keep them, add them to the file, or make your edits again in a new one: `redirector get config`. To undo \
         them, run `redirector apply {file}`",
        undone.join("\n")
    )]
    Undoes { file: String, undone: Vec<String> },
    /// The node runs its file instead of the committed configuration.
    #[error(
        "this node runs {file}, since the committed version {version} does not fit its node file: correct that file and \
         restart the agent, or run `redirector apply {file}`"
    )]
    Provisional { file: String, version: ConfigVersion },
    /// The change would harm the running cluster.
    #[error(transparent)]
    Unsafe(#[from] UnsafeChange),
    /// The configuration would leave the voters without a quorum.
    #[error(
        "the other voters would have no quorum without it, since {0} does not respond. If half of the members or more \
         are lost for good, name them all to `redirector unsafe-recover --remove`. Otherwise remove {0} first, or bring \
         it back"
    )]
    LosesQuorum(String),
    /// A node that should be lost responds.
    #[error(
        "nothing was changed: {0} answers heartbeats, so it is not lost: `redirector get nodes` says what is wrong"
    )]
    NotLost(String),
    /// This node cannot ask the others.
    #[error("{0}: correct this, and restart the agent")]
    NoMessaging(String),
    /// A new CA needs all members.
    #[error("{0} is not connected, and would be locked out: start it, or remove it by `redirector remove member {0}`")]
    NotConnected(String),
    /// A new CA cannot be stored.
    #[error("cannot create a new CA")]
    Ca(#[from] redirector_transport::pki::Error),
    /// This node has been removed.
    #[error("this node is not a member of the cluster any more: run the command on another node")]
    NotAMember,
    /// A section that only `run` reads has changed.
    #[error(
        "`[{0}]` differs from that of this running node. To change it, edit the file that `run` reads, and restart. To \
         apply a file of another node, delete [node], [[interface]] and its other own tables from it"
    )]
    Own(&'static str),
    /// This host cannot run the configuration.
    #[error(transparent)]
    Compile(#[from] CompileError),
    /// The heartbeats need more precise timers than this host has.
    #[error("`heartbeat` needs precise timers: measure them with `redirector doctor`, or set it to \"fast\"")]
    Timers(#[from] LatencyCheckError),
    /// This host lacks a file that a probe needs.
    #[error(transparent)]
    ProbeFile(#[from] ProbeFileError),
    /// The kernel rejects a program that the configuration needs.
    #[error(transparent)]
    Program(#[from] Box<LoadError>),
    /// A map cannot be read or written.
    #[error(transparent)]
    Maps(#[from] MapsError),
    /// The host cannot be prepared for a backend on this node.
    #[error(transparent)]
    HostSetup(#[from] HostSetupError),
    /// The kernel's list of interfaces cannot be read.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// The data directory cannot be written.
    #[error("the change is not applied: cannot write it to the data directory")]
    Disk(#[from] std::io::Error),
    /// Another node cannot run the configuration.
    #[error("nothing was changed: the configuration is incompatible with {node}: {reason}")]
    Incompatible { node: String, reason: String },
    /// The cluster rejected the change, or did not decide.
    #[error(transparent)]
    Consensus(#[from] ProposeError),
    /// There is no cluster that could commit the change.
    #[error(
        "this node is not in a cluster yet: run `redirector init` on one of its nodes. If there is a cluster, the \
         agent's log says why this node cannot join"
    )]
    NoCluster,
}

impl ApplyError {
    /// Returns the running version, if the client expected another one.
    pub(crate) fn present(&self) -> Option<ConfigVersion> {
        match self {
            Self::Version { present, .. } => Some(*present),
            Self::Consensus(ProposeError::Rejected(
                CommandError::Version { present, .. } | CommandError::Revision { present },
            )) => Some(*present),
            _ => None,
        }
    }
}
