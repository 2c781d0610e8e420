//! What agents ask each other about configurations.

use std::collections::BTreeSet;
use std::net::IpAddr;

use redirector_base::net::arp_nd::packet::Mac;
use redirector_config::ConfigVersion;
use redirector_policy::state::ContentChange;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use crate::rates::RateSample;

/// A request to another node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those that the text names")]
pub enum ConfigRequest {
    /// Whether the node could apply a change of the committed version `base`. `force` allows it to remove services
    /// that have traffic.
    Check { base: ConfigVersion, change: ContentChange, force: bool },
    /// Which version is running.
    Version,
}

/// The response of a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigResponse {
    /// The running version.
    pub(crate) version: ConfigVersion,
    /// Why the node cannot run the configuration, or why a newer version is not applied.
    pub(crate) problem: Option<String>,
    /// Whether its vote does not count for changes: it cannot write to its disk, or consensus does not run.
    pub(crate) cannot_vote: bool,
    /// Nodes that it does not reach by heartbeats.
    pub(crate) suspects: BTreeSet<NodeId>,
    /// Faults that another node, or this one, makes up for. Each continues a sentence that starts with its name.
    pub(crate) partial_failures: Vec<String>,
    /// Whether some nodes lack flows that it must send them.
    pub(crate) has_unsynced_flows: bool,
    /// The MAC addresses with which it answers for VIPs.
    pub(crate) macs: BTreeSet<Mac>,
    /// The first IP addresses of each of its interfaces. A controller must not assign them.
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// Its latest rates, which its peers keep in case it dies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) rates: Vec<RateSample>,
}
