//! What is wrong with a node or its cluster.

pub mod problem;
