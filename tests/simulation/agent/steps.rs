//! The steps of the product's `reconcile`, on simulated maps and a simulated disk.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use anyhow::{Result, ensure};
use redirector_agent::member::commands;
use redirector_agent::reconcile::{Installed, Node, Part, Parts, reconcile};
use redirector_config::{Config, ConfigVersion};
use redirector_node::heartbeats::controller::{Host, heartbeat_key};
use redirector_node::ownership::reconciler::Reconciler;
use redirector_node::tick::run_tick;
use redirector_policy::state::{ClusterState, LogIndex};
use redirector_policy::vip_plan;
use redirector_types::time::Time;

use super::{Agent, compile};
use crate::MS;
use crate::data_plane::Plane;
use crate::disk::Committed;

/// How long the disk takes for a configuration. Ticks, messages and faults come in between.
const WRITE_TIME: u64 = 5 * MS;

/// A write of a configuration to disk.
pub(super) enum DiskWrite {
    Running { what: Committed, until: u64 },
    Ended { version: ConfigVersion, is_saved: bool },
}

impl DiskWrite {
    pub(super) fn is_due(&self, now: u64) -> bool {
        matches!(self, Self::Running { until, .. } if now >= *until)
    }
}

impl Agent {
    /// Marks a part as dirty, and reconciles.
    pub(super) fn update(&mut self, part: Part, plane: &mut Plane, now: u64) {
        self.parts.mark(part);
        self.reconcile(plane, now);
    }

    pub(super) fn reconcile(&mut self, plane: &mut Plane, now: u64) {
        let mut steps = Steps { agent: self, plane, now };
        let polled = pin!(reconcile(&mut steps)).poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_ready(), "no simulated step waits");
    }

    /// Ends the running write, if there is one.
    pub(super) fn finish_write(&mut self, plane: &mut Plane, now: u64) {
        if let Some(DiskWrite::Running { what, .. }) = self.write.take() {
            self.write = Some(DiskWrite::Ended { version: what.version, is_saved: self.disk.commit(what) });
            self.update(Part::Configuration, plane, now);
        }
    }
}

/// An agent with its data plane, at one moment.
struct Steps<'a> {
    agent: &'a mut Agent,
    plane: &'a mut Plane,
    now: u64,
}

/// Turns the committed configuration into that of a node, and into its record on disk.
fn read_committed(state: &ClusterState, own: &Config) -> (Config, Committed) {
    let shared = &state.config;
    let next = shared.content.for_node(own, "committed").unwrap_or_else(|wrong| panic!("{wrong}"));
    (next, Committed { version: shared.version, content: shared.content.clone() })
}

impl Steps<'_> {
    fn write_tables(&mut self, config: &Config, state: &ClusterState) {
        let Self { agent, plane, now } = self;
        let mut desired = compile(config, plane);
        agent.reconciler.add_committed(state, &agent.desired, &mut desired);
        desired.inherit_overlay(&agent.desired, Time::from_nanos(*now));
        agent.backends.step(&mut desired, Some(state), Time::from_nanos(*now));
        plane.tables.memory.now.set(*now);
        plane.install(&desired);
        agent.desired = desired;
    }
}

