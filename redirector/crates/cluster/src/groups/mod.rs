//! A Raft voter's part in standby groups: it grants leases, and proposes changes of the groups' records.
//!
//! A *standby group* runs an application on several nodes, each *instance* under a *supervisor*. Only the instance with
//! the [lease](redirector_policy::lease) is active.
//!
//! ```text
//! supervisor ─ datagram ─► transport ─► service ─► voter ─► response
//!                                                   └─► the leader proposes; a follower forwards, or replaces a late leader
//! ```
//!
//! It runs on the transport's thread, so neither a busy agent nor a dead disk delays a renewal.

mod service;
mod voter;

pub use redirector_policy::lease::status::{GroupStatus, InstanceRole, InstanceStatus};
pub use service::Groups;
pub use voter::{ConsensusTask, GroupVoter, POLL_INTERVAL};
