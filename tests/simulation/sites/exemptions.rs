//! Which connections may break. That follows from the faults, and from what clients and backends have sent and received.

use promises::{AGE_FOR_ONE_FAULT, Exemption};
use redirector_config::Scheduler;
use redirector_types::node::NodeId;

use super::{Connection, Flow, Habit, Kind, SETTLING_TIME, Segment, Site};
use crate::checks::MAX_COPY_DELAY;
use crate::{SECOND, nanos};

/// The default idle timeout of a UDP flow is longer than this.
const UDP_IDLE_MAX: u64 = 20 * SECOND;

/// The default of `udp_migration_time`.
pub(super) const UDP_MIGRATION_TIME: u64 = 10 * SECOND;

/// The defaults of `tcp_established`, and of `tcp_close` and `udp` with the time until the next scan.
pub(super) const OPEN_FLOW_TIMEOUT: u64 = 125 * 60 * SECOND;
const CLOSED_FLOW_TIMEOUT: u64 = 35 * SECOND;

/// Slots move for up to this long after a node or its agent has left or returned.
const SLOT_MOVE_TIME: u64 = 40 * SECOND;

impl Site {
    /// Stops using the connections that an event may break.
    pub(super) fn exempt(&mut self, exemption: Exemption, may_break: impl Fn(&Self, &Connection) -> bool) {
        for mut connection in std::mem::take(&mut self.connections) {
            if may_break(self, &connection) {
                self.world.checks.exempt(&mut connection.is_checked, exemption);
            } else {
                self.connections.push(connection);
            }
        }
    }

    /// Exempts the connections that may have no replica beyond a node that dies now.
    pub(super) fn exempt_unreplicated(&mut self, node: u8) {
        let may_be_there = |site: &Self, one: &Connection| site.binding_node(one.flow).is_none_or(|own| own == node);
        self.exempt_young(may_be_there);
        self.exempt(Exemption::NO_COPIES_WITHOUT_AGENT, |site, one| {
            site.binding_node(one.flow) == Some(node) && site.has_missed_agent(one, node)
        });
    }

    /// Exempts the connections that a fault hits before they can have a replica. All others must survive, even several faults.
    pub(super) fn exempt_young(&mut self, is_hit: impl Fn(&Self, &Connection) -> bool) {
        let now = self.world.now;
        let is_young = |since: u64| now - since < nanos(AGE_FOR_ONE_FAULT);
        self.exempt(Exemption::YOUNG_CONNECTION, |site, one| is_hit(site, one) && is_young(one.opened_at));
        self.exempt(Exemption::SINGLE_DATAGRAM, |site, one| is_hit(site, one) && one.assured_at.is_none_or(is_young));
    }

    /// Returns whether the agent of a node has died before it could replicate a flow.
    fn has_missed_agent(&self, connection: &Connection, node: u8) -> bool {
        self.agents_died_at.get(&node).is_some_and(|died_at| connection.assured_at.is_none_or(|at| at >= *died_at))
    }

    /// Returns why a connection that was opened just now need not keep its server.
    pub(super) fn exemption_from_start(&self, connection: &Connection) -> Option<Exemption> {
        let network = &self.world.network;
        let is_one_way = network.cuts.iter().any(|(from, to)| network.is_open(*to, *from));
        let service = connection.flow.service;
        let is_steady = self.time_since_own_trouble(service) >= SETTLING_TIME
            && self.servers.health(connection.server).passes(service);
        if self.has_replies() && is_one_way && self.loss_exemption().is_some() {
            // Until they detect the cut, peers forward new flows to a node that cannot replicate their source ports.
            Some(Exemption::FAILOVER)
        } else if self.is_udp(connection.flow) {
            (!is_steady).then_some(Exemption::UDP_FOLLOWS_POOL)
        } else if self.layout.kind == Kind::Database {
            (!is_steady).then_some(Exemption::BACKEND_REPLACED)
        } else {
            None
        }
    }

    /// Returns whether a UDP flow has been silent for so long that its next datagram is that of a new flow. After a change
    /// of its pool, a stateless one must send within `udp_migration_time`, or no node records it.
    pub(super) fn has_timed_out(&self, connection: &Connection) -> bool {
        let Connection { flow, sent_at, .. } = *connection;
        let has_missed = |changed_at: &u64| sent_at <= *changed_at && self.world.now >= changed_at + UDP_MIGRATION_TIME;
        let has_missed_migration =
            !self.is_tracked(flow) && self.troubled_at.get(&flow.service).is_some_and(has_missed);
        self.is_udp(flow) && (self.world.now - sent_at > UDP_IDLE_MAX || has_missed_migration)
    }

