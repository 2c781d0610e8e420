//! Floods and unhealthy hosts, and what `production.md` promises then.

use std::time::Duration;

use promises::{EventKind, outage};
use redirector_config::Protocol;
use redirector_ebpf::reason::Reason;
use redirector_node::shedding::thresholds::Metric;
use redirector_types::node::NodeId;

use super::layout::priority;
use super::{Habit, Kind, Outcome, Segment, Site};
use crate::{Failure, SECOND};

/// A load in per cent for each shed level, with the priorities whose new flows are denied.
const DENIED_BY_LOAD: [(u8, &[&str]); 4] =
    [(60, &[]), (75, &["low"]), (90, &["low", "normal"]), (99, &["low", "normal", "high"])];

/// The level falls by one in two seconds.
const COOL_DOWN_TIME: u64 = 7 * SECOND;

/// A node has begun to give its traffic away after so many seconds of poor health.
const HANDOVER_SECONDS: u64 = 8;

/// A node ignores a disk that stalls for less than this.
const STALL_DETECTION_TIME: Duration = Duration::from_secs(3);

/// A node takes a quarter of its share back in six seconds.
const RECOVERY_SECONDS: u64 = 26;

impl Site {
    /// Floods all nodes more and more. Within a second, each load must deny exactly its priorities.
    pub(super) fn overload_nodes(&mut self) -> Result<(), Failure> {
        for (percent, denied) in DENIED_BY_LOAD {
            self.flood_nodes(percent);
            self.advance_cluster(SECOND)?;
            self.check_denied(denied);

            // Only the highest level touches open connections, and only those of the lowest priority.
            let mut spared = self.tcp_services();
            spared.retain(|service| priority(*service) != "low" || !denied.contains(&"high"));
            self.use_connections(|one| one.habit == Habit::Busy && spared.contains(&one.flow.service));
        }
        self.flood_nodes(0);
        self.advance_cluster(COOL_DOWN_TIME)?;
        self.check_denied(&[]);
        self.step()
    }

    fn flood_nodes(&mut self, percent: u8) {
        self.world.log(format_args!("a flood takes {percent} % of each CPU"));
        for plane in self.world.hosts.iter_mut().flat_map(|host| &mut host.plane) {
            plane.hardware.flood_percent = percent;
        }
    }

    fn tcp_services(&self) -> Vec<usize> {
        let services = self.layout.services.iter().enumerate();
        services.filter(|(_, service)| service.protocol == Protocol::Tcp).map(|(index, _)| index).collect()
    }

    fn check_denied(&mut self, denied: &[&str]) {
        for service in self.tcp_services() {
            let priority = priority(service);
            if !denied.contains(&priority) {
                self.connect(service, 1, Habit::Short);
                continue;
            }
            let flow = self.new_flow(service);
            let outcome = self.send(flow, Segment::Syn);
            if !matches!(outcome, Outcome::Dropped(Reason::ShedNewFlow | Reason::ShedEstablished)) {
                self.world
                    .checks
                    .fail(format_args!("an overloaded node does not shed priority {priority}: {outcome:?}"));
            }
        }
    }

    /// Lets a host run out of memory. It must give some of its slots away, but not all. No packet may be lost.
    pub(super) fn degrade_host(&mut self, node: NodeId) -> Result<(), Failure> {
        self.run_with_bad_metrics(node, &[Metric::PRESSURE], HANDOVER_SECONDS)?;
        let share = self.relative_slot_share(node);
        if !(0.1..0.9).contains(&share) {
            self.world.checks.fail(format_args!("n{node} is degraded, and has {share:.2} of an equal share of slots"));
        }
        self.heal_host(node)
    }

    /// Lets the disk of a host stall. It must hand over all its traffic. No packet may be lost.
    pub(super) fn stall_disk(&mut self, node: NodeId) -> Result<(), Failure> {
        if self.layout.kind == Kind::Floating {
            // Its holder releases a floating VIP before the next node takes it, so every move has a gap.
            self.world.record_move(EventKind::Change, STALL_DETECTION_TIME + outage::SWITCHOVER);
        }
        self.run_with_bad_metrics(node, &[Metric::FSYNC], HANDOVER_SECONDS)?;
        if self.world.holders().contains(&node) || self.relative_slot_share(node) > 0.0 {
            self.world.checks.fail(format_args!("n{node} is unhealthy, and keeps the VIP or slots"));
        }
        self.heal_host(node)
    }

    fn heal_host(&mut self, node: NodeId) -> Result<(), Failure> {
        self.run_with_bad_metrics(node, &[], RECOVERY_SECONDS)?;
        self.advance_until("a healthy node has its slots back", |site| site.relative_slot_share(node) > 0.9)
    }

    fn run_with_bad_metrics(&mut self, node: NodeId, metrics: &'static [Metric], seconds: u64) -> Result<(), Failure> {
        let names: Vec<&str> = metrics.iter().map(|metric| metric.name).collect();
        self.note_node_trouble(format_args!("n{node} has the bad metrics {names:?}"));
        self.world.host_mut(node).plane.as_mut().expect("the node runs").hardware.bad_metrics = metrics;
        self.run_for(seconds)
    }

    /// Returns the slots that a node owns, as a multiple of an equal share.
    fn relative_slot_share(&self, node: NodeId) -> f64 {
        let slots = self.world.hosts[0].plane.as_ref().expect("the node runs").slots();
        let owned = slots.iter().filter(|slot| slot.ranks[0] == node.0).count();
        (owned * usize::from(self.layout.nodes)) as f64 / slots.len() as f64
    }
}
