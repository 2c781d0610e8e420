//! Changes of the configuration: from the operator's request to the running version.

pub(crate) mod active;
pub(crate) mod applied;
pub(super) mod canary;
pub mod error;
mod file;
#[cfg(test)]
mod golden;
pub mod managed;
mod operator_files;
pub(crate) mod outcome;
pub(crate) mod preflight;
mod propose;
mod revert;
pub(crate) mod rollback;
pub(crate) mod startup;
pub mod store;
mod traffic;
pub(crate) mod warnings;
pub(crate) mod writer;

pub use startup::{MEMBERS_FILE, load_running};
