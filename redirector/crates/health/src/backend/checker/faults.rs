//! What is wrong with paths, for `status`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use redirector_base::clock::TimeExt as _;
use redirector_node::path_health::passive::PassiveFault;
use redirector_node::path_health::path_state::PathState;
use redirector_policy::backend::BackendId;
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::checks::CheckedService;
use redirector_types::time::Time;

use super::Paths;
use super::path::{MonitoredPath, why};
use crate::backend::l4_check::Symptom;

/// Most faulty paths that are looked at. The agent's loop does that, and a large site may lose all its paths at once.
const FAULTY_MAX: usize = 1000;

/// A path that fails its checks, or whose end has symptoms.
#[derive(Debug, Default)]
pub struct FaultyPath {
    /// Id of the path.
    pub path: u16,
    /// Id of its backend.
    pub backend: u16,
    /// Why it is out, or why some of its services are closed.
    pub failure: Option<String>,
    /// Whether it is out, and another path of the backend serves.
    pub is_replaced: bool,
    /// Whether it passes its checks again, and only waits for the end of its hold-down.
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
    /// Adds a symptom of the host, as far as it concerns the services of this path. Several pools may share the host, and
    /// it is asked for only one of their VIPs.
    fn add(&mut self, symptom: Symptom, services: &[(u16, CheckedService)], monitored: &MonitoredPath) {
        let mut services = services.iter().map(|(_, service)| service);
        match symptom {
            Symptom::UnreachableAt(vip) if services.clone().any(|service| service.vip == vip) => {
                self.unreachable_vip = Some(vip)
            }
            Symptom::UnreachableAt(_) if monitored.is_host_unreachable() => {
                self.unreachable_vip = self.unreachable_vip.or(services.next().map(|service| service.vip));
            }
            Symptom::UnreachableAt(_) => {}
            Symptom::Claims(vip) => {
                // The settings for ARP are the same for all addresses of a host.
                let is_claimed = |other: &IpAddr| *other == vip || vip.is_ipv4() && other.is_ipv4();
                self.claimed_vips.extend(services.map(|service| service.vip).filter(is_claimed));
            }
            Symptom::WrongSource(sender) => {
                let service = services.find(|service| service.is_udp_at(sender));
                let found = service.map(|service| (SocketAddr::new(service.vip, service.port), sender.ip()));
                self.wrong_source = self.wrong_source.or(found);
            }
        }
    }

    fn is_faulty(&self) -> bool {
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
    /// Whether connections work on another path of the pool. Otherwise the backend may not be the cause.
    pub is_outlier: bool,
}

impl Paths {
    /// Returns the paths in use that fail their passive check.
    pub fn failing_connections(&self) -> Vec<FailingConnections> {
        let used = || {
            self.states.with_ids(self.checked.active()).filter(|path| path.health.admitted && path.closed.is_empty())
        };
        let working: BTreeSet<u16> = used().filter_map(|path| path.tracking.flows.working_pool()).collect();
        let failing = used().filter_map(|path| {
            let flows = &path.tracking.flows;
            Some(FailingConnections {
                backend: path.backend.0,
                fault: flows.complaint()?,
                is_outlier: working.contains(&flows.pool()),
            })
        });
        let avoided = self.states.with_ids(&self.avoided).filter_map(|path| {
            let fault = path.tracking.flows.why_avoided(Time::now())?;
            Some(FailingConnections { backend: path.backend.0, fault, is_outlier: true })
        });
        avoided.chain(failing).take(FAULTY_MAX).collect()
    }

    /// Returns the faulty paths. It takes no time if there are none.
    pub fn faulty(&self, desired: &DesiredTables) -> Vec<FaultyPath> {
        let symptoms = self.l4_checker.symptoms();
        let candidates = if symptoms.is_empty() {
            self.states.unsteady().to_vec()
        } else {
            self.states.paths.keys().copied().collect()
        };
        let examine = |path: u16| {
            let monitored = self.states.paths.get(&path)?;
            let BackendId(backend) = monitored.backend;
            let failure = if monitored.health.admitted {
                self.why_closed(&[path])
            } else {
                Some(why(monitored).unwrap_or_else(|| "it has not passed its first check".to_owned()))
            };
            let is_replaced = !monitored.health.admitted && !self.states.are_down(&monitored.siblings);
            let is_unreachable = monitored.is_host_unreachable();
            let is_recovering = monitored.health.state == PathState::Recovering;
            let mut fault = FaultyPath {
                path,
                backend,
                failure,
                is_replaced,
                is_recovering,
                is_unreachable,
                ..FaultyPath::default()
            };
            if let Some(checks) = &desired.watched.get(&path)?.services {
                let of_host = symptoms.get(&checks.host).into_iter().flatten();
                of_host.for_each(|symptom| fault.add(*symptom, &checks.services, monitored));
            }
            Some(fault).filter(FaultyPath::is_faulty)
        };
        candidates.into_iter().filter_map(examine).take(FAULTY_MAX).collect()
    }
}
