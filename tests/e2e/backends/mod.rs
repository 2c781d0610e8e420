//! Backends fail, drain, leave and return.

mod by_name;
mod dead;
mod downloads;
mod drains;
mod failover_table;
mod new_flows;
mod recovery;
mod removed;
mod schedulers;
