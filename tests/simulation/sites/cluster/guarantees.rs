//! What clients may expect while faults overlap.
//!
//! A connection that has worked while `status` says `redundant` must survive the next fault, also while a member is down.
//! The product's tables are not consulted, since a lost replica would then cancel the guarantee.

use std::collections::BTreeMap;

use promises::Exemption;
use redirector_ebpf::peer_liveness::AFTER_HEADLESS;
use redirector_types::node::NodeId;

use super::Fault;
use crate::host::Host;
use crate::sites::{Connection, Flow, Kind, Site};
use crate::{MS, SECOND};

/// Age from which a connection must survive a fault of a redundant cluster.
const REPLICATION_TIME: u64 = 100 * MS;

/// `status` may still say `redundant` for this long after a fault.
const STATUS_LAG: u64 = 1_500 * MS;

/// After a partition, nodes have connected again and exchanged their flows within this time.
const REJOIN_TIME: u64 = 3 * SECOND;

/// A node forwards headless until its new agent has caught up, which takes less than this time.
const CATCH_UP_TIME: u64 = 10 * SECOND;

/// Flows that need their entries are rerouted this much later than others.
const REROUTE_DELAY: u64 = SECOND;

/// Which connections get a guarantee. On sites with one fault at a time, all do.
#[derive(Default)]
pub(crate) struct Guarantees {
    /// Whether the nodes have not said `redundant` since the last fault.
    are_suspended: bool,
    /// The flows that have reached a wrong server with an excuse, and the node that has sent them there.
    strayed: BTreeMap<Flow, NodeId>,
}

impl Site {
    /// Returns the start of the guarantee for a connection whose last packet has worked. The nodes that say `redundant` cannot
    /// know a connection that only the other side of a partition has seen.
    pub(crate) fn begin_guarantee(&self) -> Option<u64> {
        let is_on_other_side = self.layout.kind == Kind::Cluster && self.world.network.cuts_off(self.last_node());
        (!self.guarantees.are_suspended && !is_on_other_side).then_some(self.world.now)
    }

    /// Asks the nodes whether they are redundant despite their faults.
    pub(super) fn review_guarantees(&mut self) {
        // In a storm, a node may suspect a peer at any moment.
        let is_current = self.world.now >= self.world.last_disturbance + STATUS_LAG && self.world.network.loss == 0;
        if is_current && self.world.reports_redundancy() {
            self.resume_guarantees();
        } else {
            self.guarantees.are_suspended = true;
        }
    }

    /// Guarantees each connection from its next packet on, unless it has broken.
    pub(super) fn resume_guarantees(&mut self) {
        let Guarantees { are_suspended, strayed } = std::mem::take(&mut self.guarantees);
        if are_suspended {
            self.world.log("the cluster is redundant");
        }
        self.exempt(Exemption::CUT_OFF, |_, one| strayed.contains_key(&one.flow));
    }

    /// Exempts the connections that a new fault may break.
    pub(super) fn end_guarantees(&mut self, fault: Fault) {
        if self.world.faults > 0 {
            self.review_guarantees();
        }
        let breaks_all = match fault {
            Fault::KillLeaderAndHolder | Fault::KillAllButOne => true,
            Fault::KillAgent | Fault::RestartAgent | Fault::PauseAgent | Fault::FillDisk => false,
            _ => self.guarantees.are_suspended,
        };
        self.guarantees.are_suspended = true;
        self.exempt(Exemption::SEVERAL_FAULTS, |_, _| breaks_all);
        for connection in &mut self.connections {
            if connection.guaranteed_since.take_if(|since| self.world.now - *since < REPLICATION_TIME).is_some() {
                self.world.checks.exempt(&mut connection.is_checked, Exemption::NO_REPLICA_YET);
            }
        }
    }

    /// Returns whether the last packet of a connection was allowed to reach another server, and records that it has.
    pub(crate) fn excuse_move(&mut self, connection: &Connection) -> bool {
        let Some(exemption) = self.move_exemption(connection) else { return false };
        self.world.checks.tally.excuse(exemption);
        self.guarantees.strayed.insert(connection.flow, self.last_node());
        true
    }

