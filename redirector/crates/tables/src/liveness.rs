//! Access to the maps of peer failure detection, which the agent shares with XDP and the kernel timer.
//!
//! The agent marks a peer alive by writing a new *alive epoch*. The timer suspects the peer by storing that epoch in
//! the peer's *suspect latch*, so the peer stays suspect until the agent writes another epoch.

use redirector_ebpf::abi::NODES;
use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::liveness::{
    HeartbeatConfig, LinkRx, LinkTx, LocalStatus, SuspectLatch, TrackedPeer, TrackedPeerCell,
};
use redirector_types::node::NodeId;

use crate::error::MapsError;

/// State of peer monitoring: configuration, heartbeat counters and the results of the kernel timer. In maps, or in
/// memory for tests.
pub trait LivenessTables {
    /// Returns the heartbeat configuration.
    fn heartbeat_config(&self) -> Result<HeartbeatConfig, MapsError>;

    /// Writes the heartbeat configuration.
    fn set_heartbeat_config(&mut self, config: &HeartbeatConfig) -> Result<(), MapsError>;

    /// Returns the status that this node sends in its heartbeats.
    fn local_status(&self) -> &LocalStatus;

    /// Returns the counters of heartbeats sent to a node over an interface.
    fn link_tx(&self, node: NodeId, interface: u8) -> &LinkTx;

    /// Returns the record of heartbeats received from a node over an interface.
    fn link_rx(&self, node: NodeId, interface: u8) -> &LinkRx;

    /// Returns a node's suspect latch.
    fn latch(&self, node: NodeId) -> &SuspectLatch;

    /// Returns the alive bits of all nodes.
    fn alive(&self) -> NodeSet;

    /// Returns the nodes that are not [fit](redirector_ebpf::pipeline::owner).
    fn unfit(&self) -> NodeSet;

    /// Returns entry `index` of the list of tracked peers.
    fn tracked_peer(&self, index: usize) -> &TrackedPeerCell;

    /// Returns a node's entry in the list of tracked peers, with its index.
    fn find_tracked_peer(&self, node: NodeId) -> Option<(usize, TrackedPeer)> {
        let mut peers = (0..NODES).map(|index| (index, TrackedPeer::of(self.tracked_peer(index).word.load())));
        peers.find(|(_, peer)| peer.node == node.0 && node != NodeId::NONE)
    }

    /// Returns whether a node was marked alive and the timer has not suspected it since. The alive bit follows in the
    /// timer's next round.
    fn is_marked_alive(&self, node: NodeId) -> bool {
        let alive_epoch =
            self.find_tracked_peer(node).map_or(0, |(_, tracked_peer)| u64::from(tracked_peer.alive_epoch));
        alive_epoch != 0 && self.latch(node).alive_epoch.load() != alive_epoch
    }

    /// Tracks exactly these nodes, given as (node, interface bits, preferred interface). Nodes that are tracked already
    /// keep their index and alive epoch. Returns the length of the list.
    fn track_peers(&self, nodes: &[(NodeId, u16, u8)]) -> u32 {
        for index in 0..NODES {
            let current = TrackedPeer::of(self.tracked_peer(index).word.load());
            if current.node != 0 && !nodes.iter().any(|(node, ..)| *node == NodeId(current.node)) {
                self.tracked_peer(index).word.store(0);
            }
        }
        for &(node, interfaces, preferred_interface) in nodes {
            let free = || (0..NODES).find(|index| self.tracked_peer(*index).word.load() == 0);
            let current = self.find_tracked_peer(node);
            let Some(index) = current.map(|(index, _)| index).or_else(free) else { continue };
            let alive_epoch = current.map_or(0, |(_, tracked_peer)| tracked_peer.alive_epoch);
            let peer = TrackedPeer { node: node.0, ports: interfaces, preferred_interface, alive_epoch };
            self.tracked_peer(index).word.store(peer.word());
        }
        (0..NODES).rev().find(|index| self.tracked_peer(*index).word.load() != 0).map_or(0, |index| index as u32 + 1)
    }

    /// Marks a node alive with this incarnation, by writing a new alive epoch. Without an incarnation, clears its alive
    /// state.
    fn set_alive(&self, node: NodeId, incarnation: Option<u32>) {
        let Some((index, tracked_peer)) = self.find_tracked_peer(node) else { return };
        let cell = self.tracked_peer(index);
        let alive_epoch = match incarnation {
            None => 0,
            Some(incarnation) => {
                cell.incarnation.store(u64::from(incarnation));
                // The new epoch must differ from latched epochs, and from 0.
                (self.latch(node).alive_epoch.load() as u32).max(tracked_peer.alive_epoch).wrapping_add(1).max(1)
            }
        };
        cell.word.store(TrackedPeer { alive_epoch, ..tracked_peer }.word());
    }
}
