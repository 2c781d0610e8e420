//! The periodic tick: updates flow sync, alive bits and backends, and reports to the leader and to VIP failover.

use std::collections::BTreeSet;
use std::time::Duration;

use redirector_config::{Config, Prefix};
use redirector_policy::planner::NodeReport;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::time::Time;

use super::Node;
use super::context::{Context, MapTypes};
use super::output::Output;
use super::steps::Step;
use crate::addresses::liveness::OwnLink;
use crate::addresses::paused;
use crate::addresses::rejoin::{IDLE_MIN, Observation, OtherSide};
use crate::committed_view::CommittedView;
use crate::eligibility::Reach;
use crate::flow_sync::{FlowSyncStatus, SyncInput, extra_replica_services, pool_changes};
use crate::heartbeats::detector::PeerState;

/// How often to check the peers while all nodes serve. A change of an alive bit or of a peer's state is handled at once.
const PEERS_INTERVAL: Duration = Duration::from_millis(200);

/// An unchanged report is resent to the leader at this interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Set while nothing changes, so that ticks can skip the peers.
pub(super) struct Quiet {
    since: Time,
    /// The count of path changes at that tick. A higher count ends the quiet period.
    path_changes: u64,
}

impl Node {
    pub(super) fn schedule_full_tick(&mut self) {
        self.quiet = None;
        self.steps.schedule(Step::Measure);
    }

    pub(super) fn tick(&mut self, context: &mut Context<'_, impl MapTypes>, now: Time) {
        self.controller.note_activity(context.liveness.local_status(), now);
        self.controller.set_self_report(self.self_report(context.config, now));
        self.outputs.push_back(Output::AgentActivity(self.controller.agent_activity(context.liveness)));

        let without_large_pings = self.links.hosts_without_large_frames().flat_map(|host| &host.backends);
        context.paths.step(self.measurement.result_changes, without_large_pings.copied().collect(), now);
        let path_changes = context.paths.changes();
        let quiet = self.quiet.as_ref().filter(|quiet| quiet.path_changes == path_changes);
        if quiet.is_some_and(|quiet| now - quiet.since < PEERS_INTERVAL) {
            return self.update_backends(context, now);
        }

        let delivered = self.update_peers(context, now);
        self.quiet = self.controller.all_serve().then_some(Quiet { since: now, path_changes });
        self.expect_flows_of_late_peers(context, now);
        // Update the backends before the report, which the leader takes as proof that a stopped backend is fenced here.
        self.update_backends(context, now);
        self.update_rejoin(context, now);
        if context.raft.is_some() {
            self.report(delivered.as_ref(), self.is_sending_flows(context), now);
        }

        // A lossy link may also lose the transfer of leadership, so each tick repeats it.
        if !self.record().may_lead() {
            self.outputs.push_back(Output::Resign);
        }

        // Poll a deferred slot table: its wait ends by the alive bits or by a timeout, and not by a new commit.
        if self.reconciler.awaited().is_some() {
            self.steps.schedule(Step::ReadState);
        }
        self.outputs.push_back(Output::PublishStates);
        self.steps.schedule(Step::Unserved);
        self.steps.schedule(Step::View);
        self.steps.schedule(Step::Events);
    }

    /// Updates the alive bits. Returns which peers are in sync.
    fn update_peers(&mut self, context: &mut Context<'_, impl MapTypes>, now: Time) -> Option<FlowSyncStatus> {
        let committed = if context.raft.is_some() { self.reconciler.committed() } else { CommittedView::NoConsensus };
        // Flow sync must have the applied slot table before it can say whether peers are in sync.
        self.set_sync_targets(context, committed);
        let mut delivered = context.flow_sync.as_ref().and_then(|flow_sync| flow_sync.delivered());

        let maps = context.liveness;
        let state = context.committed();
        let node = &context.desired.node;
        self.controller.update_port_sync(maps.local_status(), node, delivered.as_ref(), state.as_deref(), now);
        if let Some(delivered) = &mut delivered {
            // Keep these peers from being marked alive: their newer state may list this node as down.
            let ahead = self.controller.peers_ahead(maps, self.reconciler.known());
            delivered.to.retain(|peer| !self.reconciler.blocks_new_peers() && !ahead.contains(peer));
        }
        self.controller.step(maps, delivered.as_ref(), committed, now);
        delivered
    }

    fn set_sync_targets(&self, context: &mut Context<'_, impl MapTypes>, committed: CommittedView<'_>) {
        let Context { flow_sync: Some(flow_sync), desired, liveness, .. } = context else { return };
        let awaited = self.reconciler.awaited();
        let extra_replica_services = extra_replica_services(committed, desired);
        let pool_changes = pool_changes(committed, desired);
        let is_returning = awaited.is_some();
        let (slots, digest, committed) =
            awaited.unwrap_or_else(|| (&desired.slots, liveness.local_status().slots.load(), committed));
        flow_sync.set_targets(SyncInput {
            slots,
            digest,
            alive: liveness.alive(),
            committed,
            extra_replica_services,
            is_returning,
            pool_changes,
            resyncs: self.controller.detector().peers().iter().map(|(id, peer)| (*id, peer.resyncs)).collect(),
            caught_up: self.controller.caught_up_peers(),
            snat_sources: desired.node.snat_sources,
        });
    }

