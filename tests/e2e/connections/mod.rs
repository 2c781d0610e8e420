//! Open connections stay on their backends.

mod canary;
mod fenced;
mod idle;
mod pool_changes;
mod replicated;
