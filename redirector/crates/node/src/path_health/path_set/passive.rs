//! Runs the [passive checks](crate::path_health::passive_check) of all paths.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_policy::backend::ServiceId;
use redirector_policy::backend::check_result::PathFault;
use redirector_policy::backend::overlay::ClosedServices;
use redirector_tables::paths::PathTables;
use redirector_types::time::Time;

use super::{FAULTY_MAX, PathSet};
use crate::path_health::checked_path::CheckedPath;
use crate::path_health::faults::{FailingConnections, PathFlows};
use crate::path_health::passive_check::{self, SAMPLE_LIFETIME, Scope};
use crate::path_health::shared_probe::SharedProbe;

/// Time between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);

/// What the rounds keep besides the check of each path.
#[derive(Default)]
pub(super) struct PassiveRounds {
    /// The paths with a passive check, by backend and rank.
    pub(super) checked: BTreeMap<(u16, u8), u16>,
    /// Those of them in mode `nat`.
    pub(super) nat_paths: Vec<u16>,
    pub(super) udp_services: BTreeSet<ServiceId>,
    /// The services whose new flows must avoid a backend.
    pub(super) ejected: ClosedServices,
    /// The same according to the peers.
    pub(super) ejected_by_peers: ClosedServices,
    /// The paths that have had flows lately. On a large site, these are few of all paths.
    active: BTreeSet<u16>,
    ran_at: Time,
}

impl<P: SharedProbe, M: PathTables> PathSet<P, M> {
    /// Returns the paths in use that fail their passive check.
    pub fn failing_connections(&self) -> Vec<FailingConnections> {
        let failing = self
            .used_lately()
            .filter_map(|path| Some(FailingConnections { backend: path.backend.0, fault: path.passive.fault()? }));
        failing.take(FAULTY_MAX).collect()
    }

    /// Returns the newest TCP flows on the paths in use. XDP's table of samples limits their number.
    pub fn recent_flows(&self, now: Time) -> Vec<PathFlows> {
        let mut all = Vec::new();
        for path in self.used_lately() {
            for (service, flows) in path.passive.recent_flows(now) {
                if !flows.is_empty() && !self.passive.udp_services.contains(&service) {
                    all.push(PathFlows { service: service.0, backend: path.backend.0, flows });
                }
            }
        }
        all
    }

    fn used_lately(&self) -> impl Iterator<Item = &CheckedPath<P>> {
        self.passive.active.iter().filter_map(|id| self.paths.get(id)).filter(|path| path.health.admitted)
    }

    /// Runs a round, if one is due.
    pub(super) fn run_passive_checks(&mut self, now: Time) {
        if now - self.passive.ran_at < INTERVAL {
            return;
        }
        self.passive.ran_at = now;
        self.passive.ejected.clear();
        self.read_samples(now);
        if !self.passive.active.is_empty() {
            self.evaluate_samples(now);
            self.eject(now);
        }
    }

    fn read_samples(&mut self, now: Time) {
        self.passive.active.retain(|id| {
            let Some(path) = self.paths.get_mut(id) else { return false };
            path.passive.begin_round(&self.passive.udp_services, now);
            path.passive.has_records()
        });
        let oldest_ms = (now - SAMPLE_LIFETIME).as_millis();
        for sample in self.maps.flow_samples() {
            if sample.began_at_ms() > oldest_ms
                && let Some(id) = self.passive.checked.get(&(sample.target().backend(), sample.target().rank()))
                && let Some(path) = self.paths.get_mut(id)
            {
                path.passive.add(sample, now);
                self.passive.active.insert(*id);
            }
        }
    }

    fn evaluate_samples(&mut self, now: Time) {
        let mut by_service: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for path in self.paths.values_mut().filter(|path| path.passive.has_records()) {
            path.passive.match_replies(now);
            let is_out = !path.health.admitted && !path.health.is_out_for(PathFault::PassiveCheckFails);
            // Tracked UDP flows stay on a server that seems to respond, so they must be watched further.
            let keeps_udp_flows = is_out && path.verdict().does_server_respond();
            let has_returned = std::mem::replace(&mut path.passive.is_path_out, is_out) && !is_out;
            let lacks_large_pings = self.without_large_pings.contains(&path.backend);
            let by_peers = self.passive.ejected_by_peers.get(&path.backend);
            for (service, record) in path.passive.records() {
                let has_flows = !is_out || (keeps_udp_flows && self.passive.udp_services.contains(&service));
                if !has_flows || has_returned || lacks_large_pings || path.closed.contains(&service.0) {
                    record.reset(now);
                } else {
                    record.follow_peers(by_peers.is_some_and(|services| services.contains(&service)), now);
                    record.drop_old_flows(path.health.since, now);
                    by_service.entry(service).or_default().push(record);
                }
            }
        }
        by_service.values_mut().for_each(|records| passive_check::evaluate(records, now));
    }

    fn eject(&mut self, now: Time) {
        for id in &self.passive.active {
            let has_spare_path = self.has_spare_path(*id);
            let Some(path) = self.paths.get_mut(id) else { continue };
            if let Some(cause) = path.passive.eject(has_spare_path, now) {
                tracing::warn!(path = path.name, "passive check failed: {cause}");
                self.needs_full_pass = true;
            }
            for service in path.passive.ejected(Scope::Backend, now) {
                self.passive.ejected.entry(path.backend).or_default().insert(service);
            }
        }
    }

    /// Returns whether another path to the same backend is used, and passes its passive check.
    fn has_spare_path(&self, id: u16) -> bool {
        self.other_paths(id).any(|other| other.health.admitted && other.passive.fault().is_none())
    }
}
