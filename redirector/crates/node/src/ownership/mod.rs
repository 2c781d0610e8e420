//! Ownership: a peer fails, and the ownership map is rewritten.
//!
//! Each flow hashes to a slot. The slot table, or ownership map, ranks the nodes for each slot. The first rank that is
//! alive owns the slot's flows, and the other ranks have copies. When a peer fails:
//!
//! 1. **Packets fail over.** The kernel timer misses the peer's heartbeats and clears its alive bit; see
//!    [`redirector_ebpf::peer_liveness`]. From then on, [`redirector_ebpf::pipeline::owner`] skips the peer. No packet
//!    waits for the steps below. They make the change permanent, and restore the copies.
//! 2. **The agent notices.** In its next tick, the [controller](crate::heartbeats::controller) reads the
//!    bit, and the [failure detector](crate::heartbeats::detector) suspects the peer.
//! 3. **It reports to the leader.** [`Reconciler::report`] says which peers this node suspects, and which state it has
//!    applied.
//! 4. **The leader decides.** From the reports of all nodes, the [planner](redirector_policy::planner) proposes that the
//!    peer is down.
//! 5. **The cluster commits.** Each node applies the command to its [committed state](redirector_policy::state), in
//!    which the next ranks take the peer's slots.
//! 6. **Each node rewrites its map.** The [`reconciler`] takes the slots from the new state, and
//!    [`redirector_tables::committed::follow`] replaces the slot table atomically. A node that was isolated first hands
//!    its flows over; see [`Reconciler::should_defer`].
//! 7. **Flows get new copies.** The next tick passes the new table to [flow sync](crate::flow_sync).
//! 8. **The result is checked.** The [`audit`] compares the maps with the committed state and with the peers' digests,
//!    and repairs them.
//!
//! [`Reconciler::report`]: reconciler::Reconciler::report
//! [`Reconciler::should_defer`]: reconciler::Reconciler::should_defer

pub mod audit;
pub mod reconciler;
