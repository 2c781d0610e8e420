//! [`BackendPolicy`] decides which backends get traffic, from the configuration, the committed state and the results of
//! health checks. Its outputs are the [`Overlay`] for the maps, and this node's votes for the Raft leader.

mod queries;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use redirector_ebpf::tables::BackendState;
use redirector_types::time::Time;

use super::catalog::{AdminState, BackendId, Catalog, ServiceId};
use super::check_result::CheckResult;
use super::decision::Decision;
use super::ejections::close_ejected;
use super::findings::{CheckHistory, Findings};
use super::input::PolicyInput;
use super::outages::OutageTracker;
use super::overlay::Overlay;
use super::pool_overrides::OverrideTracker;
use super::record::{BackendRecord, Rotation};
use super::summary::BackendSummary;
use super::trust::Trust;
use crate::planner::{BackendReport, BackendReports, NodeReport};
use crate::state::{ClusterState, LogIndex};

/// This node's rules for its backends.
///
/// The inputs are [`Self::step`] and [`Self::handle_scan`]. All other methods describe the last step.
#[derive(Debug, Default)]
pub struct BackendPolicy {
    history: CheckHistory,
    overrides: OverrideTracker,
    outages: OutageTracker,

    // The input of the last decision.
    catalog: Arc<Catalog>,
    index: LogIndex,
    findings: Findings,
    keeps_pools_frozen: bool,

    // The results of the last decision.
    decision: Decision,
    reports: BackendReports,
    summary: Arc<BackendSummary>,
    /// The backends behind NAT that only this node cannot reach, each with the deadline to hand over VIPs and slots.
    missed_behind_nat: BTreeMap<BackendId, Time>,
}

impl BackendPolicy {
    /// Creates the policy of an agent that starts with these maps.
    pub fn new(installed: &Overlay, now: Time) -> Self {
        Self { history: CheckHistory::new(installed, now), ..Self::default() }
    }

    /// Returns what the maps must hold. `None`: they stay as they are.
    ///
    /// If nothing has changed, the cost depends only on the number of failed backends.
    pub fn step(&mut self, input: PolicyInput<'_>, now: Time) -> Option<Overlay> {
        let mut findings = self.history.observe(
            &self.findings,
            &self.decision.lost_paths,
            input.catalog,
            input.checks,
            input.cluster,
            now,
        );
        close_ejected(&mut findings, input.catalog, input.checks, &self.decision.records);
        let index = input.committed.map_or(LogIndex::NONE, |state| state.index);
        let keeps_pools_frozen = input.cluster.has_old_tables && !self.decision.frozen_pools.is_empty();
        if Arc::ptr_eq(&self.catalog, input.catalog)
            && self.index == index
            && self.findings == findings
            && self.keeps_pools_frozen == keeps_pools_frozen
        {
            return None;
        }
        self.catalog = input.catalog.clone();
        self.index = index;
        self.findings = findings;
        self.keeps_pools_frozen = keeps_pools_frozen;

        let before = std::mem::replace(&mut self.decision, Decision::new(&input, &self.findings));
        // The committed tables may avoid a failed backend already, but those in the maps still send new flows to it.
        if keeps_pools_frozen {
            self.decision.frozen_pools.extend(before.frozen_pools);
        }
        // After a restart, the log may be older than the maps. It would undo a backend's return, or end a panic mode or
        // a pool override that other nodes still follow. Only a node without a quorum cannot wait for the rest of its log.
        let Findings { is_current, is_alone, trust, .. } = self.findings;
        let mut overlay = match input.committed {
            Some(state) if is_current || is_alone || trust == Trust::Lost => self.overlay(state, input.installed),
            _ => input.installed.clone(),
        };
        // A new agent does not know yet why backends have failed, and would let the clients of a dead service wait again.
        if !self.findings.is_starting {
            self.outages.plan(&self.catalog, &self.decision, &self.findings, &mut overlay, now);
        }
        self.missed_behind_nat = self.find_missed_behind_nat(&before.records, now);
        // Keep the old votes while paths recover from an isolation. If no other node votes, the leader would take out
        // the backends that recover last, and move their UDP flows.
        if !self.findings.is_recovering {
            self.reports = self.backend_reports();
        }
        self.summary = Arc::new(BackendSummary::new(&input, &self.decision, &self.findings, &overlay));
        (overlay != *input.installed).then_some(overlay)
    }

