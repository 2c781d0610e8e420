//! Raft: the state machine, its log on disk, its messages, and the thread that runs them.

pub mod commands;
pub mod driver;
pub mod log;
pub mod message;
pub mod node;
#[cfg(test)]
mod tests;