impl Node for Steps<'_> {
    fn parts(&mut self) -> &mut Parts {
        &mut self.agent.parts
    }

    fn reconciler(&mut self) -> Option<&mut Reconciler> {
        Some(&mut self.agent.reconciler)
    }

    fn is_waiting(&self) -> bool {
        matches!(self.agent.write, Some(DiskWrite::Running { .. }))
    }

    fn committed(&mut self) -> Option<Arc<ClusterState>> {
        Some(self.agent.coordinator.state().clone()).filter(|state| state.index > LogIndex::NONE)
    }

    /// The simulated network needs no addresses, and the key is never rotated.
    fn use_members(&mut self, _: &ClusterState) -> bool {
        false
    }

    fn should_defer(&mut self, state: &Arc<ClusterState>) -> bool {
        let maps = &self.plane.tables.memory.desired;
        self.agent.reconciler.should_defer(state, &maps.slots, &maps.alive, Time::from_nanos(self.now))
    }

    /// Only a node without peers does.
    fn has_lost_version(&mut self, _: &ClusterState) -> bool {
        false
    }

    async fn install(&mut self, state: &ClusterState) -> Result<Installed> {
        let Self { agent, now, .. } = self;
        let (next, what) = read_committed(state, &agent.config);
        match agent.write.take() {
            Some(DiskWrite::Ended { version, is_saved }) if version == what.version => {
                ensure!(is_saved, "the disk is full");
            }
            _ => {
                agent.write = Some(DiskWrite::Running { what, until: *now + WRITE_TIME });
                return Ok(Installed::Later);
            }
        }
        self.write_tables(&next, state);
        self.agent.config = next;
        Ok(Installed::Changed)
    }

    async fn restore_removed_backends(&mut self, state: &ClusterState) -> bool {
        let Agent { reconciler, config, desired, .. } = &*self.agent;
        let Some(complete) = reconciler.with_removed_backends(state, config, desired) else { return false };
        for config in [complete, config.clone()] {
            self.write_tables(&config, state);
        }
        true
    }

    fn configure_checks(&mut self) -> Result<()> {
        let Agent { config, desired, controller, scheduler, replication, boot, .. } = self.agent;
        replication.sync_targets.forget();
        let next_incarnation = || unreachable!("the maps have an incarnation since the agent started");
        let host = Host { boot_id: *boot, next_incarnation, time: Time::from_nanos(self.now) };
        let key = config.cluster.key.expect("the simulation's configuration has a key").0;
        let plan = controller.configure(&mut self.plane.board, config, &[heartbeat_key(key, 0)], desired, host)?;
        scheduler.set_plan(&self.plane.board, plan, self.now);
        Ok(())
    }

    fn write_slots(&mut self, state: &Arc<ClusterState>, is_complete: bool) -> Result<()> {
        let Self { agent, plane, now } = self;
        plane.tables.memory.now.set(*now);
        Ok(agent.reconciler.apply_state(state, is_complete, &mut agent.desired, &mut plane.tables, &plane.board)?)
    }

    /// Simulated interfaces never change.
    async fn update_interfaces(&mut self) -> bool {
        false
    }

    /// Simulated MAC addresses never change.
    async fn read_next_hops(&mut self) {}

    fn configure_planner(&mut self) {
        let Agent { coordinator, config, .. } = self.agent;
        coordinator.config = commands::planner(config, coordinator.state().config.version);
    }

    async fn configure_vips(&mut self) {
        let Self { agent, plane, now } = self;
        let Some(state) = agent.reconciler.followed() else { return };
        let actions = agent.vips.handle_plan(&vip_plan::committed(&agent.config, &state.vips), Time::from_nanos(*now));
        agent.hold(plane, actions);
    }

    fn update_peers(&mut self) {
        let Agent { controller, desired, replication, reconciler, .. } = self.agent;
        let report = run_tick(
            controller,
            &self.plane.board,
            desired,
            Some(replication),
            Some(reconciler),
            Time::from_nanos(self.now),
        );
        self.agent.update_backends(self.plane, self.now);
        if let Some(report) = report {
            let mut report = self.agent.backends.policy.complete_report(report);
            report.has_withdrawn =
                self.agent.controller.record().is_leaving() && self.plane.tables.memory.held.is_empty();
            self.agent.coordinator.handle_report(report, Time::from_nanos(self.now));
        }
    }

    async fn update_vip_view(&mut self) {
        let Self { agent, plane, now } = self;
        let view = agent.controller.view(&plane.board, &agent.config, true, Time::from_nanos(*now));
        if view != agent.vip_view {
            agent.vip_view.clone_from(&view);
            if let Some(floating) = &mut agent.floating {
                floating.handle_view(&view, Time::from_nanos(*now));
            }
            let actions = agent.vips.handle_view(view, Time::from_nanos(*now));
            agent.hold(plane, actions);
        }
    }
}
