//! A node whose link loses frames, and what the guide promises then.
//!
//! Heartbeats, ARP, pings, checks and the agents' connections lose frames at random. The packets of clients pass while the
//! site settles, as if they were retransmitted. After that, each one that uses the link counts as lost.

use promises::{EventKind, Exemption, outage};
use redirector_types::node::NodeId;

use super::{Habit, Kind, Site};
use crate::network::LinkLoss;
use crate::{Failure, nanos};

/// A node that has often been lossy stays out for up to a minute, after some seconds without loss.
const RETURN_SECONDS_MAX: u64 = 90;

impl Site {
    /// Lets a link lose frames until the site has settled, and for some more seconds. Its node must have given up its
    /// traffic by then. The VIP must not move afterwards.
    pub fn run_with_lossy_link(&mut self, loss: LinkLoss, seconds: u64) -> Result<(), Failure> {
        self.note_node_trouble(format_args!("{loss:?}"));
        self.world.network.link_loss = Some(loss);
        self.let_udp_flows_move();
        self.world.record_fault(outage::LOSSY_LINK, [loss.node.0]);
        self.advance(nanos(outage::LOSSY_LINK))?;

        let vip_moves = self.world.segment.vip_moves;
        self.check_has_given_up(loss.node, vip_moves)?;
        for _ in 0..seconds {
            self.run_for(1)?;
            self.check_has_given_up(loss.node, vip_moves)?;
        }
        Ok(())
    }

    /// Returns how often clients were sent to another node.
    pub fn vip_moves(&self) -> u64 {
        self.world.segment.vip_moves
    }

    /// Ends the loss, and waits until the node has its traffic back. No packet may be lost by that.
    pub fn repair_link(&mut self) -> Result<(), Failure> {
        self.world.log("the link is repaired");
        let repaired = self.world.network.link_loss.take().map(|loss| loss.node.0);
        self.world.record(EventKind::Repair, repaired);
        for _ in 0..RETURN_SECONDS_MAX {
            self.let_udp_flows_move();
            self.slots_disturbed_at = self.world.now;
            let mut agents = self.world.hosts.iter().filter_map(|host| host.agent.as_ref());
            if self.world.reports_recovery() && agents.all(|agent| !agent.node.record().is_impaired()) {
                return self.settle();
            }
            self.run_for(1)?;
        }
        Err(self.world.cluster_failure("a node with a repaired link does not serve again"))
    }

    pub(super) fn run_lossy_link_episode(&mut self, node: u8) -> Result<(), Failure> {
        // The backend behind a lossy link still serves what the other one cannot.
        if self.depends_on_one_of_two_servers() {
            return Ok(());
        }

        let sent = self.world.script.pick(&[20, 50]);
        let received = self.world.script.pick(&[0, sent]);
        self.run_with_lossy_link(LinkLoss { node: NodeId(node), sent, received }, 4)?;
        if !self.layout.has_servers_on_nodes() && self.world.script.once_in(2) {
            self.fail_server(self.layout.pools[0].servers[0])?;
        }
        self.repair_link()
    }

    /// Returns whether a client's packet is lost because it passes this node. Connections to a backend on that node stay,
    /// so their packets must pass.
    pub(super) fn loses_packets_at(&self, node: NodeId) -> bool {
        let is_lossy = self.world.network.link_loss.is_some_and(|loss| loss.node == node);
        is_lossy && self.have_nodes_settled() && self.layout.kind != Kind::TwoServers
    }

    /// UDP flows leave the backend on a node with a lossy link, and return with it.
    fn let_udp_flows_move(&mut self) {
        if self.layout.kind == Kind::TwoServers {
            self.exempt(Exemption::UDP_FOLLOWS_POOL, |site, one| site.is_udp(one.flow));
            (0..self.layout.services.len()).for_each(|service| self.note_trouble(service));
        }
    }

    fn check_has_given_up(&mut self, node: NodeId, vip_moves: u64) -> Result<(), Failure> {
        let what = if self.attracts_clients(self.world.host(node)) {
            format!("n{node} keeps its routes")
        } else if self.world.holders().contains(&node) {
            format!("n{node} holds the VIP")
        } else if self.world.segment.vip_moves != vip_moves {
            "the VIP has flapped".to_owned()
        } else if self.layout.kind == Kind::TwoServers && self.connect(0, 10, Habit::Short).contains(&node.0) {
            format!("the backend on n{node} gets new connections")
        } else {
            return Ok(());
        };
        Err(self.world.cluster_failure(format!("with a lossy link, {what}")))
    }
}
