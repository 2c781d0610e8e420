//! The agent: one task that drives a [`Node`](redirector_node::Node) on a real host. Forwarding does not depend on it.
//!
//! ```text
//! netlink (next hops, links) ─┐
//! control socket (apply) ─────┼─► agent ─► maps
//! timers (peers, GC) ─────────┘
//! ```
//!
//! When the agent stops, the data plane keeps forwarding. The next agent adopts it.
#![deny(unsafe_code)]

mod change;
pub mod config;
mod credentials;
mod daemon;
pub mod data_dir;
mod dns;
pub mod drill;
mod error;
pub mod event_log;
pub mod history;
mod hooks;
mod host;
mod join;
pub mod logging;
pub mod member;
mod moment;
mod reconcile;
pub mod request;
mod speedup;
pub mod upgrade;
mod vip;
pub mod witness;

pub use daemon::{Loaded, load_alone, run};
pub use reconcile::host_check::check_host;
pub use redirector_health::backend::checker::status::PathStatus;
pub use redirector_health::backend::status::BackendStatus;
pub use redirector_health::shedding::shedder::LoadStatus;
pub use redirector_node::path_health::passive_check::PassiveCheckStatus;
pub use redirector_policy::backend::drain::DrainStatus;
pub use request::applied::{Durability, LaggingNode};
pub use request::drill::DrillOptions;
pub use request::liveness_status::{LinkStatus, LivenessStatus, PeerStatus};
pub use request::{Handle, HealthStatus, PeerResponse, Status};
pub use vip::floating::eviction_watcher::watch_evictions;
