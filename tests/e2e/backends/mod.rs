//! Backends fail, drain, leave and return.

mod dead;
mod downloads;
mod drains;
mod failover_table;
mod new_flows;
mod recovery;
mod removed;
