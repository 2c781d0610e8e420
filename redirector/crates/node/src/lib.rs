//! The rules that one node follows. Nothing here reads a clock, a socket or a disk, or starts a thread: the caller passes
//! events and the time, and the maps behind the traits of [`redirector_tables`].
//!
//! [`Node`] runs these modules in one fixed order. The agent and the simulation both drive it.
//!
//! | module | decides |
//! |---|---|
//! | [`heartbeats`] | which peers are alive |
//! | [`record`] | whether this node may serve |
//! | [`path_health`] | which paths and backends are used |
//! | [`ownership`] | which slot table this node uses; start here to follow the failover of a peer |
//! | [`shedding`] | the shed level, and this node's share of the slots |
//! | [`eligibility`] | whether this node keeps its traffic, or leaves it to peers that serve better |
//! | [`addresses`] | which VIPs this node holds |
//! | [`configuration`] | when an unconfirmed configuration is reverted |
//!
//! The rules that all nodes apply alike, and those of the leader, are in [`redirector_policy`].
#![deny(unsafe_code)]

pub mod addresses;
pub mod committed_view;
pub mod configuration;
pub mod eligibility;
pub mod flap_damping;
pub mod flow_report;
pub mod flow_sync;
pub mod heartbeats;
mod machine;
pub mod ownership;
pub mod path_health;
pub mod record;
pub mod shedding;

pub use machine::Node;
pub use machine::context::{Context, MapTypes, RaftView};
pub use machine::events::{Published, SETTLING_TIME};
pub use machine::input::{CommittedState, Input, Installed, Measurement};
pub use machine::output::{DueMeasurements, Output};
pub use machine::timers::{TICK_INTERVAL, Timer};
