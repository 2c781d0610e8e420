//! Partitions of a larger cluster.

mod partition;
