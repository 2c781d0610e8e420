//! Changes of the configuration.

mod rejection;
mod safety;
