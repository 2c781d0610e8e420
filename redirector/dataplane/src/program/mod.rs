//! Loads the XDP programs, and attaches them to interfaces.

pub mod attach;
pub(crate) mod error;
pub mod host_setup;
pub mod load;
pub mod log;
pub mod offloads;
pub mod other_program;
