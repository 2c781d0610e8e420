//! Notes when a Service gets an edit that kube-proxy must apply. Kubernetes records no time for that.

use std::collections::BTreeMap;
use std::ops::Range;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;

use crate::controller::plan::Services;
use crate::controller::service::{assigned_at, full_name, is_local, ports, spec};

#[derive(Default)]
pub(crate) struct Edits {
    services: Services,
    compared_at: Timestamp,
    /// The period in which each Service was last edited, by its full name.
    periods: BTreeMap<String, Range<Timestamp>>,
}

impl Edits {
    /// Compares the Services with those of the last call.
    pub(crate) fn track(&mut self, services: &Services, now: Timestamp) {
        self.periods.retain(|name, _| services.contains_key(name));
        for (name, service) in services {
            if self.services.get(name).is_some_and(|before| needs_other_rules(before, service)) {
                self.periods.insert(name.clone(), self.compared_at..now);
            }
        }
        self.services.clone_from(services);
        self.compared_at = now;
    }

    /// Returns when a Service got its addresses, and when its last edit.
    pub(crate) fn periods_of(&self, service: &Service) -> impl Iterator<Item = Range<Timestamp>> {
        let assignment = assigned_at(service).map(|at| at..at);
        assignment.into_iter().chain(self.periods.get(&full_name(service)).cloned())
    }
}

/// Other edits may cause no sync, so that a healthy kube-proxy would seem to have missed them.
fn needs_other_rules(before: &Service, after: &Service) -> bool {
    let target_ports = [before, after]
        .map(|service| spec(service).ports.iter().flatten().map(|port| &port.target_port).collect::<Vec<_>>());
    ports(before) != ports(after)
        || target_ports[0] != target_ports[1]
        || is_local(before) != is_local(after)
        || spec(before).selector != spec(after).selector
        || spec(before).load_balancer_source_ranges != spec(after).load_balancer_source_ranges
}
