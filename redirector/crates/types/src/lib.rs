//! The value types that all other crates share, with or without I/O.
#![deny(missing_docs, unsafe_code)]

pub mod net;
pub mod node;
pub mod time;
