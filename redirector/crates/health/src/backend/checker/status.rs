//! What `get backends` shows about a path.

use redirector_node::path_health::passive_check::PassiveCheckStatus;
use redirector_node::path_health::path_state::PathState;
use redirector_node::path_health::service_results::ServiceResults;
use serde::{Deserialize, Serialize};

use crate::backend::probe::{ProbeResults, ProbeStatus};
use crate::heartbeat::PathMonitorStats;

/// State of a path, for `get backends`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PathStatus {
    /// Path id.
    pub path: u16,
    /// State of the path.
    pub state: PathState,
    /// Time in this state, in ms.
    pub state_age_ms: u64,
    /// Why the path is out, or why it last was.
    pub reason: Option<String>,
    /// Number of failures since the agent started.
    pub failures: u64,
    /// Heartbeat statistics. `None` without a path monitor.
    pub heartbeats: Option<PathMonitorStats>,
    /// Result of the service checks. `None` without them.
    #[serde(default)]
    pub services: Option<ProbeStatus>,
    /// Result of the probe. `None` without a probe.
    #[serde(default)]
    pub probe: Option<ProbeStatus>,
    /// Result of the passive check. `None` if it is off.
    #[serde(default)]
    pub passive_check: Option<PassiveCheckStatus>,
}

/// Sums up the L4 checks of a path. `None` without checks.
pub(super) fn of_services(services: &ServiceResults<ProbeResults>) -> Option<ProbeStatus> {
    let sum = services.0.iter().map(|(_, port)| port.status()).reduce(|sum, port| ProbeStatus {
        state_age_ms: sum.state_age_ms.min(port.state_age_ms),
        succeeded: sum.succeeded + port.succeeded,
        failed: sum.failed + port.failed,
        ..sum
    })?;
    let last_failure = services.failure().map(|failure| failure.to_string());
    Some(ProbeStatus { result: services.result(), last_failure, ..sum })
}
