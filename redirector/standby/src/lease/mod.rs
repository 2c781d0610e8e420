//! Who is active, without I/O. The simulation runs the same code.
//!
//! ```text
//! instance ─ request: renewal, change ─► each voter ─ answer: view, grant, "the holder is silent" ─► instance
//!                                         └ the leader ─ proposes the change ─► Raft ─► record
//! ```
//!
//! Raft decides who holds the lease, with which token, and which copies are in sync: the [`GroupRecord`]. Renewals need no
//! leader and no disk. Each [`Voter`] grants them for the newest token that it knows, and starts with a new token only
//! after its last grant has ended. An [`Instance`] is active while a majority has granted its token.
//!
//! Two majorities share a voter, so two leases never overlap. That needs clocks whose rates differ by less than 10 %.
//! See Gray and Cheriton, "Leases" (SOSP 1989), and Burrows, "The Chubby lock service" (OSDI 2006), section 2.4.

mod instance;
mod message;
mod record;
#[cfg(test)]
mod tests;
mod voter;

use std::time::Duration;

pub use instance::{Activity, Deadlines, Duty, Follower, Instance, Local};
pub use message::{Answer, Host, Progress, Renewal, Report, Request, View};
pub use record::{Change, CopyId, GroupRecord, Holder, Refusal, Step, Successor, Token};
pub use voter::Voter;

/// The longest lease. A voter that has just started assumes that it has granted one.
pub const LEASE_MAX: Duration = Duration::from_secs(3);
