//! What happens to the nodes of a site: faults, drains, replacements and repairs.

use std::time::Duration;

use promises::{EventKind, outage};
use redirector_policy::state::Command;
use redirector_types::node::NodeId;

use super::{Health, Kind, ServerId, Site};
use crate::host::Host;
use crate::{Failure, MS, SECOND};

/// A router uses the routes of a node this long after the repair of its link. BFD and BGP are not faster.
const ROUTING_SESSION_TIME: u64 = 200 * MS;

impl Site {
    /// Cuts the power of a node.
    pub fn kill_node(&mut self, node: u8) {
        self.note_node_trouble(format_args!("n{node} dies"));
        let now = self.world.now;
        self.world.host_mut(NodeId(node)).power_off(now);
        self.exempt_unreplicated(node);
        self.record_node_failure(node);
        if self.layout.has_servers_on_nodes() {
            self.set_health(node, Health::Dead);
        }
    }

    /// Cuts the power of a node until the site has settled. Then ends all faults, as [`Self::repair_nodes`] does.
    pub fn reboot_node(&mut self, node: u8) -> Result<(), Failure> {
        self.kill_node(node);
        self.settle()?;
        self.repair_nodes()
    }

    /// Drains a node, and waits until it owns nothing. No packet may be lost by that.
    pub fn drain_node(&mut self, node: u8) -> Result<(), Failure> {
        self.begin_drain(node);
        self.settle()?;
        // It stays the previous owner of its slots for as long as a handshake may take.
        self.wait(55)?;
        self.advance_until("the node is drained", |site| site.is_drained(node))
    }

    /// Returns whether all running nodes list a node as drained, and so as safe to stop.
    pub fn is_drained(&self, node: u8) -> bool {
        self.running_hosts().all(|host| host.seen.members[&NodeId(node)].drained)
    }

    /// Lets a node hand its slots over. It is their previous owner for at least 3 s.
    pub fn begin_drain(&mut self, node: u8) {
        self.world.log(format_args!("n{node} drains"));
        self.slots_disturbed_at = self.world.now;
        self.world.record(EventKind::Drain, [node]);
        self.world.propose_command(&Command::Drain(NodeId(node)));
    }

    /// Ends the drain of a node, and lets the site settle.
    pub fn undrain_node(&mut self, node: u8) -> Result<(), Failure> {
        self.world.log(format_args!("n{node} is undrained"));
        self.slots_disturbed_at = self.world.now;
        self.world.record(EventKind::Undrain, [node]);
        self.world.propose_command(&Command::Undrain(NodeId(node)));
        self.settle()
    }

    /// Kills the agent of a node. Its data plane goes on.
    pub fn kill_agent(&mut self, node: u8) {
        self.note_node_trouble(format_args!("the agent of n{node} dies"));
        self.world.host_mut(NodeId(node)).kill_agent();
        // A single node must serve without its agent too, although it is not good then.
        self.world.record_fault(Duration::ZERO, (self.layout.nodes > 1).then_some(node));
        self.agents_died_at.insert(node, self.world.now);
    }

    /// Separates a node from its peers. It still reaches clients and servers.
    pub fn isolate(&mut self, node: u8) {
        self.note_node_trouble(format_args!("n{node} is isolated"));
        if self.layout.kind != Kind::Database {
            // Without a replica, a flow's source port and its backend are known on one side only.
            self.exempt_young(|_, _| true);
        }
        self.record_node_failure(node);
        self.world.cut(|from, to| from.0 == node || to.0 == node);
    }

    /// Drops all frames between two nodes. Both still reach the others.
    pub fn cut_link(&mut self, one: u8, other: u8) {
        self.note_node_trouble(format_args!("n{one} and n{other} lose each other"));
        self.record_node_failure(one);
        self.world.cut(|from, to| [(one, other), (other, one)].contains(&(from.0, to.0)));
    }

    /// Separates a node from its peers, except for ARP.
    pub fn isolate_by_firewall(&mut self, node: u8) {
        self.isolate(node);
        self.world.segment.spans_cuts = true;
    }

    /// Drops what a node sends to its peers. It still hears them.
    pub fn mute(&mut self, node: u8) {
        self.isolate(node);
        self.world.log(format_args!("n{node} still hears its peers"));
        self.world.network.cuts.retain(|(from, _)| from.0 == node);
    }

    /// Pulls the cable that connects a node with clients and peers. Its NIC towards the backends still works.
    pub fn unplug(&mut self, node: u8) {
        self.isolate_by_firewall(node);
        self.world.log(format_args!("n{node} has no carrier"));
        self.world.segment.unplugged = Some(NodeId(node));
    }

