//! What clients may expect while faults overlap.
//!
//! The promise says which connections must survive. One that it has given up is guaranteed again, like a new one, when a
//! packet of it has worked. The product's tables are not consulted, since a lost replica would then cancel the guarantee.

use std::collections::BTreeSet;

use promises::Exemption;
use redirector_ebpf::abi::RANKS;
use redirector_types::node::NodeId;

use crate::sites::{Connection, Flow, Kind, Site};
use crate::timeline::time;
use crate::{MS, SECOND};

/// After a partition, nodes have connected again and exchanged their flows within this time.
const REJOIN_TIME: u64 = 3 * SECOND;

/// A node that has booted is on its peers' lists again within this time.
const RETURN_TIME: u64 = 10 * SECOND;

#[derive(Default)]
pub(crate) struct Guarantees {
    /// The flows that have reached a wrong server with an excuse.
    strayed: BTreeSet<Flow>,
}

impl Site {
    /// Returns the start of the guarantee for a connection whose last packet has worked, or why it gets none. On sites with
    /// one fault at a time, all get one.
    pub(crate) fn begin_guarantee(&self) -> Result<u64, Exemption> {
        let now = self.world.now;
        if self.layout.kind != Kind::Cluster {
            return Ok(now);
        }
        if let Some(exemption) = self.world.timeline.promise().connection_exemption(time(now), time(now)) {
            return Err(exemption);
        }
        if self.is_cut_off(self.last_node()) { Err(Exemption::CUT_OFF) } else { Ok(now) }
    }

    /// Forgets the connections that have broken, and ends the guarantees that the last faults have ended.
    pub(super) fn review_guarantees(&mut self) {
        let strayed = std::mem::take(&mut self.guarantees.strayed);
        self.connections.retain(|connection| !strayed.contains(&connection.flow));

        let now = time(self.world.now);
        for connection in &mut self.connections {
            let Some(since) = connection.guaranteed_since else { continue };
            if let Some(exemption) = self.world.timeline.promise().connection_exemption(time(since), now) {
                connection.guaranteed_since = None;
                self.world.checks.exempt(&mut connection.is_checked, exemption);
            }
        }
    }

    /// Returns whether the last packet of a connection was allowed to reach another server, and records that it has.
    pub(crate) fn excuse_move(&mut self, connection: &Connection) -> bool {
        // The clients of other sites stay on their side of a partition.
        if self.layout.kind != Kind::Cluster {
            return false;
        }
        if connection.guaranteed_since.is_some() && !self.guarantees.strayed.contains(&connection.flow) {
            let Some(exemption) = self.move_exemption(connection) else { return false };
            self.world.checks.tally.excuse(exemption);
        }
        self.guarantees.strayed.insert(connection.flow);
        true
    }

    fn move_exemption(&self, connection: &Connection) -> Option<Exemption> {
        let world = &self.world;
        let returning = world.hosts.iter().filter(|host| world.now - host.booted_at < RETURN_TIME).count();
        let has_sent_no_copies = |node: NodeId| world.now - world.host(node).agent_running_since < REJOIN_TIME;
        match self.route[..] {
            [entry, ..] if self.is_cut_off(entry) => Some(Exemption::CUT_OFF),
            _ if connection.opener_without_agent.is_some_and(has_sent_no_copies) => {
                Some(Exemption::NO_COPIES_WITHOUT_AGENT)
            }
            [.., sender, last] if !world.host(sender).is_agent_running() && !world.host(last).has_served => {
                Some(Exemption::NO_LIVENESS_WITHOUT_AGENT)
            }
            _ if connection.opened_at == world.now && returning >= RANKS => Some(Exemption::ALL_RANKS_RETURN),
            _ => None,
        }
    }

    fn is_cut_off(&self, node: NodeId) -> bool {
        let world = &self.world;
        world.network.cuts_off(node) || world.host(node).cut_off_at.is_some_and(|at| world.now - at < REJOIN_TIME)
    }

    /// Returns why the last packet may be lost.
    pub(crate) fn loss_exemption_of_route(&self) -> Option<Exemption> {
        let world = &self.world;
        let promised = world.timeline.exemption(None, world.now);
        if world.host(self.last_node()).is_cut_from_backends {
            let is_known_fault = self.route.len() > 1 || world.faults > 1;
            return promised.or(is_known_fault.then_some(Exemption::NODE_WITHOUT_BACKENDS));
        }

        // After a single fault, fast heartbeats must beat the table: one timeout for the last heartbeat, and two if most
        // peers become unreachable at once.
        let detection_time = 3 * self.layout.timing.timeout + 100 * MS;
        let is_overdue = world.faults == 1 && world.now - world.last_disturbance > detection_time;
        let promised = promised.filter(|exemption| !is_overdue || *exemption != Exemption::FAILOVER);

        let sender = world.host(self.route[self.route.len().saturating_sub(2)]);
        let is_agent_away = world.now - sender.agent_running_since <= detection_time;
        promised.or(is_agent_away.then_some(Exemption::NO_LIVENESS_WITHOUT_AGENT))
    }
}
