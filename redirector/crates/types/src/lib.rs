//! The value types that all other crates share, with or without I/O.
#![deny(unsafe_code)]

pub mod net;
pub mod node;
pub mod time;
