//! The state that is shown for a service.

use serde::Serialize;

use crate::problem::{ClusterProblem, ProblemKind};

/// Whether a service has backends for new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceState {
    /// A backend that gets its new flows passes its checks.
    Up,
    /// Its pool is in panic mode, as when it fails open, or it is down on some nodes only.
    Degraded,
    /// No backend can serve its new flows.
    Down,
    /// This node has no check results that it can trust.
    Unknown,
}

impl ServiceState {
    /// Returns the state as one node sees it. `is_up` is `None` if its agent does not respond.
    pub fn on_node(is_up: Option<bool>, is_panic_mode: bool) -> Self {
        match is_up {
            None => Self::Unknown,
            Some(false) => Self::Down,
            Some(true) if is_panic_mode => Self::Degraded,
            Some(true) => Self::Up,
        }
    }

    /// Corrects one node's state of the service `name` by the cluster's problems, so that both agree.
    #[must_use]
    pub fn in_cluster(self, name: &str, problems: &[ClusterProblem]) -> Self {
        let find = |kind| problems.iter().find(|problem| problem.kind == kind && problem.subject == name);
        if let Some(outage) = find(ProblemKind::ServiceDown) {
            if outage.fails_open { Self::Degraded } else { Self::Down }
        } else if find(ProblemKind::ServiceDegraded).is_some() {
            Self::Degraded
        } else if self == Self::Down && problems.iter().all(|problem| problem.kind != ProblemKind::ServiceDown) {
            // The diagnosis has ignored this node's checks, since its own link is faulty.
            Self::Unknown
        } else {
            self
        }
    }

    /// Returns its name in tables and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Degraded => "degraded",
            Self::Down => "down",
            Self::Unknown => "unknown",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_that_fails_open_is_not_down() {
        for (fails_open, expected) in [(false, ServiceState::Down), (true, ServiceState::Degraded)] {
            let outage = ClusterProblem { fails_open, ..ClusterProblem::new(ProblemKind::ServiceDown, "web", "", "") };
            assert_eq!(ServiceState::on_node(Some(false), true).in_cluster("web", &[outage]), expected);
        }
    }
}
