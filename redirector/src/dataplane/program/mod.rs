//! Loads the XDP programs, and attaches them to interfaces.

pub mod attach;
pub(crate) mod error;
pub mod host_setup;
pub mod load;
pub(crate) mod log;
pub(crate) mod offloads;
pub(crate) mod other_program;