    /// Returns whether this node returns from a partition, and a peer that it hears again still lacks its flows.
    fn is_sending_flows(&self, context: &Context<'_, impl MapTypes>) -> bool {
        let flow_sync = context.flow_sync.as_ref().filter(|_| self.reconciler.blocks_new_peers());
        let Some(delivered) = flow_sync.and_then(|flow_sync| flow_sync.delivered()) else { return false };
        self.controller.peers_in(&[PeerState::Syncing]).any(|peer| !delivered.to.contains(&peer))
    }

    /// Sends the report to the leader if it has changed, or after [`REPORT_INTERVAL`].
    fn report(&mut self, delivered: Option<&FlowSyncStatus>, is_sending_flows: bool, now: Time) {
        let report = self.backends.policy.complete_report(NodeReport {
            is_sending_flows,
            has_withdrawn: self.measurement.is_attracting_clients == Some(false),
            serves_while_draining: self.measurement.is_attracting_clients == Some(true),
            turn: self.measurement.turn.clone(),
            ..self.reconciler.report(&self.controller, delivered, now)
        });
        assert!(!report.suspects.contains(&self.controller.me()), "a node must not vote itself down");
        assert_eq!(report.share == 0, self.record().is_impaired(), "only an impaired node gives all its slots away");
        let is_due = self.reported.as_ref().is_none_or(|(last, at)| *last != report || now - *at >= REPORT_INTERVAL);
        if is_due || report.resynced != report.installed {
            self.quiet = None;
        }
        if is_due {
            self.reported = Some((report.clone(), now));
            self.outputs.push_back(Output::Report(Box::new(report)));
        }
    }

    fn update_rejoin(&mut self, context: &Context<'_, impl MapTypes>, now: Time) {
        let seen = Observation {
            is_isolated: self.record().is_isolated,
            has_stalled: self.checked_peers_at.replace(now).is_some_and(|at| now - at >= IDLE_MIN),
            reaches_no_backend: self.backends.checks.is_isolated,
            served_packets: self.measurement.served_packets,
        };
        let other_side = || match self.reconciler.followed() {
            Some(state) => self.controller.other_side(context.liveness, state, now),
            None => OtherSide::NotServing,
        };
        self.rejoin.step(seen, other_side, now);
        self.controller.set_awaits_checks(self.rejoin.awaits_checks(now));
    }

    /// Updates the addresses that this node must not hold, even as the last node: VIPs without a carrier or with only
    /// [`paused`] pools, source addresses whose replies cannot reach the clients, and its VIPs while it
    /// [rejoins](crate::addresses::rejoin) its peers.
    pub(super) fn update_unserved(&mut self, config: &Config) {
        let mut unserved = if self.backends.policy.is_paused() { paused::unserved(config) } else { BTreeSet::new() };
        let mut peers = config.members.iter().filter(|member| member.id != config.node.id);
        let is_isolated = config.members.len() > 1 && !peers.any(|peer| self.view.alive.is_alive(peer.id.0));
        // The cable to the clients may also have carried the heartbeats. This node would then still defend the source
        // addresses on the backends' side, and draw replies that it cannot deliver.
        if self.links.reading().reach == Reach::NoCarrier && is_isolated {
            unserved.extend(config.members.iter().flat_map(|member| &member.sources).copied().map(Prefix::from));
        }
        // When the carrier returns, this node would otherwise take the clients from its peers before it has their
        // flows.
        if is_isolated {
            unserved.extend(&self.measurement.vips_without_carrier);
        }
        if self.rejoin.is_withdrawn() {
            // Keep this node's own source addresses, which get the replies to its health checks.
            let me = config.members.iter().find(|member| member.id == config.node.id);
            let own_sources = me.map_or(&[][..], |me| &me.sources);
            let vips = config.vips.iter().map(|vip| vip.address);
            unserved.extend(vips.filter(|vip| !own_sources.contains(&vip.address())));
        }
        if unserved != self.unserved {
            self.unserved.clone_from(&unserved);
            self.outputs.push_back(Output::Unserved(unserved));
        }
    }

    pub(super) fn update_view(&mut self, context: &Context<'_, impl MapTypes>, now: Time) {
        let mut view = self.controller.view(context.liveness, context.config, self.measurement.is_attached, now);
        if view.own_link == OwnLink::Steady && self.rejoin.is_isolated_without_clients(now) {
            view.own_link = OwnLink::NoClients;
        }
        assert!(self.record().may_serve() || !view.should_serve(), "a node that syncs must attract no clients");
        assert!(!self.record().is_removed || !view.should_serve(), "a removed node must attract no clients");
        if view != self.view {
            self.view.clone_from(&view);
            self.outputs.push_back(Output::View(Box::new(view)));
        }
    }
}
