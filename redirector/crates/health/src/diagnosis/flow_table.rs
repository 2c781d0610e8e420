//! Reports a flow table that is almost full, and names the service that fills it.

use std::collections::BTreeMap;

use redirector_base::clock;
use redirector_ebpf::tables::names::kind;
use redirector_status::problem::{ClusterProblem, ProblemKind};

use super::HostDiagnosis;

/// From this part of its capacity, a table counts as full. Rejections would not show it, since new flows evict others.
const FULL_USAGE: f64 = 0.85;

impl HostDiagnosis<'_> {
    pub(super) fn flow_table_problem(&self) -> Option<ClusterProblem> {
        let full = self.describe_full_table()?;
        let cause = format!("{full}: unless that is a flood, raise `flows4` or `flows6` in [map_sizes]");
        Some(self.own_problem(ProblemKind::FlowTableFull, cause, "redirector get stats"))
    }

    fn describe_full_table(&self) -> Option<String> {
        let desired = self.desired;
        let now = clock::now();
        let flows = &self.maps.flows;
        let usage =
            flows.usage_by_service(|flow| flow.entry.is_assured() && !flow.entry.expired(&desired.node.idle, now));
        let (service, percent) = largest_of_full_table(&usage)?;
        let name = desired.registry.name(kind::SERVICE, service.into())?;
        Some(format!("service {name} fills {percent} % of its flow table"))
    }
}

/// Returns the service with the most entries and its part in per cent, if the table is full.
fn largest_of_full_table(usage: &BTreeMap<u16, f64>) -> Option<(u16, u8)> {
    let total: f64 = usage.values().sum();
    let (&service, part) = usage.iter().max_by(|one, other| one.1.total_cmp(other.1))?;
    // Spare buckets hold entries beyond the capacity.
    (total >= FULL_USAGE).then_some((service, (100.0 * part / total.max(1.0)).round() as u8))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_service_is_named_only_if_the_table_is_full() {
        for (first, second, expected) in [(0.1, 0.6, None), (0.3, 0.6, Some((2, 60))), (1.2, 0.0, Some((1, 100)))] {
            assert_eq!(largest_of_full_table(&[(1, first), (2, second)].into()), expected);
        }
    }
}
