//! Reads TOML into the types of a configuration, and reports each error with its place.

mod advice;
mod cluster;
pub(crate) mod diagnostic;
pub(crate) mod files;
mod listener;
mod members;
pub(crate) mod node;
mod pools;
pub(crate) mod probe;
pub(crate) mod reader;
#[cfg(test)]
pub(crate) mod recorder;
pub(crate) mod sections;
mod services;
pub(crate) mod syntax;
pub mod values;
mod vips;
