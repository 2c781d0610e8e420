//! The part of the committed state that voters send to a [standby group](super)'s instances. Its layout is frozen.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::record::GroupRecord;

/// What an instance needs from the committed state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    pub record: GroupRecord,
    /// Length of the lease.
    pub lease: Duration,
    /// UDP port at which its supervisors listen for each other.
    pub port: u16,
    /// The voters, with the addresses of their agents.
    pub voters: BTreeMap<NodeId, SocketAddr>,
    /// The nodes that run an instance.
    pub hosts: BTreeMap<NodeId, Host>,
}

/// A node that runs an instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    pub name: String,
    pub address: IpAddr,
    /// Whether it drains or does not serve. Its instance is active only if no other one can be.
    pub is_last_resort: bool,
    /// Whether it is a last resort because its node or its backend drains. Otherwise it may only have booted.
    pub is_draining: bool,
}
