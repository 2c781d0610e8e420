//! Turns the results of health checks into the states of paths, backends and pools.
//!
//! ```text
//! checks ─► rise_fall ─► path_state ─► findings ─┐                  ┌─► Overlay: what the maps shall hold
//! configuration ─► catalog ──────────────────────┼─► BackendRecord ─┼─► BackendReport: this node's vote
//! committed state ─► pool_verdict ───────────────┘                  └─► Summary: events and `status`
//! ```
//!
//! [`BackendPolicy::step`] runs all of this from `findings` on. [`record`] has a drawing of a backend's states.

pub mod catalog;
mod decision;
pub mod down_cause;
pub mod drain;
mod drain_estimate;
pub mod findings;
mod input;
pub mod overlay;
pub mod path_state;
mod policy;
mod pool_overrides;
pub mod pool_verdict;
pub mod record;
pub mod rise_fall;
pub mod summary;
pub mod trust;

pub use catalog::{BackendId, PoolId, ServiceId};
pub use input::PolicyInput;
pub use policy::BackendPolicy;
