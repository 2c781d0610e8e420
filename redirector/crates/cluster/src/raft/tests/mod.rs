//! Tests with several Raft nodes.

mod cluster;
mod driver;
mod net;
mod recovery;
mod rest;
mod versions;
mod voters;