    /// Drops all frames of a node, as a broken switch port does. Its carrier stays.
    pub fn block_link(&mut self, node: u8) {
        self.isolate(node);
        self.world.log(format_args!("the link of n{node} passes no frame"));
        self.world.segment.dead_nic = Some(NodeId(node));
    }

    /// Returns the nodes that answer ARP for the VIP of the services.
    pub fn holders(&self) -> Vec<u8> {
        self.world.holders().into_iter().map(|node| node.0).collect()
    }

    /// Drops all frames between a node and one server. The other nodes still reach it.
    pub fn cut_path(&mut self, node: u8, server: ServerId) {
        self.note_node_trouble(format_args!("n{node} loses its path to b{server}"));
        self.world.host_mut(NodeId(node)).lost_server = Some(server);
        self.world.record_fault(outage::PATH_FAILURE, [node]);
    }

    /// Drains the last node, removes it from the cluster, and switches it off. No packet may be lost by that.
    pub(super) fn remove_last_node(&mut self) -> Result<(), Failure> {
        let node = NodeId(self.layout.nodes);
        self.drain_node(node.0)?;
        self.world.log(format_args!("n{node} is removed"));
        self.layout.nodes -= 1;
        self.commit_layout()?;
        self.advance_until("the node has left", |site| !site.world.hosts[0].seen.members.contains_key(&node))?;
        self.world.hosts[usize::from(node) - 1].power_off(self.world.now);
        self.settle()
    }

    /// Adds a node with an empty disk, and waits until it serves. No packet may be lost by that.
    pub(super) fn add_node(&mut self) -> Result<(), Failure> {
        self.layout.nodes += 1;
        let node = NodeId(self.layout.nodes);
        self.world.log(format_args!("n{node} joins"));
        self.slots_disturbed_at = self.world.now;
        let host = self.new_host(node);
        self.world.hosts.truncate(usize::from(node) - 1);
        self.world.hosts.push(host);
        self.commit_layout()?;
        self.world.start(usize::from(node) - 1);
        self.world.record(EventKind::Undrain, [node.0]);
        self.advance_until("the node has joined", |site| site.world.reports_recovery())?;
        self.settle()
    }

    /// Creates the host for a node. Its clock may be ahead of that of the host that it replaces, or behind it. But it does not
    /// repeat the time of that host's last boot, which would give both the same incarnation.
    fn new_host(&mut self, node: NodeId) -> Host {
        let last_boot = self.world.hosts.get(usize::from(node) - 1).map(|old| old.time(old.booted_at));
        loop {
            let host =
                Host::new(node, self.layout.text(node), self.layout.timing.drift_ppm_max, &mut self.world.random);
            if last_boot.is_none_or(|at| at.abs_diff(host.time(self.world.now)) > 10 * SECOND) {
                return host;
            }
        }
    }

    /// Starts a dead node. Faults of the network go on.
    pub fn start_node(&mut self, node: u8) {
        self.nodes_troubled_at = self.world.now;
        self.slots_disturbed_at = self.world.now;
        self.world.start(usize::from(node) - 1);
    }

    /// Ends all faults of nodes and network, and waits until the cluster is whole again.
    pub fn repair_nodes(&mut self) -> Result<(), Failure> {
        self.end_node_faults()?;
        self.settle()?;
        self.advance_until("the cluster is whole", |site| site.world.reports_recovery())?;
        self.replugged = None;
        Ok(())
    }

    /// Ends these faults, and does not wait for the cluster.
    pub fn end_node_faults(&mut self) -> Result<(), Failure> {
        for node in self.world.nodes() {
            if self.layout.has_servers_on_nodes() && self.world.host(node).plane.is_none() {
                self.set_health(node.0, Health::Up);
            }
        }
        self.replugged = self.world.segment.unplugged;
        let was_blocked = self.world.segment.dead_nic.is_some();
        self.note_node_trouble("all nodes are repaired");
        if self.layout.kind == Kind::Floating && !self.world.network.cuts.is_empty() {
            // Both sides have held the VIP, so it moves for the clients of one.
            self.world.record_move(EventKind::Repair, outage::SWITCHOVER);
        }
        if self.world.hosts.iter().any(|host| self.world.network.cuts_off(host.id)) {
            self.isolation_ended_at = Some(self.world.now);
        }
        if !std::mem::take(&mut self.agents_died_at).is_empty() {
            self.agents_returned_at = Some(self.world.now);
        }
        self.world.heal();
        if was_blocked {
            self.advance_cluster(ROUTING_SESSION_TIME)?;
        }
        Ok(())
    }
}
