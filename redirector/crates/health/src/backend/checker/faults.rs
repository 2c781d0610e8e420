//! What is wrong with paths, for `status`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use redirector_base::clock::TimeExt as _;
use redirector_node::path_health::faults::{FailingConnections, FaultyPath};
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::checks::CheckedService;
use redirector_types::time::Time;

use super::Paths;
use super::path::{MonitoredPath, why};
use crate::backend::l4_check::Symptom;

/// Most faulty paths that are looked at. The agent's loop does that, and a large site may lose all its paths at once.
const FAULTY_MAX: usize = 1000;

/// Adds a symptom of the host, as far as it concerns the services of this path. Several pools may share the host, and
/// it is asked for only one of their VIPs.
fn add_symptom(
    fault: &mut FaultyPath,
    symptom: Symptom,
    services: &[(u16, CheckedService)],
    monitored: &MonitoredPath,
) {
    let mut services = services.iter().map(|(_, service)| service);
    match symptom {
        Symptom::UnreachableAt(vip) if services.clone().any(|service| service.vip == vip) => {
            fault.unreachable_vip = Some(vip)
        }
        Symptom::UnreachableAt(_) if monitored.is_host_unreachable() => {
            fault.unreachable_vip = fault.unreachable_vip.or(services.next().map(|service| service.vip));
        }
        Symptom::UnreachableAt(_) => {}
        Symptom::Claims(vip) => {
            // The settings for ARP are the same for all addresses of a host.
            let is_claimed = |other: &IpAddr| *other == vip || vip.is_ipv4() && other.is_ipv4();
            fault.claimed_vips.extend(services.map(|service| service.vip).filter(is_claimed));
        }
        Symptom::WrongSource(sender) => {
            let service = services.find(|service| service.is_udp_at(sender));
            let found = service.map(|service| (SocketAddr::new(service.vip, service.port), sender.ip()));
            fault.wrong_source = fault.wrong_source.or(found);
        }
    }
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
            let failure = if monitored.health.admitted {
                self.why_closed(&[path])
            } else {
                Some(why(monitored).unwrap_or_else(|| "it has not passed its first check".to_owned()))
            };
            let mut fault = FaultyPath::of(&self.states, path, failure)?;
            if let Some(checks) = &desired.watched.get(&path)?.services {
                let of_host = symptoms.get(&checks.host).into_iter().flatten();
                of_host.for_each(|symptom| add_symptom(&mut fault, *symptom, &checks.services, monitored));
            }
            Some(fault).filter(FaultyPath::is_faulty)
        };
        candidates.into_iter().filter_map(examine).take(FAULTY_MAX).collect()
    }
}
