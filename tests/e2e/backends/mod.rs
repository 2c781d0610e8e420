//! Backends fail, drain, leave and return.

mod dead;
mod downloads;
mod drains;
pub(crate) mod failover_table;
pub(crate) mod new_flows;
mod recovery;
mod removed;
