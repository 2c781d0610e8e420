//! Open connections stay on their backends.

pub(crate) mod idle;
mod pool_changes;
pub(crate) mod replicated;
