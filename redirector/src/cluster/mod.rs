//! Consensus between the agents, by Raft: members, configuration, slot owners, pool migrations and VIP holders.
//!
//! This module decides what is committed. It does not install anything in the data plane. Its parts, from the inside:
//!
//! | part | purpose |
//! |---|---|
//! | [`state`] | the committed state, and the effect of each command; a pure function of the log |
//! | [`raft_node`] | Raft without I/O: messages, proposals and ticks in, actions out |
//! | [`log`], [`disk`], [`redb`] | persistent records, each with a checksum |
//! | [`wire`], [`frame`] | formats of everything stored or sent |
//! | [`planner`] | what the leader proposes by itself; without I/O |
//! | [`driver`] | the consensus thread, and the agent's handle to it |
//!
//! What the agent does:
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
//! [`raft::node::RaftNode`] on [`raft::log::disk::Memory`] and [`planner::Planner`] use no clock, no random source of their own and
//! no hash table order. The same seeds and inputs give the same run.
//!
//! [`Channel::Consensus`]: crate::cluster::transport::Channel::Consensus

pub mod codec;
pub mod flow_sync;
#[cfg(test)]
pub(crate) mod golden;
pub mod groups;
pub(crate) mod join;
pub mod peers;
pub mod pki;
pub(crate) mod planner;
pub mod raft;
pub mod state;
pub mod transport;
pub mod version;
