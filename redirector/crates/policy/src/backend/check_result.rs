//! The results of a path's health checks, and the reasons for which a path is taken out of use.

use serde::{Deserialize, Serialize};

/// The result of one kind of check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum CheckResult {
    /// The first result is still to come.
    Pending,
    /// There is no such check, or it cannot tell.
    #[default]
    Unknown,
    /// The path works.
    Healthy,
    /// The path does not work.
    Unhealthy,
}

/// Why a path is not used. The number is stored in the maps, so that it survives a restart of the agent; 0 means none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[repr(u64)]
pub enum PathFault {
    /// The end of the path does not reply to heartbeats.
    #[error("its heartbeats went unanswered")]
    Unreachable = 1,
    /// Its interface has no carrier.
    #[error("its interface is missing or has no carrier")]
    NoCarrier,
    #[error("its probes fail")]
    ProbesFail,
    /// The passive check fails.
    #[error("its passive check fails")]
    PassiveCheckFails,
    /// A service at its end does not respond.
    #[error("a service does not respond")]
    ServiceFails,
    /// An earlier agent left it down, for a reason that is not known.
    #[error("it was down before the agent started")]
    DownBefore,
    /// No service at its end responds, not even by a refusal.
    #[error("a service does not respond")]
    HostUnreachable,
}

impl PathFault {
    pub const ALL: [Self; 7] = [
        Self::Unreachable,
        Self::NoCarrier,
        Self::ProbesFail,
        Self::PassiveCheckFails,
        Self::ServiceFails,
        Self::DownBefore,
        Self::HostUnreachable,
    ];

    /// Returns the fault with this number.
    pub fn from_number(number: u64) -> Option<Self> {
        Self::ALL.into_iter().find(|fault| *fault as u64 == number)
    }
}