    /// Records a scan of the flow tables. `in_place` are the services with a pool override whose tracked flows are all
    /// where their own pool puts them. `is_incomplete`: the tables have lost flows since the last scan.
    pub fn handle_scan(&mut self, in_place: &BTreeSet<ServiceId>, is_incomplete: bool, now: Time) {
        self.overrides.handle_scan(&self.catalog, in_place, is_incomplete, now);
    }

    /// Returns the backends for which [`CheckResults::verified`](super::findings::CheckResults::verified) matters, in
    /// ascending order.
    pub fn awaited(&self) -> impl Iterator<Item = BackendId> {
        self.decision.committed_down.union(&self.decision.candidates).copied()
    }

    /// Adds this node's findings to its report for the leader.
    pub fn complete_report(&self, report: NodeReport) -> NodeReport {
        NodeReport {
            backends: self.reports.clone(),
            abstains: self.findings.abstains,
            overridden: self.overrides.report(&self.catalog),
            formerly_scheduled: self.overrides.formerly_scheduled(&self.catalog),
            ..report
        }
    }

    fn overlay(&mut self, state: &ClusterState, installed: &Overlay) -> Overlay {
        let mut overlay = Overlay {
            states: BTreeMap::new(),
            withheld_steps: BTreeMap::new(),
            drained: BTreeSet::new(),
            ..installed.clone()
        };
        for (&id, record) in &self.decision.records {
            if record.packet_state() != BackendState::Active {
                overlay.states.insert(id, record.packet_state());
            }
            if record.withheld_steps() != 0 {
                overlay.withheld_steps.insert(id, record.withheld_steps());
            }
            if record.eviction.is_some() && record.admin != AdminState::Removed {
                overlay.drained.insert(id);
            }
        }

        overlay.panic_pools = self.decision.pool_modes.keys().copied().collect();
        overlay.panic_pools.retain(|id| self.catalog.pools[id].rules.panic_threshold > 0);
        self.overrides.plan(&self.catalog, state, &self.decision, &self.findings, &mut overlay);
        overlay
    }

    fn backend_reports(&self) -> BackendReports {
        let mut reports = BackendReports::new();
        for (&id, record) in &self.decision.records {
            let is_removed = record.admin == AdminState::Removed;
            // Do not report `Unhealthy` from a new agent: it is only a placeholder for paths that are not checked yet.
            let verdict = record.failure.map(|failure| failure.verdict);
            let verdict = verdict.filter(|verdict| !self.findings.is_starting || !verdict.does_server_respond());
            let report = BackendReport { result: self.vote(id, record), verdict, is_removed };
            if report != BackendReport::default() {
                let name = &self.catalog.backends[&id].name;
                reports.entry(name.pool.clone()).or_default().insert(name.backend.clone(), report);
            }
        }
        reports
    }

