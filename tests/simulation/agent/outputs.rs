//! Carries out the outputs of the product's `Node`, on maps in memory and a simulated disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use redirector_cluster::raft::commands;
use redirector_config::{Config, ConfigVersion};
use redirector_dataplane::flows::scan::{FlowScan, ScanTask};
use redirector_node::addresses::floating::FloatingGroup;
use redirector_node::addresses::holder::AddressInput;
use redirector_node::addresses::settings::AddressSettings;
use redirector_node::flow_sync::FlowSync as _;
use redirector_node::heartbeats::controller::Host;
use redirector_node::{
    CommittedState, Context, DueMeasurements, Input, Installed, Measurement, Output, RaftView, Timer,
};
use redirector_policy::event::EventKind;
use redirector_policy::state::{ClusterState, LogIndex};
use redirector_types::time::Time;

use super::{Agent, AgentOutput, compile, heartbeat_keys};
use crate::MS;
use crate::data_plane::Plane;
use crate::disk::Committed;

/// An agent's fast scan takes a second, and the next one starts at a tick of [`Timer::Check`].
const URGENT_SCAN_INTERVAL: Duration = Duration::from_millis(1400);

/// How long the disk takes for a configuration. Ticks, messages and faults come in between.
const WRITE_TIME: u64 = 5 * MS;

/// How long the product's consensus thread still claims a quorum after it has lost it.
const QUORUM_GRACE: u64 = 750 * MS;

/// A write of a configuration to disk.
pub(super) enum DiskWrite {
    Running { what: Committed, until: u64 },
    Ended { version: ConfigVersion, is_saved: bool },
}

impl DiskWrite {
    pub(super) fn begin(what: Committed, now: Time) -> Self {
        Self::Running { what, until: now.as_nanos() + WRITE_TIME }
    }

    pub(super) fn is_due(&self, now: u64) -> bool {
        matches!(self, Self::Running { until, .. } if now >= *until)
    }
}

impl Agent {
    /// Passes an event to the node, and carries out all its outputs.
    pub(super) fn handle(&mut self, input: Input, plane: &mut Plane, now: u64) {
        let status = self.status();
        if status.has_quorum {
            self.quorum_at = now;
        }
        plane.tables.memory.now.set(now);
        let time = Time::from_nanos(now);
        self.node.handle(input, time);
        loop {
            let state = Some(self.coordinator.state().clone()).filter(|state| state.index > LogIndex::NONE);
            let mut context = Context::<Plane> {
                config: &self.config,
                running: self.running_version(),
                desired: &mut self.desired,
                tables: &mut plane.tables,
                liveness: &plane.board,
                paths: &mut self.checks.states,
                flow_sync: Some(&mut self.replication),
                raft: Some(RaftView {
                    state,
                    leader: status.leader,
                    has_quorum: status.has_quorum,
                    can_commit: now < self.quorum_at + QUORUM_GRACE,
                }),
                is_busy: matches!(self.write, Some(DiskWrite::Running { .. })),
            };
            let Some(output) = self.node.poll_output(&mut context, time) else { return };
            if let Some(result) = self.execute(output, plane, time) {
                self.node.handle(result, time);
            }
        }
    }

    /// Ends the running write, if there is one.
    pub(super) fn finish_write(&mut self, plane: &mut Plane, now: u64) {
        if let Some(DiskWrite::Running { what, .. }) = self.write.take() {
            let is_saved = self.disk.commit(what.clone());
            if !what.is_reverted {
                self.write = Some(DiskWrite::Ended { version: what.version, is_saved });
            } else if is_saved {
                self.finish_local_revert(what, plane, Time::from_nanos(now));
            }
            self.handle(Input::JobFinished, plane, now);
        }
    }

