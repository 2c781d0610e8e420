//! Changes of the configuration.

mod history;
mod rejection;
mod safety;
