//! Turns the results of health checks into the states of backends and pools.
//!
//! ```text
//! states of paths ─► findings ───────────────────┐                  ┌─► Overlay: health state for the maps
//! configuration ─► catalog ──────────────────────┼─► BackendRecord ─┼─► BackendReport: this node's vote
//! committed state ─► pool_verdict ───────────────┘                  └─► Summary: events and `status`
//! ```
//!
//! [`BackendPolicy::step`] runs all of this from `findings` on. [`record`] has a drawing of a backend's states, and
//! [`verdict`] a table of their effects.

pub mod catalog;
pub mod check_failure;
pub mod check_result;
mod decision;
pub mod drain;
mod ejections;
pub mod findings;
mod input;
mod outages;
pub mod overlay;
mod policy;
mod pool_overrides;
pub mod pool_verdict;
pub mod record;
pub mod summary;
pub mod trust;
pub mod verdict;

pub use catalog::{BackendId, PoolId, ServiceId};
pub use input::PolicyInput;
pub use policy::BackendPolicy;
