//! The identity of this node in flow replication. Peers learn from its *incarnation* when it may have lost their flows.

use redirector_ebpf::flow_hash::HashKey;
use redirector_types::node::NodeId;

use super::placement::View;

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

impl Identity {
    /// Increments the incarnation if headless forwarding ends with this change of the view. Returns whether it did.
    ///
    /// Headless forwarding deletes the copies of flows whose clients close or reconnect. The peers have recorded these
    /// copies, and would not send them again.
    pub(super) fn renew_after_headless(&mut self, before: &View, after: &View) -> bool {
        let has_ended = before.is_headless && !after.is_headless;
        if has_ended {
            // 0 means that the incarnation is unknown.
            self.incarnation = self.incarnation.wrapping_add(1).max(1);
        }
        has_ended
    }
}
