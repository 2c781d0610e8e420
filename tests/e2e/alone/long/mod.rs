//! The largest cluster, and the largest flow table.

mod million;
mod sixteen_nodes;
