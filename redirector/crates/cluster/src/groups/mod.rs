//! What an agent or a witness does for groups: it grants leases, and has the changes of their records committed.
//!
//! ```text
//! supervisor ─ datagram ─► transport ─► service ─► voter ─► response
//!                                                   └─► the leader proposes; a follower forwards, or replaces a late leader
//! ```
//!
//! It runs on the transport's thread, so neither a busy agent nor a dead disk delays a renewal.

mod service;
mod status;
mod voter;

pub use service::Groups;
pub use status::{GroupStatus, InstanceRole, InstanceStatus};
pub use voter::{ConsensusTask, GroupVoter, POLL_INTERVAL};
