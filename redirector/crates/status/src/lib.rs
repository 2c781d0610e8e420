//! What the operator is told.
#![deny(missing_docs, unsafe_code)]

pub mod problem;
pub mod snapshot;
pub mod upgrade;
