//! The agent's control socket. A client sends one request as a line of JSON and receives one answer.

mod client;
mod server;
mod user;

use std::path::PathBuf;

pub use client::{answer_of, answer_within, ask, ask_within};
pub(crate) use server::listen;

pub use crate::agent::{Answer, Request, Status};
use crate::config::NodeConfig;

/// Returns the socket path of a node.
pub fn path(node: &NodeConfig) -> PathBuf {
    node.run_dir.join(format!("{}.sock", node.name))
}
