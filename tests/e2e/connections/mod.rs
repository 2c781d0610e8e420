//! Open connections stay on their backends.

mod canary;
mod idle;
mod moving_routes;
mod pool_changes;
mod replicated;
