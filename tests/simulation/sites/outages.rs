//! Which row of the table each fault has, and what else excuses a failed request.

use std::time::Duration;

use promises::{Event, EventKind, Exemption, outage};
use redirector_config::Protocol;
use redirector_types::node::NodeId;

use super::{Flow, Habit, Health, Kind, Layout, SETTLING_TIME, STEP, ServerId, Site};
use crate::timeline::time;
use crate::{MS, nanos};

/// This many clients arrive when an outage must be over. The usual arrivals would seldom notice a late end.
const CLIENTS_AT_DEADLINE: usize = 16;

/// The interval of the sites' probes.
const PROBE_INTERVAL: u64 = 500 * MS;

impl Site {
    /// Records that a node has died, or has lost its link or its peers.
    pub(super) fn record_node_failure(&mut self, node: u8) {
        let outage = if self.layout.kind == Kind::Floating { outage::SWITCHOVER } else { outage::NODE_FAILURE };
        self.world.record_fault(outage, [node]);
    }

    /// Records an event that concerns only one service, with its time in the table.
    pub(super) fn record_for(&mut self, service: usize, kind: EventKind, outage: Duration) {
        let event = Event { outage, ..Event::new(time(self.world.now), kind, []) };
        self.world.timeline.record_for(service, event);
    }

    /// Records that a server of a service has failed.
    pub(super) fn record_server_fault(&mut self, service: usize, health: Health) {
        let is_database = self.layout.kind == Kind::Database;
        let outage = match health {
            _ if is_database => outage::SWITCHOVER,
            Health::Up | Health::Busy | Health::FailsProbe | Health::RefusesProbe | Health::Filtered => Duration::ZERO,
            Health::Closed(_) | Health::Refusing => outage::CLOSED_PORT,
            Health::Dead => outage::BACKEND_FAILURE,
        };
        // A host's death is one fault, and that of its node is recorded already.
        let has_died_with_node = health == Health::Dead && self.layout.has_servers_on_nodes();
        self.record_for(service, if has_died_with_node { EventKind::Change } else { EventKind::Fault }, outage);

        let (exemption, delay) = if is_database && self.world.network.link_loss.is_some() {
            (Exemption::SWITCH_AWAITS_LOSSY_NODE, outage::LOSSY_LINK)
        } else if has_died_with_node && self.layout.services[service].protocol == Protocol::Udp {
            (Exemption::DEAD_PREVIOUS_BACKEND, outage::NODE_FAILURE)
        } else {
            return;
        };
        self.world.timeline.tolerate(Some(service), exemption, self.world.now + nanos(outage + delay));
    }

    /// Sends requests to the services whose outage has ended in this step.
    pub(super) fn check_ended_outages(&mut self) {
        let services: Vec<usize> =
            (0..self.layout.services.len()).filter(|service| self.has_outage_ended_within(*service, STEP)).collect();
        for &service in services.iter().cycle().take(CLIENTS_AT_DEADLINE) {
            self.connect(service, 1, Habit::Short);
        }
    }

    fn has_outage_ended_within(&self, service: usize, time: u64) -> bool {
        self.world.timeline.times_since_outages(Some(service), self.world.now).any(|ago| ago < time)
    }

    /// Returns why a new request may fail now.
    pub(super) fn request_exemption(&self, flow: Flow) -> Option<Exemption> {
        let healthy = self.healthy_servers(&self.layout, flow.service);
        if healthy.is_empty() {
            Some(Exemption::NO_GOOD_NODE)
        } else if self.layout.kind == Kind::Cluster {
            self.loss_exemption_of_route()
        } else if let Some(exemption) = self.world.timeline.exemption(Some(flow.service), self.world.now) {
            Some(exemption)
        } else if self.are_only_returning_servers_left(flow, &healthy) {
            Some(Exemption::BACKEND_RETURNS)
        } else if self.awaits_probe(flow.service) {
            Some(Exemption::PATIENT_PROBE)
        } else {
            self.has_reverted_to_failed_servers(flow).then_some(Exemption::CUT_OFF)
        }
    }

    /// Returns why any packet may be lost now.
    pub(super) fn loss_exemption(&self) -> Option<Exemption> {
        if self.layout.kind == Kind::Cluster {
            return self.loss_exemption_of_route();
        }
        self.world.timeline.exemption(None, self.world.now)
    }

    /// Returns whether the last probe of a dead primary may still run.
    fn awaits_probe(&self, service: usize) -> bool {
        let has_dead_server = self.servers.faulty().iter().any(|server| self.servers.health(*server) == Health::Dead);
        let is_patient = self.layout.kind == Kind::Database && self.layout.has_probes && has_dead_server;
        is_patient && self.has_outage_ended_within(service, PROBE_INTERVAL)
    }

    /// Returns whether the client's node reaches some of the `healthy` servers, and all of those have only just returned.
    fn are_only_returning_servers_left(&self, flow: Flow, healthy: &[ServerId]) -> bool {
        let node = self.ingress_node(flow).filter(|_| self.layout.has_servers_on_nodes());
        let is_reachable =
            |server: &&ServerId| node.is_none_or(|node| self.world.network.is_open(NodeId(node), NodeId(**server)));
        let mut reachable = healthy.iter().filter(is_reachable).peekable();
        reachable.peek().is_some() && reachable.all(|server| self.is_returning(*server, flow.service))
    }

    /// Returns whether a server has not been healthy for long enough to get the flows of a service.
    fn is_returning(&self, server: ServerId, service: usize) -> bool {
        let Some(&returned_at) = self.returned_at.get(&server) else { return false };
        let rechecked_at = self.rechecked_at.get(&service).copied().unwrap_or(0);
        self.world.now < returned_at.max(rechecked_at) + SETTLING_TIME
    }

    /// Returns the servers that can take new flows of a service in a layout.
    pub(super) fn healthy_servers(&self, layout: &Layout, service: usize) -> Vec<ServerId> {
        let pool = &layout.pools[layout.services[service].pool];
        let backup = pool.backup.into_iter().flat_map(|backup| layout.pools[backup].active());
        pool.active().into_iter().chain(backup).filter(|server| self.servers.health(*server).passes(service)).collect()
    }
}
