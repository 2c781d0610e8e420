//! Turns the results of health checks into the states of paths, backends and pools.

pub mod down_cause;
pub mod path_state;
pub mod pool_verdict;
pub mod rise_fall;
