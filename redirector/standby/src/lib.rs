//! Hot standby for applications: at most one instance of a *group* is active, and the others have its state.
//!
//! ```text
//!            voters: agents and witnesses, with the committed record
//!               ▲ lease                                  ▲ is the holder silent?
//! application ─ supervisor (active) ══ changes, QUIC ══► supervisor (standby) ─ application
//!    └ socket ─► checkpoints                               checkpoints
//!    └ FUSE ───► plain files                               plain files
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | [`lease`] | who is active, and which copies are in sync; without I/O |
//! | [`stream`] | the numbered changes of the active instance, and when they count as replicated |
//! | `checkpoints`, `files` | the two kinds of state |
//! | `replication` | both ends of a connection between two instances |
//! | `application` | starts, promotes, demotes and kills the application |
//! | `supervisor` | connects all of them |
//!
//! Certificates and probes come from the caller, as [`Credentials`] and [`SignOfLife`].
#![deny(missing_docs, unsafe_code)]

mod application;
mod checkpoints;
mod error;
mod files;
pub mod lease;
mod network;
mod replication;
pub mod stream;
mod supervisor;

pub use application::{Program, SignOfLife, StandbyMode};
pub use error::Error;
pub use network::Credentials;
pub use supervisor::{Settings, run};
