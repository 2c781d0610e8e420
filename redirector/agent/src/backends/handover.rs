//! When a node moves its VIPs and slots away because of its backends. A detour is enough in all other cases.

use std::time::Duration;

use redirector_base::clock::Time;
use redirector_cluster::peers::SelfReport;
use redirector_dataplane::desired::DesiredTables;
use redirector_ebpf::tables::names::kind;
use redirector_health::backend::checker::Paths;

use super::BackendTracker;

/// The cluster takes a dead backend out within this time. One that is silent for longer is silent only for this node.
const VERDICT_TIME: Duration = Duration::from_millis(500);

/// Health score of a node that misses the replies of one backend. It is below that of any node that works.
const SCORE_WITHOUT_ONE: u8 = 50;

impl BackendTracker {
    /// Returns what heartbeats say about this node, given what its host says.
    ///
    /// A node hands over only to a healthier one. So the node that misses the fewest backends stays.
    pub(crate) fn lower_report(&self, of_host: SelfReport, desired: &DesiredTables, paths: &Paths) -> SelfReport {
        if self.must_pause() {
            return SelfReport { health: 0, share: 0, ..of_host };
        }
        let missed = u8::try_from(self.missed_nat_backends(desired, paths)).unwrap_or(u8::MAX);
        match SCORE_WITHOUT_ONE.checked_div(missed) {
            Some(score) => SelfReport { health: score.min(of_host.health), share: 0, ..of_host },
            None => of_host,
        }
    }

    /// Counts the healthy backends in mode `nat` that are silent for this node. Their replies cannot take a detour, so
    /// another node must become their gateway.
    fn missed_nat_backends(&self, desired: &DesiredTables, paths: &Paths) -> usize {
        if desired.node.has_nat == 0 || self.silent_since.is_empty() {
            return 0;
        }
        let (unreached, now) = (self.unreached(), Time::now());
        let wait = if paths.reach_any() { VERDICT_TIME } else { Duration::ZERO };
        let is_missed = |id: u16, since: Time| {
            let name = desired.registry.name(kind::BACKEND, id.into());
            now - since >= wait && desired.is_translated(id) && name.is_some_and(|name| unreached.contains(name))
        };
        self.silent_since.iter().filter(|(id, since)| is_missed(**id, **since)).count()
    }
}
