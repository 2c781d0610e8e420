//! Reads TOML into the types of a configuration, and reports each error with its place.

mod advice;
pub(crate) mod diagnostic;
pub(crate) mod files;
mod listener;
mod members;
mod pools;
pub(crate) mod reader;
#[cfg(test)]
pub(crate) mod recorder;
pub(crate) mod sections;
pub mod values;
mod vips;
