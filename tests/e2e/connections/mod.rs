//! Open connections stay on their backends.

mod idle;
mod pool_changes;
mod replicated;
