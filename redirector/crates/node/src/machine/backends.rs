//! The node's steps for backends. They collect health checks, heartbeats, flow table scans and the peers' flow reports,
//! and pass them to the [backend policy](redirector_policy::backend), which decides each backend's state.

use std::time::Duration;

use anyhow::Error;
use redirector_policy::backend::catalog::{BackendName, Catalog};
use redirector_policy::backend::drain::DrainInput;
use redirector_policy::backend::findings::CheckResults;
use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
use redirector_policy::state::ClusterState;
use redirector_tables::committed;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::Node;
use super::context::{Context, MapTypes, RaftView};
use super::output::Output;
use super::steps::Step;
use crate::eligibility::Verdict;
use crate::flow_report::{Ejection, FlowReport};
use crate::heartbeats::detector::PeerState;
use crate::path_health::backends::cluster_view;

/// How long a peer counts as just returned. Otherwise a peer that stays outdated would pin new UDP flows for ever.
const JUST_BACK: Duration = Duration::from_secs(2);

impl Node {
    /// Adds the shed level and the backend states to the `next` tables, which will replace the `current` ones.
    pub fn prepare_tables(
        &mut self,
        current: &DesiredTables,
        next: &mut DesiredTables,
        committed: Option<&ClusterState>,
        now: Time,
    ) {
        next.node.shed_level = self.shedder.level_of_load().max(next.node.min_shed_level);
        next.inherit_overlay(current, now);
        self.backends.step(next, committed, now);
        self.backends.drains.forget_outdated(&next.catalog);
        if current.backends.keys().ne(next.backends.keys()) {
            self.audit.forget();
        }
    }

    /// Reads the results of the checks, and applies the states of the backends.
    pub(super) fn update_backends(&mut self, context: &mut Context<'_, impl MapTypes>, now: Time) {
        let Self { backends, controller, reconciler, .. } = self;
        if let Some(RaftView { state: Some(state), can_commit, .. }) = &context.raft {
            backends.cluster = cluster_view(state, *can_commit, controller, reconciler, context.liveness);
        }
        backends.checks = context.paths.results(context.desired, &backends.policy);
        backends.checks.has_link_fault = controller.record().verdict.is_link_fault();
        backends.checks.has_only_lossier_peers = controller.has_only_lossier_peers();
        for &peer in controller.faulty_peers().keys() {
            backends.checks.behind_faulty_links.extend(context.desired.backends_on(peer));
        }
        context.paths.forget_outages_from_link_faults(&backends.checks);

        let ejections = context.peer_reports().ejections(now);
        for (backend, service) in ejections.iter().filter_map(|ejection| ejection.ids(&context.desired.catalog)) {
            backends.checks.ejected_by_peers.entry(backend).or_default().insert(service);
        }
        context.paths.set_peer_ejections(&backends.checks.ejected_by_peers);
        note_stalled_servers(&mut backends.checks, &context.desired.catalog);

        // A backend on a peer gets frames only through that peer's data plane. A probe passes even while that is not
        // loaded, so without L4 checks the heartbeats must decide.
        let catalog = &context.desired.catalog;
        for peer in controller.peers_in(&[PeerState::Unknown, PeerState::Suspect]) {
            let on_peer = context.desired.backends_on(peer);
            let unchecked = on_peer.filter(|id| catalog.pool_of(*id).is_some_and(|pool| pool.rules.lacks_l4_checks));
            backends.checks.behind_faulty_links.extend(unchecked);
        }

        // Peers still forward flows to this node, but the backends that run on it cannot reply to their clients.
        if controller.record().verdict == Verdict::LinkFault {
            backends.checks.behind_faulty_links.extend(context.desired.own_backends());
        }
        let live_peers: Vec<NodeId> = controller.peers_in(&[PeerState::Alive]).collect();
        spare_live_nodes(&mut backends.checks, context.desired, &live_peers);

        let committed = context.committed();
        let before = backends.step(context.desired, committed.as_deref(), now);
        self.outputs.push_back(Output::WriteOverlay(before.map(Box::new)));
    }

    /// Treats unknown UDP flows as old for a while when a peer's agent returns after missing changes of pools. That
    /// peer has served stateless flows by its old tables, so no owner knows them, and as new flows they would change
    /// backends.
    pub(super) fn expect_flows_of_late_peers(&self, context: &mut Context<'_, impl MapTypes>, now: Time) {
        let peers = self.controller.detector().peers();
        let late = self.controller.outdated_peers(now).filter(|(id, _)| {
            peers.get(id).is_some_and(|peer| peer.state == PeerState::Alive && now - peer.since < JUST_BACK)
        });
        let (Some(applied), Some(state)) = (late.map(|(_, applied)| applied).min(), self.reconciler.followed()) else {
            return;
        };

        // Only the pools whose changes the peer has missed: in others, new flows would go to drained or removed
        // backends.
        let missed = state.pools.iter().filter(|(_, pool)| pool.since > applied);
        let missed = missed.filter_map(|(name, _)| context.desired.catalog.pool_id(name));
        if let Err(error) = committed::expect_old_flows(context.tables, context.desired, missed).map_err(Error::from) {
            tracing::error!("cannot pin the UDP flows of an outdated peer, they may change backends: {error:#}");
        }
    }

