//! The cluster's rules. Nothing here reads a clock, a socket, a disk or a map: the caller passes events and the time.
//!
//! | module | decides or defines |
//! |---|---|
//! | [`state`] | the committed state, and the effect of each command |
//! | [`planner`], [`raft_status`] | what the leader proposes, and what it knows about Raft |
//! | [`slots`], [`maglev`] | which node owns a flow, and which backend gets it |
//! | [`change`], [`upgrade`] | which changes of the configuration are safe; a member's steps in an upgrade |
//! | [`backend`] | which backends are used |
//! | [`flow_expiry`] | how long a flow table keeps connections that may not exist |
//! | [`vip_plan`] | the planned holders of each VIP |
//! | [`lease`] | which instance of a standby group is active |
//! | [`lifecycle`] | when a supervised application is started, promoted, demoted and killed |
//! | [`event`] | the changes that the event log, hooks and the outage log subscribe to |
//! | [`codec`], [`version`] | the frame of all that is stored or sent, and its version |
#![deny(unsafe_code)]

pub mod access;
pub mod backend;
pub mod change;
pub mod codec;
pub mod dial_failure;
pub mod event;
pub mod flow_expiry;
pub mod hook_outbox;
pub mod lease;
pub mod lifecycle;
pub mod maglev;
pub mod planner;
pub mod raft_status;
pub mod slots;
pub mod state;
pub mod summary;
pub mod upgrade;
pub mod version;
pub mod vip_plan;
