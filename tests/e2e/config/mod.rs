//! Changes of the configuration.

mod history;
mod rejection;
mod removals;
mod safety;