    fn vote(&self, id: BackendId, record: &BackendRecord) -> CheckResult {
        let is_verified = self.findings.verified.contains(&id);
        match record.failure {
            // A failover ends all connections and is never undone, so wait until the configured probe fails too.
            Some(_) if record.rotation != Rotation::Fenced && self.findings.tolerated.contains(&id) => {
                CheckResult::Pending
            }
            Some(_) => CheckResult::Unhealthy,
            None if self.findings.degraded.contains(&id) => CheckResult::Unhealthy,
            // A node that has just booted has no results. Its vote must not bring a dead backend back.
            None if !is_verified && self.decision.committed_down.contains(&id) => CheckResult::Unhealthy,
            None if is_verified && self.decision.candidates.contains(&id) => CheckResult::Healthy,
            None => CheckResult::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redirector_config::{DownAction, Mode};

    use super::*;
    use crate::backend::catalog::{BackendName, BackendSpec, Location, PoolId, PoolRules, PoolSpec, Server};
    use crate::backend::findings::{CheckResults, ClusterView};
    use crate::backend::verdict::{BackendVerdict, ServerState};

    /// Returns a pool with the backends b1 to b3.
    fn catalog() -> Arc<Catalog> {
        let rules = PoolRules {
            mode: Mode::L2,
            on_down: DownAction::Auto,
            panic_threshold: 50,
            has_one_active: false,
            probe_selects_role: false,
            probe_patience: Duration::ZERO,
            drain_timeout: None,
            on_drain_timeout: DownAction::Keep,
            has_untracked_connections: false,
            has_datagrams: false,
            lacks_l4_checks: false,
            serves_dns: false,
            settle: Duration::ZERO,
            idle_time: Duration::ZERO,
            tcp_idle_time: Duration::ZERO,
            udp_settle: Duration::ZERO,
        };
        let backend = |id: BackendId| BackendSpec {
            name: BackendName { pool: "web".to_owned(), backend: format!("b{}", id.0) },
            pool: Some(PoolId(1)),
            admin: AdminState::Active { weight: 1 },
            location: Location::BehindNat,
            server: Server::default(),
        };
        let ids = [1, 2, 3].map(BackendId);
        let pool = PoolSpec {
            name: "web".to_owned(),
            backends: ids.into(),
            services: vec![ServiceId(1)],
            backup: None,
            rules,
        };
        let backends = ids.map(|id| (id, backend(id))).into();
        Arc::new(Catalog { pools: [(PoolId(1), pool)].into(), backends, ..Catalog::default() })
    }

    #[test]
    fn backends_that_recover_last_after_an_isolation_are_not_singled_out() {
        let catalog = catalog();
        let installed = Overlay::default();
        let mut policy = BackendPolicy::new(&installed, Time::ZERO);
        // Time, the backends that time out, and how many are reported.
        for (ms, failed, reported) in [
            (10_000, &[1, 2, 3][..], 3),
            (10_100, &[2, 3], 3),
            (10_300, &[], 0),
            (30_000, &[1, 2, 3], 3),
            (30_100, &[3], 3),
            (31_000, &[3], 1),
        ] {
            let checks = CheckResults {
                failed: failed.iter().map(|id| (BackendId(*id), BackendVerdict::Down)).collect(),
                is_isolated: failed.len() == 3,
                ..CheckResults::default()
            };
            let cluster = ClusterView::default();
            let input =
                PolicyInput { catalog: &catalog, committed: None, installed: &installed, checks: &checks, cluster };
            policy.step(input, Time::ZERO + Duration::from_millis(ms));
            assert_eq!(policy.reports.get("web").map_or(0, BTreeMap::len), reported, "at {ms} ms");
        }
    }

    #[test]
    fn handover_for_a_backend_behind_nat_waits_until_peers_can_have_noticed_its_death() {
        let catalog = catalog();
        let installed = Overlay::default();
        for (state, wait_ms) in [(ServerState::Unhealthy, 500), (ServerState::Refusing, 2000)] {
            let mut policy = BackendPolicy::new(&installed, Time::ZERO);
            let now = Time::from_secs(10);
            for verdict in [BackendVerdict::NotReady(state), BackendVerdict::Down] {
                let checks = &CheckResults { failed: [(BackendId(1), verdict)].into(), ..CheckResults::default() };
                let cluster = ClusterView::default();
                policy.step(
                    PolicyInput { catalog: &catalog, committed: None, installed: &installed, checks, cluster },
                    now,
                );
            }
            let scores = [wait_ms - 1, wait_ms].map(|ms| policy.handover_score(now + Duration::from_millis(ms)));
            assert_eq!(scores, [None, Some(50)], "{state:?}");
        }
    }

    #[test]
    fn node_with_only_lossy_peers_avoids_a_backend_without_a_server_before_the_commit() {
        use BackendVerdict::{Down, NotReady};
        for (verdict, is_avoided) in
            [(Down, true), (NotReady(ServerState::Refusing), true), (NotReady(ServerState::Unhealthy), false)]
        {
            let failed = [(BackendId(1), verdict)].into();
            let checks = CheckResults { failed, has_only_lossier_peers: true, ..CheckResults::default() };
            assert_eq!(!avoided_backends(&checks).is_empty(), is_avoided, "{verdict:?}");
        }
    }

    /// Returns the backends that new flows avoid without a commit.
    fn avoided_backends(checks: &CheckResults) -> BTreeSet<BackendId> {
        let mut history = CheckHistory::new(&Overlay::default(), Time::ZERO);
        let cluster = ClusterView::default();
        let findings = history.observe(&Findings::default(), &BTreeSet::new(), &catalog(), checks, cluster, Time::ZERO);
        findings.closed.into_keys().collect()
    }

    #[test]
    fn large_pings_steer_flows_only_while_half_of_the_pool_is_beyond_doubt() {
        let ids = |numbers: &[u16]| numbers.iter().copied().map(BackendId).collect::<BTreeSet<_>>();
        // Backends without large pings, those that fail clients for certain, and those that new flows avoid.
        for (doubted, faulty, avoided) in [(&[1][..], &[][..], &[1][..]), (&[1, 2], &[], &[]), (&[1, 2], &[3], &[3])] {
            let checks = CheckResults {
                without_large_pings: ids(doubted),
                behind_faulty_links: ids(faulty),
                ..CheckResults::default()
            };
            assert_eq!(avoided_backends(&checks), ids(avoided), "{doubted:?}, {faulty:?}");
        }
    }
}
