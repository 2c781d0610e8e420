//! Tests with several Raft nodes.

mod cluster;
mod driver;
pub(crate) mod net;
mod recovery;
mod rest;
mod versions;
mod voters;
