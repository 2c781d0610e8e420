//! Hot standby for applications: at most one instance of a *group* is active, and the others have its state.
//!
//! ```text
//!            voters: agents and witnesses, with the committed record
//!               ▲ lease                                  ▲ is the holder unreachable?
//! application ─ supervisor (active) ══ changes, QUIC ══► supervisor (standby) ─ application
//!    └ socket ─► checkpoints                               checkpoints
//!    └ FUSE ───► plain files                               plain files
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | [`stream`] | the numbered changes of the active instance, and when they count as replicated |
//! | `checkpoints`, `files` | the two kinds of state |
//! | `replication` | both ends of a connection between two instances |
//! | `application` | starts, promotes, demotes and kills the application, also one without a group |
//! | `supervisor` | connects all of them |
//!
//! [`redirector_policy::lease`] decides who is active. Certificates and probes ([`LivenessCheck`]) come from the caller.
#![deny(unsafe_code)]

mod application;
mod checkpoints;
mod error;
mod files;
mod fuzz;
mod network;
mod replication;
pub mod stream;
mod supervisor;

pub use application::{Application, LivenessCheck, Program, StandbyMode};
pub use error::Error;
pub use fuzz::fuzz;
pub use supervisor::{Settings, run};
