//! This node's configuration: the running one, its copy on disk, and the operator's files.

pub(crate) mod active;
mod file;
#[cfg(test)]
mod golden;
mod operator_files;
pub(crate) mod startup;
pub mod store;
pub(crate) mod writer;

use redirector_config::Config;
pub use startup::{MEMBERS_FILE, Prefer, adopt_first_member, load_running};

/// Describes the differences between two configurations, one text each.
pub(crate) fn changes(old: &Config, new: &Config) -> Vec<String> {
    redirector_config::diff(old, new).iter().map(ToString::to_string).collect()
}
