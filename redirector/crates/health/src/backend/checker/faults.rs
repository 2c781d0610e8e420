//! What is wrong with paths, for `status`.

use std::collections::HashMap;
use std::net::SocketAddr;

use redirector_node::path_health::checked_path::CheckedPath;
use redirector_node::path_health::faults::FaultyPath;
use redirector_node::path_health::path_set::FAULTY_MAX;
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::checks::{CheckedHost, CheckedService};

use super::Paths;
use crate::backend::l4_check::Symptom;
use crate::backend::probe::ProbeResults;

/// Adds a host's [`Symptom`] to the fault of one path, if it applies to the path's services. Several pools may share
/// the host, but the symptom names only one VIP, which may belong to another pool.
fn add_symptom(
    fault: &mut FaultyPath,
    symptom: Symptom,
    services: &[(u16, CheckedService)],
    monitored: &CheckedPath<ProbeResults>,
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
            // `arp_ignore` applies to all IPv4 addresses of a host: if it answers for one VIP, it answers for all.
            let vips = services.map(|service| service.vip);
            fault.claimed_vips.extend(vips.filter(|other| *other == vip || (vip.is_ipv4() && other.is_ipv4())));
        }
        Symptom::WrongSource(sender) => {
            let service = services.find(|service| service.is_udp_at(sender));
            let found = service.map(|service| (SocketAddr::new(service.vip, service.port), sender.ip()));
            fault.wrong_source = fault.wrong_source.or(found);
        }
    }
}

impl Paths {
    /// Returns the faulty paths. It takes no time if there are none.
    pub fn faulty(&self, desired: &DesiredTables) -> Vec<FaultyPath> {
        let symptoms = self.l4_checker.symptoms();
        // A path that passes its checks can still have a symptom, so any symptom requires a look at all paths.
        let candidates = if symptoms.is_empty() {
            self.states.unsteady().to_vec()
        } else {
            self.states.paths().keys().copied().collect()
        };
        candidates.into_iter().filter_map(|path| self.fault_of(path, desired, &symptoms)).take(FAULTY_MAX).collect()
    }

    fn fault_of(
        &self,
        path: u16,
        desired: &DesiredTables,
        symptoms: &HashMap<CheckedHost, Vec<Symptom>>,
    ) -> Option<FaultyPath> {
        let monitored = self.states.paths().get(&path)?;
        let mut fault = FaultyPath::of(&self.states, path)?;
        if let Some(checks) = &desired.watched.get(&path)?.services {
            let of_host = symptoms.get(&checks.host).into_iter().flatten();
            of_host.for_each(|symptom| add_symptom(&mut fault, *symptom, &checks.services, monitored));
        }
        Some(fault).filter(FaultyPath::is_faulty)
    }
}
