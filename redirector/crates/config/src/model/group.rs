//! The settings of `[pool.group]`: the pool's backends are the instances of one application, and one of them is active.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::text_form;
use crate::parse::reader::Reader;

/// The longest lease that a group may configure.
pub const LEASE_MAX: Duration = Duration::from_secs(30);

/// A shorter lease would end during an ordinary pause of a busy host.
const LEASE_MIN: Duration = Duration::from_millis(100);

const STANDARD_LEASE: Duration = Duration::from_millis(500);
/// The default lease if heartbeats detect a dead node within [`LEASE_MIN`].
const FAST_LEASE: Duration = Duration::from_millis(200);

/// The settings of `[pool.group]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupConfig {
    /// UDP port at which the supervisors listen for each other.
    pub port: u16,
    /// Length of the lease. `None`: a default that depends on the heartbeat timeout.
    #[serde(with = "text_form::optional_duration")]
    pub lease: Option<Duration>,
}

impl GroupConfig {
    /// Most instances of a standby group. A voter's response names all of them in one datagram.
    pub(crate) const INSTANCES_MAX: usize = 5;

    /// Returns the length of the lease in a cluster whose heartbeats have this timeout.
    pub fn lease(&self, heartbeat_timeout: Duration) -> Duration {
        self.lease.unwrap_or(if heartbeat_timeout <= LEASE_MIN { FAST_LEASE } else { STANDARD_LEASE })
    }
}

pub(crate) fn group(r: &mut Reader<'_>) -> GroupConfig {
    GroupConfig {
        port: r.number("port", 1..=u16::MAX).unwrap_or(4203),
        lease: r.duration("lease", LEASE_MIN..=LEASE_MAX),
    }
}
