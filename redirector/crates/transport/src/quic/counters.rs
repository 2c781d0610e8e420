//! Counters of the transport.

use std::collections::{BTreeMap, BTreeSet};

use redirector_config::ConfigVersion;
use redirector_policy::dial_failure::DialFailure;
use redirector_policy::version::ClusterVersion;
use redirector_types::node::NodeId;
use serde::Serialize;

/// All counters of the transport.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counters {
    /// Counters by node id.
    pub peers: BTreeMap<NodeId, PeerCounters>,
    /// Nodes of this cluster that are not members here, and tried to connect in the last 10 s.
    pub unlisted: BTreeSet<NodeId>,
    /// Incoming connections that failed because either node rejected the other's certificate, or because the peer is
    /// not a member.
    pub unknown_senders: u64,
    /// Incoming connections rejected because too many handshakes were running.
    pub over_limit: u64,
}

/// Counters of one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PeerCounters {
    pub connected: bool,
    /// Whether the peer said at the last attempt to connect that this node is not a member.
    pub refuses_this_node: bool,
    /// The peer's committed version of the configuration at its last refusal.
    pub refused_at_version: Option<ConfigVersion>,
    /// The newest version that both nodes support; `None` without a connection.
    pub version: Option<ClusterVersion>,
    /// Whether the last attempt to connect failed because there is no such version.
    pub has_no_common_version: bool,
    /// Why the last attempt to connect has failed. `None` if there was a connection since.
    pub dial_failure: Option<DialFailure>,
    /// Connections established by either node.
    pub connections: u64,
    /// Messages not sent: peer disconnected, queue full, message too long, or connection lost.
    pub dropped: u64,
    /// Attempts to connect that failed because either node rejected the other's certificate.
    pub rejected_certificates: u64,
    /// Bad frames received: truncated, too long, invalid, or of an unknown version.
    pub damaged_frames: u64,
}