    pub(super) fn use_flow_scan(&mut self, context: &Context<'_, impl MapTypes>, now: Time) {
        let Some(scan) = self.scan.take() else { return };
        self.quiet = None;
        if let Err(error) = self.reconciler.set_old_flows(&scan, &*context.tables, context.desired) {
            tracing::error!("cannot check migrating Maglev entries for old flows: {:#}", Error::from(error));
        }
        self.backends.handle_scan(&scan, now);
        if !scan.drains.served.is_empty() {
            self.steps.schedule(Step::Drains);
        }
        self.outputs.push_back(Output::CollectGarbage(scan));
    }

    /// Updates the progress of draining backends, and sends this node's flow report to its peers.
    pub(super) fn update_drains(&mut self, context: &mut Context<'_, impl MapTypes>, now: Time) {
        let Some(state) = context.committed() else { return };
        let me = self.controller.me();
        let alive = context.liveness.alive();
        let members = context.config.members.iter().map(|member| member.id);
        let peers: Vec<NodeId> = members.filter(|id| *id != me && alive.is_alive(id.0)).collect();
        let reports = context.peer_reports();
        let input = DrainInput {
            catalog: &context.desired.catalog,
            overlay: &context.desired.overlay,
            state: &state,
            installed: self.reconciler.installed(),
            me,
            peers: &peers,
            peer_flows: &|peer, backend: &BackendName, since| reports.draining_flows(peer, backend, since, now),
            peer_untracked_for: &|peer, backend: &BackendName| reports.untracked_for(peer, backend, now),
        };
        // A restarted agent must not call a backend drained that may still have untracked connections.
        let untracked_at = &context.liveness.local_status().untracked_at;
        let drains = &mut self.backends.drains;
        drains.inherit(Some(Time::from_nanos(untracked_at.load())).filter(|at| *at != Time::ZERO));
        drains.note_lost_flows(self.controller.lost_flows_at().max(reports.lost_flows_at()));
        self.outputs.extend(drains.step(&input, now).into_iter().map(Output::Event));
        untracked_at.store(drains.untracked_at(now).unwrap_or(Time::ZERO).as_nanos());

        let counted_until = peers.iter().map(|peer| reports.arrived_at(*peer)).min().unwrap_or(now);
        let nat_replies = context.paths.count_nat_replies(&context.desired.catalog, &reports, counted_until, now);
        self.send_flow_report(&context.desired.catalog, &nat_replies, now);
    }

    fn send_flow_report(&mut self, catalog: &Catalog, nat_replies: &[(&BackendName, u64)], now: Time) {
        let since_loss = self.backends.drains.time_since_lost_flows(catalog, now);
        let mut report =
            FlowReport { lost_flows_ago_s: since_loss.map(|time| time.as_secs() as u32), ..FlowReport::default() };
        for &(name, count) in nat_replies {
            // An empty pool tells the peers that this node has counted, and is not the gateway.
            let pool = report.nat_replies.entry(name.pool.clone()).or_default();
            pool.extend((count > 0).then(|| (name.backend.clone(), count)));
        }
        for (name, count) in self.backends.drains.own_counts() {
            report.installed = Some(self.reconciler.installed());
            report.draining.entry(name.pool.clone()).or_default().insert(name.backend.clone(), count.own);
            if count.has_copies {
                report.with_copies.entry(name.pool.clone()).or_default().insert(name.backend.clone());
            }
        }
        for (name, time) in self.backends.drains.own_untracked_times(now) {
            let pool = report.untracked_for_s.entry(name.pool.clone()).or_default();
            pool.insert(name.backend.clone(), time.as_secs() as u32);
        }
        for (&backend, services) in &self.backends.checks.ejected {
            report.ejections.extend(services.iter().filter_map(|service| Ejection::new(catalog, backend, *service)));
        }
        if report != FlowReport::default() {
            self.outputs.push_back(Output::FlowReport(report));
        }
    }
}

/// Softens `Down` to `Filtered` for backends on this node or on live peers. Heartbeats prove that their host is alive,
/// as ARP does for other backends.
fn spare_live_nodes(checks: &mut CheckResults, desired: &DesiredTables, live_peers: &[NodeId]) {
    for (id, verdict) in checks.failed.iter_mut().filter(|(_, verdict)| **verdict == BackendVerdict::Down) {
        if desired.runs_here_or_on(*id, live_peers) && !checks.behind_faulty_links.contains(id) {
            *verdict = BackendVerdict::NotReady(ServerState::Filtered);
        }
    }
}

/// Marks a failed backend as stalled if a passive check finds its remaining UDP flows unanswered. These then move.
fn note_stalled_servers(checks: &mut CheckResults, catalog: &Catalog) {
    for (id, services) in checks.ejected.iter().chain(&checks.ejected_by_peers) {
        if let Some(verdict) = checks.failed.get_mut(id)
            && services.iter().filter_map(|id| catalog.services.get(id)).any(|service| !service.is_tcp)
        {
            *verdict = BackendVerdict::NotReady(ServerState::Stalled).max(*verdict);
        }
    }
}
