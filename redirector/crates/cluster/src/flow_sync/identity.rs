//! The identity of this node in flow replication. Peers learn from its *incarnation* when it may have lost their flows.

use redirector_ebpf::flow_hash::HashKey;
use redirector_types::node::NodeId;

/// Identity of this node.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// This node's id, 1 to 254.
    pub node: NodeId,
    /// `cluster.id` of the configuration. Batches of other clusters are rejected.
    pub cluster: u32,
    /// Random number. It changes whenever the node may have lost the flows that peers sent.
    pub incarnation: u64,
    /// Key of the flow hash. It is the same on every node.
    pub hash_key: HashKey,
}
