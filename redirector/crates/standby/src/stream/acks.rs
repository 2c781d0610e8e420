//! Tracks whose acknowledgements the lease holder needs for a change. It does no I/O, so the simulation uses it too.

use std::collections::BTreeMap;

use redirector_types::node::NodeId;

/// The standbys that may be in sync by the committed record, with the last change that each has acknowledged.
#[derive(Debug, Default)]
pub struct Acks(BTreeMap<NodeId, Awaited>);

#[derive(Debug)]
struct Awaited {
    acknowledged: u64,
    is_connected: bool,
}

impl Acks {
    /// Starts with the other copies that were in sync with the previous holder. Sequence numbers start at 1.
    pub fn new(in_sync: impl IntoIterator<Item = NodeId>) -> Self {
        Self(in_sync.into_iter().map(|node| (node, Awaited { acknowledged: 0, is_connected: false })).collect())
    }

    /// Returns whether writers wait for this node. Such a copy must not be resynced: it could be promoted halfway
    /// through.
    pub fn awaits(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Waits for a connected standby from now on. Do this before it is proposed as in sync.
    pub fn add(&mut self, node: NodeId, acknowledged: u64) {
        self.0.insert(node, Awaited { acknowledged, is_connected: true });
    }

    /// Records that a standby has all changes up to a number.
    pub fn acknowledge(&mut self, node: NodeId, sequence: u64) {
        if let Some(awaited) = self.0.get_mut(&node).filter(|awaited| awaited.is_connected) {
            awaited.acknowledged = sequence;
        }
    }

    /// Records that a standby has disconnected. Writers keep waiting for it until [`Self::drop_stale`] removes it.
    pub fn disconnect(&mut self, node: NodeId) {
        if let Some(awaited) = self.0.get_mut(&node) {
            awaited.is_connected = false;
        }
    }

    /// Drops the disconnected standbys that cannot be promoted any more. Returns whether there were any.
    pub fn drop_stale(&mut self, may_be_in_sync: impl Fn(NodeId) -> bool) -> bool {
        let before = self.0.len();
        self.0.retain(|node, awaited| awaited.is_connected || may_be_in_sync(*node));
        self.0.len() < before
    }

    /// Returns whether the change with this number is replicated.
    pub fn is_replicated(&self, sequence: u64) -> bool {
        self.0.values().all(|awaited| awaited.acknowledged >= sequence)
    }
}