    fn execute(&mut self, output: Output, plane: &mut Plane, now: Time) -> Option<Input> {
        match output {
            Output::ReadState => return self.read_state(),
            Output::Install(state) => return Some(Input::Installed(self.install(&state, plane, now))),
            Output::RestoreRemovedBackends(state) => return self.restore_removed_backends(&state, plane, now),
            Output::ConfigureChecks => return Some(Input::ChecksConfigured(self.configure_checks(plane, now))),
            Output::Measure(due) => return Some(Input::Measured(Box::new(self.measure(due, plane, now)))),
            Output::SendPings(pings) => return Some(Input::PingsSent(self.links.send(pings))),
            Output::Timer(Timer::Repair) => return Some(self.scan_flows(plane, now)),
            Output::Timer(Timer::Tick) if self.node.backends().drains.needs_scan(now) => {
                return Some(self.scan_flows(plane, now));
            }

            Output::Timer(Timer::Check) => {
                let is_due = now - self.scanned_at >= URGENT_SCAN_INTERVAL;
                if is_due && plane.tables.memory.flows.has_many_closed_flows() {
                    return Some(self.scan_flows(plane, now));
                }
            }
            Output::ShedLevel(shed) => {
                plane.tables.memory.shed_relief = shed.reliefs.first().copied().unwrap_or(0);
                plane.tables.memory.desired.node.shed_level = shed.level;
            }
            Output::LossyLink(is_lossy) => self.checks.is_link_lossy = is_lossy,
            Output::Revert(revert) => self.revert(revert, now),
            Output::WriteOverlay(Some(_)) => plane.write_overlay(&self.desired),
            Output::ConfigurePlanner => {
                self.coordinator.config = commands::planner(&self.config, self.node.reconciler().running_version());
            }
            Output::ConfigureAddresses => self.configure_addresses(plane, now),
            Output::AgentActivity(activity) => self.agent_activity = activity,
            Output::Report(report) => self.coordinator.handle_report(*report, now),
            Output::Unserved(prefixes) => {
                self.unserved = prefixes.iter().map(|prefix| prefix.address()).collect();
                self.handle_address(AddressInput::Unserved(self.unserved.clone()), plane, now);
            }
            Output::View(view) => {
                self.links.should_serve = view.should_serve();
                self.handle_address(AddressInput::View(*view), plane, now);
            }
            Output::FlowReport(report) => self.outputs.push(AgentOutput::FlowReport(report)),
            Output::Resign => self.coordinator.with_node(|raft| raft.resign(&BTreeSet::new())),
            Output::Refetch(from) => self.coordinator.with_node(|raft| raft.refetch(from)),
            Output::Event(event) if event.kind() == Some(EventKind::Mismatch) => {
                self.outputs.push(AgentOutput::Mismatch(event.peer(), event.to_string()));
            }

            // Simulated hosts have fixed addresses and keys, maps that never fail or run out of ids, and no event log.
            Output::ApplyMembers(_)
            | Output::UpdateInterfaces
            | Output::ReadNextHops
            | Output::WriteOverlay(None)
            | Output::CollectGarbage(_)
            | Output::StateApplied(_)
            | Output::PublishStates
            | Output::Event(_)
            | Output::Timer(Timer::Tick | Timer::Verify | Timer::Refresh) => {}
        }
        None
    }

    fn read_state(&self) -> Option<Input> {
        let state = self.coordinator.state().clone();
        if state.index == LogIndex::NONE {
            return self.node.reconciler().followed().map(|_| Input::LogLost);
        }
        Some(Input::State(CommittedState { state, lacks_running_version: false, has_new_additions: false }))
    }

    fn install(&mut self, state: &ClusterState, plane: &mut Plane, now: Time) -> Result<Installed> {
        let what = Committed::of(state);
        let next = what.config(&self.config).map_err(|wrong| anyhow!("{wrong}"))?;
        match self.write.take() {
            Some(DiskWrite::Ended { version, is_saved }) if version == state.config.version => {
                ensure!(is_saved, "the disk is full");
                let is_running = self.has_reverted_to(&what);
                self.running = Some(what);
                if is_running {
                    return Ok(Installed::Unchanged);
                }
                self.write_tables(&next, state, plane, now);
                self.config = next;
                Ok(Installed::Changed)
            }
            _ => {
                self.write = Some(DiskWrite::begin(what, now));
                Ok(Installed::Later)
            }
        }
    }

