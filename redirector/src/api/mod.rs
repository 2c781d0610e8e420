//! The API: HTTP and JSON on the agent's control socket.
//!
//! ```text
//! curl, commands ─► server ─► access ─► routes ─► agent::Handle
//!                                         │          ▲
//!               commands as root ───────► view, why ─┴─► maps
//! ```
//!
//! A [`view`] is a read-only report, such as the list of backends. `GET /v1/openapi.json` describes all routes. The
//! read-only TCP listener in `web` serves most views too, the metrics and the console.

mod access;
mod client;
pub(crate) mod inspect;
mod metrics;
mod problem;
mod routes;
mod server;
pub(crate) mod trace;
mod types;
pub mod view;
mod web;
#[allow(rustdoc::broken_intra_doc_links, reason = "the schema of the API shows an IPv6 address in brackets")]
pub mod why;

use std::path::PathBuf;

pub use client::{Client, ClientError};
pub use problem::Problem;
use redirector_config::NodeConfig;
pub(crate) use server::listen;
pub use types::{Changed, Configuration, DrainState, DrillReport, Version};
pub(crate) use types::{
    Confirmation, DrainOptions, Edits, MovedVip, Recovery, Replacement, Rollback, Switchover, UpgradeOptions,
    duration_text, time_within,
};

/// Marks a cached response, served because the agent is busy. The value is its age in milliseconds.
const AGE_HEADER: &str = "redirector-age-ms";

/// Returns the socket path of a node.
pub fn path(node: &NodeConfig) -> PathBuf {
    node.run_dir.join(format!("{}.sock", node.name))
}