    fn move_exemption(&self, connection: &Connection) -> Option<Exemption> {
        let world = &self.world;
        let entry = world.host(*self.route.first()?);
        let is_cut_off =
            world.network.cuts_off(entry.id) || entry.cut_off_at.is_some_and(|at| world.now - at < REJOIN_TIME);
        match self.route[..] {
            // The clients of other sites stay on their side of a partition.
            _ if self.layout.kind != Kind::Cluster => None,
            _ if connection.guaranteed_since.is_none() => Some(Exemption::NOT_REDUNDANT),
            _ if is_cut_off => Some(Exemption::CUT_OFF),
            // As the slot's previous owner, a node keeps its wrong choice until it has sent the flow to the owner.
            [.., last] if self.guarantees.strayed.get(&connection.flow) == Some(&last) => Some(Exemption::CUT_OFF),
            // The owner has lost its flows, and the sender has no agent that would notice that.
            [.., sender, last] if !world.host(sender).is_agent_running() && !world.host(last).has_served => {
                Some(Exemption::SEVERAL_FAULTS)
            }
            _ => None,
        }
    }

    /// Returns why the last packet may be lost.
    pub(crate) fn loss_exemption_of_route(&self) -> Option<Exemption> {
        let world = &self.world;
        if !world.hosts.iter().any(|host| self.attracts_clients(host)) {
            return Some(Exemption::NO_NODE);
        }
        let is_failing_over = world.now < world.outage_until;
        if world.host(self.last_node()).is_cut_from_backends {
            return match self.route[..] {
                _ if is_failing_over => Some(Exemption::FAILOVER),
                [_] => (world.faults > 1).then_some(Exemption::SEVERAL_FAULTS),
                _ => Some(Exemption::REROUTED),
            };
        }

        // Fast heartbeats must beat the guide's figure: one timeout for the last heartbeat, and two if most peers
        // become unreachable at once.
        let detection_time = 3 * self.layout.timing.timeout + 100 * MS;
        let sender = world.host(self.route[self.route.len().saturating_sub(2)]);
        if is_failing_over && world.now - world.last_disturbance <= detection_time {
            Some(Exemption::FAILOVER)
        } else {
            (world.now - sender.agent_running_since <= detection_time).then_some(Exemption::AGENT_AWAY)
        }
    }

    /// Returns why the last packet of an open connection may still take a dead path, when new ones no longer do.
    pub(crate) fn reroute_exemption(&self) -> Option<Exemption> {
        let has_dead_path = self.world.host(*self.route.last()?).is_cut_from_backends;
        (has_dead_path && self.world.now < self.world.outage_until + REROUTE_DELAY).then_some(Exemption::REROUTED)
    }

    /// Checks that the last packet was forwarded at most twice. Only rerouting or headless forwarding may add a hop, or
    /// lead back to a node.
    pub(crate) fn check_route(&mut self) {
        let Self { world, route, .. } = self;
        let visits_node_twice = (1..route.len()).any(|at| route[..at].contains(&route[at]));
        if route.len() <= 3 && !visits_node_twice {
            return;
        }
        let mut hosts = route.iter().map(|node| world.host(*node));
        // A node keeps rerouting after a cut, until its checks pass again.
        let has_path_out = |host: &Host| host.plane.as_ref().is_some_and(|it| !it.tables.memory.paths_off.is_empty());
        let exemption = if hosts.clone().any(|host| host.is_cut_from_backends || has_path_out(host)) {
            Some(Exemption::REROUTED)
        } else if let [entry, owner, last] = route[..]
            && entry == last
            && world.now - world.host(owner).agent_running_since < CATCH_UP_TIME + AFTER_HEADLESS
        {
            // An owner that was headless looks for an unknown flow on a peer, and only the sender may be left.
            Some(Exemption::AGENT_AWAY)
        } else {
            hosts.any(|host| world.now - host.agent_running_since < CATCH_UP_TIME).then_some(Exemption::AGENT_AWAY)
        };
        world.checks.fail_unless(exemption, format_args!("a packet took the route {route:?}"));
    }
}
