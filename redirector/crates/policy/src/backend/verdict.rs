//! The verdict on a backend. Each check gives one, and all effects on flows and on `status` follow from it.
//!
//! | verdict | new flows | open TCP connections | `status` |
//! |---|---|---|---|
//! | up | yes | stay | |
//! | busy | only if no backend is up | stay | a problem if it lasts |
//! | not ready | no | stay | a problem, unless the probe selects a role |
//! | down | no | are reset after some seconds | a problem |
//!
//! A pool with `one_active` switches for the last two. The methods of [`BackendVerdict`] have the further effects.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The verdict on a backend, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BackendVerdict {
    /// It passes its checks.
    Up,
    /// It responds, but is at its limit.
    Busy,
    /// Its host responds, but a check fails.
    NotReady(ServerState),
    /// Its host does not respond.
    Down,
}

/// What is known about the server of a backend that is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ServerState {
    /// It gives an unexpected response, or only the port of its probe is filtered.
    Unhealthy,
    /// Its heartbeats, ports or probes time out, but other packets on the same path do not.
    Stalled,
    /// Its ports are closed: the application has ended.
    Refusing,
    /// Nothing responds through its path, but its host is alive. A firewall may drop only the checks.
    Filtered,
}

impl BackendVerdict {
    /// Returns whether the server still works. Its tracked UDP flows stay then, and it may only have another role.
    pub fn does_server_respond(self) -> bool {
        self <= Self::NotReady(ServerState::Unhealthy)
    }

    /// Returns whether the server may still accept clients. A pool that fails open uses others only as a last resort.
    pub fn may_serve(self) -> bool {
        self <= Self::NotReady(ServerState::Stalled)
    }

    /// Returns whether clients would be refused. They wait for a restart if no other backend is left.
    pub fn is_refusal(self) -> bool {
        self == Self::NotReady(ServerState::Refusing)
    }

    /// Returns whether packets to the server seem to be lost.
    pub fn is_timeout(self) -> bool {
        self.is_unreachable() || self == Self::NotReady(ServerState::Stalled)
    }

    /// Returns whether nothing responds through the path. That may be this node's own fault.
    pub fn is_unreachable(self) -> bool {
        matches!(self, Self::NotReady(ServerState::Filtered) | Self::Down)
    }
}

impl fmt::Display for BackendVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Up => "up",
            Self::Busy => "busy",
            Self::NotReady(_) => "not ready",
            Self::Down => "down",
        })
    }
}
