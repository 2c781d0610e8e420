//! What is wrong with paths, for `status`.

use std::net::{IpAddr, SocketAddr};

use redirector_tables::paths::PathTables;

use super::passive_check::{PassiveFault, RecentFlow};
use super::path_set::PathSet;
use super::path_state::PathState;
use super::shared_probe::SharedProbe;

/// A path that fails its checks, or whose backend seems to be set up wrongly.
#[derive(Debug, Default)]
pub struct FaultyPath {
    /// Id of the path.
    pub path: u16,
    /// Id of its backend.
    pub backend: u16,
    /// Why it is out, why some of its services are closed, or why it flaps.
    pub failure: Option<String>,
    /// Why its L4 checks keep failing, if they flap. A probe that selects a role does not explain that.
    pub flapping_failure: Option<String>,
    /// Whether it is out, and another path of the backend serves.
    pub is_replaced: bool,
    /// Whether it passes its checks again, and only waits for the end of its hold-down or of its flapping.
    pub is_recovering: bool,
    /// Whether its end does not respond to L4 checks.
    pub is_unreachable: bool,
    /// A VIP at which its end times out, although it responds at its own address.
    pub unreachable_vip: Option<IpAddr>,
    /// The VIPs for which its end answers ARP or ND.
    pub claimed_vips: Vec<IpAddr>,
    /// A UDP service, and the other address that its replies come from.
    pub wrong_source: Option<(SocketAddr, IpAddr)>,
}

impl FaultyPath {
    /// Describes the state of a path. The caller adds what is wrong with the backend's setup. `None` for an unknown
    /// path.
    pub fn of<P: SharedProbe, M: PathTables>(states: &PathSet<P, M>, path: u16) -> Option<Self> {
        let checked = states.paths().get(&path)?;
        let health = &checked.health;
        // A backend stays reachable while only some of its paths flap.
        let is_flapping = health.admitted
            && checked.closed.is_empty()
            && states.with_ids(&checked.siblings).all(|path| path.flapping_failure().is_some());
        let failure = if !health.admitted {
            Some(checked.why().unwrap_or_else(|| "it has not passed its first check".to_owned()))
        } else if is_flapping {
            checked.flapping_failure().map(|failure| format!("it is in use, but its checks keep failing: {failure}"))
        } else {
            states.why_closed(&[path])
        };
        Some(Self {
            path,
            backend: checked.backend.0,
            failure,
            flapping_failure: checked.flapping_l4_failure().map(|failure| failure.to_string()),
            is_replaced: !health.admitted && !states.are_down(&checked.siblings),
            is_recovering: is_flapping || health.state == PathState::Recovering,
            is_unreachable: checked.is_host_unreachable(),
            ..Self::default()
        })
    }

    /// Returns whether it has a failure or a symptom.
    pub fn is_faulty(&self) -> bool {
        self.failure.is_some()
            || self.unreachable_vip.is_some()
            || !self.claimed_vips.is_empty()
            || self.wrong_source.is_some()
    }
}

/// A path that passes its active checks, while the connections of clients fail on it.
#[derive(Debug)]
pub struct FailingConnections {
    /// Id of its backend.
    pub backend: u16,
    /// What the passive check has found.
    pub fault: PassiveFault,
}

/// The newest sampled flows of a TCP service on a path in use.
#[derive(Debug)]
pub struct PathFlows {
    /// Id of the service.
    pub service: u16,
    /// Id of the path's backend.
    pub backend: u16,
    pub flows: Vec<RecentFlow>,
}
