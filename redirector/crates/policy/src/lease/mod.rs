//! The lease protocol that elects the active instance of a standby group. Without I/O, so the simulation runs it too.
//!
//! A *standby group* runs one application on several nodes. On each node, a supervisor runs one *instance* of it, with
//! a *copy* of its state: checkpoints and replicated files. Only the *holder* of the lease may be active.
//!
//! ```text
//! instance ─ request: renewal, change ─► each voter ─ response: view, grant, "the holder timed out" ─► instance
//!                                         └ the leader ─ proposes the change ─► Raft ─► record
//! ```
//!
//! Raft decides who holds the lease, with which fencing token, and which copies are in sync: the [`GroupRecord`].
//! Renewals need no leader and no disk. Each [`Voter`] grants them for the newest token that it knows, and starts with
//! a new token only after its last grant has ended. An [`Instance`] is active while a quorum has granted its token.
//!
//! A copy is in sync only while its supervisor runs. After a restart, its [`History`] decides: see [`recoverable`].
//!
//! Two quorums share a voter, so two leases never overlap. That needs clocks whose rates differ by less than 10 %.
//! See Gray and Cheriton, "Leases" (SOSP 1989), and Burrows, "The Chubby lock service" (OSDI 2006), section 2.4.

mod choices;
mod history;
mod instance;
mod message;
mod record;
mod recovery;
pub mod status;
#[cfg(test)]
mod tests;
mod token;
mod view;
mod voter;

pub use choices::describe_choices;
pub use history::{History, Origin, Position};
pub use instance::{Activity, Deadlines, Duty, Follower, Instance, Local};
pub use message::{Progress, Renewal, Report, Request, Response};
pub use record::{Change, CopyId, Force, GroupRecord, Holder, Refusal, Step, Successor};
pub use recovery::{Condition, Copies, FileState, NoRecovery, recoverable};
pub use token::Token;
pub use view::{Host, View};
pub use voter::Voter;
