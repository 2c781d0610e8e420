//! Property tests of the packet logic.

mod arithmetic;
mod bytes;
mod changed_pools;
mod fast_path;
mod flow_table;
mod forwarding;
mod growth;
mod hash;
mod liveness;
mod migration;
mod paths;
mod tracking;
