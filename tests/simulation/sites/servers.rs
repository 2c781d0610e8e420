//! The servers, and what the checks of each node find out about them.
//!
//! The packets of checks are not simulated. Each node learns the truth after a delay of its own.

use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::tables::path::alive;
use redirector_node::addresses::floating::HostEligibility;
use redirector_policy::backend::ServiceId;
use redirector_policy::backend::down_cause::DownCause;
use redirector_policy::backend::findings::CheckResults;
use redirector_types::node::NodeId;

use super::layout::{ServerId, server_of};
use crate::MS;
use crate::host::Host;

/// How a server behaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    #[default]
    Up,
    /// It serves, but fails its probe.
    FailsProbe,
    /// It refuses the service with this index, and serves the others.
    Closed(usize),
    /// It refuses all services.
    Refusing,
    /// It does not respond.
    Dead,
}

impl Health {
    /// Returns whether clients of a service get responses.
    pub(super) fn serves(self, service: usize) -> bool {
        match self {
            Self::Up | Self::FailsProbe => true,
            Self::Closed(closed) => closed != service,
            Self::Refusing | Self::Dead => false,
        }
    }

    /// Returns whether the checks for a service succeed.
    pub(super) fn passes(self, service: usize) -> bool {
        self != Self::FailsProbe && self.serves(service)
    }
}

/// The changes of each server's health, by their time.
#[derive(Default)]
pub(super) struct Servers(BTreeMap<ServerId, BTreeMap<u64, Health>>);

impl Servers {
    pub(super) fn set(&mut self, server: ServerId, health: Health, now: u64) {
        self.0.entry(server).or_default().insert(now, health);
    }

    pub(super) fn health(&self, server: ServerId) -> Health {
        self.health_at(server, u64::MAX)
    }

    fn health_at(&self, server: ServerId, time: u64) -> Health {
        let last_change = self.0.get(&server).and_then(|changes| changes.range(..=time).next_back());
        last_change.map_or(Health::Up, |(_, health)| *health)
    }

    pub(super) fn faulty(&self) -> Vec<ServerId> {
        self.0.keys().copied().filter(|server| self.health(*server) != Health::Up).collect()
    }

    /// Gives the agent of a host the results of its checks, and sets the alive bits of its paths.
    pub(super) fn check(&self, host: &mut Host, now: u64) {
        let Host { id, agent: Some(agent), plane: Some(plane), .. } = host else { return };
        let seen_at = now.saturating_sub(detection_time(*id));
        let is_up = self.health_at(id.0, seen_at) == Health::Up;
        agent.local_check = if is_up { HostEligibility::Eligible } else { HostEligibility::Ineligible };

        let memory = &mut plane.tables.memory;
        memory.paths_off.clear();
        let mut results = CheckResults::default();
        let awaited: BTreeSet<_> = agent.node.backends().policy.awaited().collect();
        for (&backend, spec) in &agent.catalog().backends {
            let path = memory.desired.registry.backends[&backend.0].paths[0];
            let Some(checks) = memory.desired.watched.get(&path).and_then(|checks| checks.services.as_ref()) else {
                results.verified.extend(awaited.get(&backend));
                continue;
            };
            let health = self.health_at(server_of(&spec.name.backend), seen_at);
            let failing = checks.services.iter().filter(|(_, check)| !health.serves(usize::from(check.port) - 1000));
            let closed: BTreeSet<ServiceId> = failing.map(|(service, _)| ServiceId(*service)).collect();
            let cause = match health {
                Health::Dead => DownCause::Unreachable,
                Health::FailsProbe => DownCause::Unhealthy,
                _ if closed.len() == checks.services.len() => DownCause::Refusing,
                _ => {
                    results.verified.extend(awaited.get(&backend));
                    results.closed.extend((!closed.is_empty()).then_some((backend, closed)));
                    continue;
                }
            };
            results.failed.insert(backend, cause);
            results.failed_probes.extend((health == Health::FailsProbe).then_some(backend));
            memory.paths_off.insert(path, alive::OFF);
        }
        let unreachable = results.failed.values().filter(|cause| **cause == DownCause::Unreachable).count();
        results.is_isolated = unreachable > 0 && unreachable == agent.catalog().backends.len();
        agent.checks.set(results);
    }
}

/// The default checks take 450 to 950 ms.
fn detection_time(node: NodeId) -> u64 {
    (350 + 100 * u64::from(node.0)) * MS
}