    fn restore_removed_backends(&mut self, state: &ClusterState, plane: &mut Plane, now: Time) -> Option<Input> {
        let complete = self.node.reconciler().with_removed_backends(state, &self.config, &self.desired)?;
        for config in [complete, self.config.clone()] {
            self.write_tables(&config, state, plane, now);
        }
        Some(Input::TablesChanged)
    }

    fn write_tables(&mut self, config: &Config, state: &ClusterState, plane: &mut Plane, now: Time) {
        let mut desired = compile(config, plane);
        self.node.reconciler().add_committed(state, &self.desired, &mut desired);
        self.node.prepare_tables(&self.desired, &mut desired, Some(state), now);
        plane.install(&desired);
        self.desired = desired;
    }

    fn configure_checks(&mut self, plane: &mut Plane, now: Time) -> Result<()> {
        self.replication.sync_targets.forget();
        let next_incarnation = || unreachable!("the maps have an incarnation since the agent started");
        let host = Host { boot_id: self.boot, next_incarnation, time: now };
        let keys = heartbeat_keys(&self.config);
        let plan = self.node.configure_heartbeats(&mut plane.board, &self.config, &keys, &self.desired, host)?;
        self.scheduler.set_plan(&plane.board, plan, now.as_nanos());
        self.checks.configure(&self.config, &self.desired, now);
        Ok(())
    }

    fn configure_addresses(&mut self, plane: &mut Plane, now: Time) {
        self.choose_ping_targets();
        let followed = self.node.reconciler().followed();
        let moves = followed.map(|state| state.vip_moves.clone());
        let settings = AddressSettings::of(&self.config, followed.map_or(&BTreeMap::new(), |state| &state.vips));
        self.handle_address(AddressInput::FloatingGroups(FloatingGroup::of(&self.config), moves), plane, now);
        self.handle_address(AddressInput::Settings(settings), plane, now);
    }

    fn measure(&mut self, due: DueMeasurements, plane: &mut Plane, now: Time) -> Measurement {
        Measurement {
            load: due.load.then(|| plane.hardware.sample(now)),
            capacity: self.config.shedding.capacity.into(),
            metrics: due.metrics.then(|| plane.hardware.metrics()),
            ping_replies: due.pings.then(|| std::mem::take(&mut self.links.replies)),
            result_changes: self.checks.result_changes.get(),
            may_have_receive_drops: false,
            lacks_carrier: self.lacks_carrier,
            vips_without_carrier: self.lacks_carrier.then(|| self.config.vips[0].address).into_iter().collect(),
            served_packets: plane.served_packets,
            is_attached: true,
            is_attracting_clients: self.node.record().is_leaving().then_some(!plane.tables.memory.held.is_empty()),
            turn: None,
        }
    }

    fn scan_flows(&mut self, plane: &mut Plane, now: Time) -> Input {
        self.scanned_at = now;
        let memory = &plane.tables.memory;
        let draining = self.node.backends().drains.countable(now).map(|id| id.0).collect();
        let task = ScanTask::new(&self.desired, draining);
        let alive = memory.desired.alive;
        let synced = self.replication.delivered().map(|status| status.to).unwrap_or_default();
        let task = task.with_unsynced_peer(self.desired.peers.keys().any(|peer| !synced.contains(peer)));
        let is_replicated = self.desired.peers.keys().all(|peer| !alive.is_alive(peer.0) || synced.contains(peer));
        let task = task.with_liveness(alive, memory.unfit).with_replicated(is_replicated).with_time(now);
        let scan = FlowScan::run_with(task, &plane.tables, &memory.flows, &mut self.inquiries);
        let scan = scan.expect("reads from memory do not fail");
        for flow in scan.idle.iter().chain(&scan.unanswered) {
            self.outputs.push(AgentOutput::Tickle { client: flow.source(), service: flow.destination() });
        }
        Input::FlowsScanned(Box::new(scan))
    }
}
