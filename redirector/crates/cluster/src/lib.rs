//! What agents do together: consensus by Raft, and replication of flows.
//!
//! | module | responsibility |
//! |---|---|
//! | [`raft`] | commits the commands of [`redirector_policy::state`]: the Raft node, its log, and its thread |
//! | [`flow_sync`] | copies flows to their next owners |
//! | [`groups`] | votes on the leases of standby groups |
//!
//! How the agent uses Raft:
//!
//! 1. It gives the transport and the inbox of [`Channel::Consensus`] to [`raft::driver::start`]. A node without peers has
//!    neither: [`raft::driver::Handle::bootstrap`] makes it a cluster of one.
//! 2. It watches [`raft::driver::Handle::state`] and installs each new state as a whole. After a restart the state may be older
//!    than the pinned maps for a moment. The agent never installs a version older than that of the maps.
//! 3. It calls [`raft::driver::Handle::report`] whenever its report changes. Planned steps wait for nothing else.
//! 4. It sends the flows of a slot to all of its ranks that are not down, syncing ones included. The alive bit of a
//!    node stays off until the state lists the node as up.
//! 5. It proposes changes by [`raft::driver::Handle::propose`], on any node. `Apply` carries the pools of its text, computed
//!    by the proposer. So two versions of the agent cannot read the same text differently.
//!
//! [`raft::node::RaftNode`] on [`raft::log::disk::Memory`] and the planner use no clock, no random source of their own and
//! no hash table order. The same seeds and inputs give the same run.
//!
//! [`Channel::Consensus`]: redirector_transport::quic::Channel::Consensus
#![deny(unsafe_code)]

pub mod flow_sync;
#[cfg(test)]
mod golden;
pub mod groups;
pub mod raft;