    /// Returns whether the pool of a service has just changed, or an agent has just returned that may have missed a change.
    pub(super) fn do_unknown_flows_count_as_old(&self, service: usize) -> bool {
        let Some(&changed_at) = self.troubled_at.get(&service) else { return false };
        self.world.now < changed_at.max(self.agents_returned_at.unwrap_or(0)) + UDP_MIGRATION_TIME + SECOND
    }

    fn is_tracked(&self, flow: Flow) -> bool {
        self.layout.services[flow.service].is_stateful || self.has_replies()
    }

    /// Returns why the next packet of a connection may find it broken. If it does not, the connection is checked again.
    pub(super) fn packet_exemption(&self, connection: &Connection) -> Option<Exemption> {
        let binding_node = self.binding_node(connection.flow);
        if !self.is_udp(connection.flow) {
            return match connection.habit {
                Habit::HalfClosed if self.crowded_at >= connection.sent_at => Some(Exemption::CROWDED_TABLE),
                Habit::ReusesPort if binding_node.is_some_and(|node| self.misses_replies(node)) => {
                    Some(Exemption::REUSED_PORT)
                }
                _ => None,
            };
        }

        // Unlike a hash, these choices cannot be repeated without the flow's entry.
        let is_scheduled = self.layout.services[connection.flow.service].scheduler != Scheduler::Hash;
        let needs_entry = is_scheduled || connection.may_count_as_old;
        let may_have_chosen = |node: u8| binding_node.map_or(needs_entry, |own| own == node);
        let slots_moved_at = self.slots_disturbed_at + SLOT_MOVE_TIME;
        if self.agents_died_at.keys().any(|node| may_have_chosen(*node) && self.has_missed_agent(connection, *node)) {
            Some(Exemption::NO_COPIES_WITHOUT_AGENT)
        } else if connection.assured_at.is_some() {
            None
        } else if connection.opened_at < slots_moved_at {
            Some(Exemption::SINGLE_DATAGRAM)
        } else {
            self.may_evict().then_some(Exemption::CROWDED_TABLE)
        }
    }

    /// Returns whether a fault keeps the replies to its source address from a node. Only it may translate their SYN-ACKs.
    fn misses_replies(&self, node: u8) -> bool {
        let is_cut = |holder: u8| !self.world.network.is_open(NodeId(holder), NodeId(node));
        !self.world.host(NodeId(node)).forwards()
            || self.loses_packets_at(NodeId(node))
            || self.source_holder(node).is_some_and(is_cut)
    }

    /// Records the clients whose connections a returning node must get. Closed flows expire early in a table that is a
    /// quarter full, and a half-closed connection looks like one.
    pub(super) fn note_open_clients(&mut self) {
        let may_evict = self.may_evict();
        let lasting = self.connections.iter().filter(|one| !may_evict || one.habit != Habit::HalfClosed);
        self.world.checks.open_clients = lasting.clone().map(|one| one.flow.client).collect();

        let guaranteed = lasting.filter(|one| self.must_have_replicas(one));
        self.world.checks.guaranteed_clients = guaranteed.map(|one| one.flow.client).collect();
    }

    /// Returns whether a connection is tracked, has had time for its replication, and cannot have timed out since.
    fn must_have_replicas(&self, connection: &Connection) -> bool {
        if self.layout.kind == Kind::Cluster {
            return self.is_tracked(connection.flow) && connection.guaranteed_since.is_some();
        }
        connection.is_checked
            && self.is_tracked(connection.flow)
            && connection.assured_at.is_some_and(|at| self.world.now - at > MAX_COPY_DELAY)
            && connection.habit != Habit::HalfClosed
            && !self.has_timed_out(connection)
    }

    /// Returns whether the flows of clients could fill a quarter of the flow table. Some buckets are full then.
    fn may_evict(&self) -> bool {
        self.flow_deadlines.len() * 4 > self.layout.flows
    }

    /// Returns whether a datagram may have started its flow anew, and have got the same backend by chance.
    pub(super) fn may_restart_unnoticed(&self, flow: Flow) -> bool {
        self.may_evict() && !self.has_replies() && self.layout.services[flow.service].scheduler != Scheduler::Hash
    }

    /// Records for how long a client's packet may occupy an entry of the flow table.
    pub(super) fn note_packet(&mut self, flow: Flow, segment: Segment) {
        let is_closed = self.is_udp(flow) || matches!(segment, Segment::Fin | Segment::Rst);
        self.flow_deadlines
            .insert(flow, self.world.now + if is_closed { CLOSED_FLOW_TIMEOUT } else { OPEN_FLOW_TIMEOUT });
    }

    /// Records whether the flows of clients could fill half of the flow table now.
    pub(super) fn note_crowding(&mut self) {
        if self.flow_deadlines.len() * 2 > self.layout.flows {
            self.crowded_at = self.world.now;
        }
        if self.world.now.is_multiple_of(SECOND) {
            self.flow_deadlines.retain(|_, deadline| *deadline > self.world.now);
        }
    }
}
