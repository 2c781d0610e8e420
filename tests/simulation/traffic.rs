//! Packets of clients: their route through the cluster, and the guarantees that they get.

use fixtures::node;
use fixtures::packet::ROUTER;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::reason::Reason;
use redirector_types::node::NodeId;

use super::MS;
use super::host::Host;
use super::workload::Connection;
use super::world::World;

impl World {
    /// Sends the packets that are due.
    pub(super) fn use_connections(&mut self) {
        for at in 0..self.connections.len() {
            if self.connections[at].next > self.now {
                continue;
            }
            let wait = self.connections[at].wait(&mut self.random);
            self.connections[at].next = self.now + wait;
            if self.connections[at].ends <= self.now {
                self.opened += 1;
                self.connections[at] = Connection::new(self.opened, self.now, &mut self.random);
            }
            let eligible: Vec<NodeId> =
                self.hosts.iter().filter(|host| host.forwards() && host.is_serving).map(|host| host.id).collect();
            if eligible.is_empty() {
                continue;
            }
            let entry = self.random.pick(&eligible);
            self.send(at, entry);
        }
    }

    /// Sends a packet to a node, and follows it while nodes forward it.
    pub(super) fn send(&mut self, connection: usize, entry: NodeId) {
        let mut frame = self.connections[connection].packet().bytes();
        let mut at = entry;
        let mut from = ROUTER;
        let mut visited = Vec::new();
        let mut sender = entry;
        self.summary.packets += 1;
        let lost = loop {
            frame[..6].copy_from_slice(&node::mac(at.0, 0));
            frame[6..12].copy_from_slice(&from);
            visited.push(at);
            let host = &mut self.hosts[usize::from(at) - 1];
            let time = host.time(self.now);
            let Some(plane) = host.plane.as_mut().filter(|_| !host.paused) else {
                break Some("a failed node".to_owned());
            };
            let done = plane.run(&frame, time);
            self.checks.mix_packet(&done);
            match done.reason {
                Reason::Served if !plane.tables.memory.paths_off.is_empty() => {
                    self.summary.lost += 1;
                    return self.check_reroute(&visited);
                }
                Reason::Served => {
                    let backend = plane.backend(done.backend).unwrap_or_default().to_owned();
                    host.record_assured_flow(&self.connections[connection].tuple(), false, self.now);
                    self.check_route(&visited);
                    self.log_packet(connection, &visited, &backend);
                    self.check_backend(connection, &visited, backend);
                    return;
                }
                Reason::Forwarded | Reason::ForwardedFinal if visited.len() < 10 => {
                    let to = done.next_node();
                    from = done.bytes[6..12].try_into().expect("six bytes");
                    frame = done.bytes;
                    sender = at;
                    if !self.network.is_open(at, to) {
                        break Some(format!("the link from n{at} to n{to} is cut"));
                    }
                    at = to;
                }
                reason => break Some(format!("n{at}: {}", reason.name())),
            }
        };
        self.check_route(&visited);
        if let Some(lost) = lost {
            self.log_packet(connection, &visited, &lost);
            self.summary.lost += 1;
            self.check_service(connection, &visited, sender, &lost);
        }
    }

    /// Checks that a node without a path to the backend reroutes the packets of clients, if all peers are healthy.
    fn check_reroute(&mut self, visited: &[NodeId]) {
        let is_only_fault = self.hosts.iter().all(Host::is_agent_running) && self.has_recovered();
        if is_only_fault && visited.len() == 1 {
            self.checks.fail(format_args!("n{} sent a packet over a dead path", visited[0]));
        }
    }

    /// Checks that a packet is forwarded at most twice. Only rerouting or headless forwarding may add a hop, or lead
    /// back to a node.
    pub(super) fn check_route(&mut self, visited: &[NodeId]) {
        let visits_node_twice = (1..visited.len()).any(|at| visited[..at].contains(&visited[at]));
        let mut planes = visited.iter().filter_map(|node| self.hosts[usize::from(*node) - 1].plane.as_ref());
        let has_reroute = planes.any(|plane| {
            !plane.tables.memory.paths_off.is_empty() || plane.tables.memory.desired.node.was_headless != 0
        });
        if visited.len() > 3 + usize::from(has_reroute) || visits_node_twice && !has_reroute {
            self.checks.fail(format_args!("a packet took the route {visited:?}"));
        }
    }

    /// Returns whether the entry node sees an owner of the slot alive.
    fn reaches_an_owner(&self, connection: usize, entry: NodeId) -> bool {
        let Some(plane) = &self.hosts[usize::from(entry) - 1].plane else { return false };
        let slot = self.connections[connection].slot(&plane.hash_key(), plane.slots().len() as u32 - 1);
        let alive = &plane.tables.memory.desired.alive;
        plane.slots()[slot as usize].ranks.iter().any(|&owner| owner != 0 && alive.is_alive(owner))
    }

    /// Returns what each node knows of a flow, for failure reports.
    pub(super) fn describe_flow(&self, at: usize) -> String {
        let connection = &self.connections[at];
        let place = |host: &Host| {
            let plane = host.plane.as_ref()?;
            let memory = &plane.tables.memory;
            let hash = FlowHash::of(&plane.hash_key(), &connection.tuple(), false);
            let slot = &plane.slots()[hash.slot(plane.slots().len() as u32 - 1) as usize];
            let pool = memory.pools.values().next()?;
            let maglev_entry = memory.tables.get(&pool.table)?[hash.maglev_index(pool.maglev_entries) as usize];
            let flow = memory.flows.find(&plane.hash_key(), &connection.tuple(), false);
            let name = |id| plane.backend(id).unwrap_or("none");
            Some(format!(
                "n{}: entry {} previously {} {}, slot {:?} previous {} version {}, flow {:?} {}; ",
                host.id,
                name(maglev_entry.backend()),
                name(maglev_entry.previous_backend()),
                if maglev_entry.is_migrating() { "migrating" } else { "settled" },
                slot.ranks,
                slot.previous,
                slot.version,
                flow.map(|flow| (
                    name(flow.entry.backend()),
                    flow.entry.is_assured(),
                    flow.entry.idle(host.time(self.now))
                )),
                if host.is_serving { "serving" } else { "syncing" },
            ))
        };
        self.hosts.iter().filter_map(place).collect()
    }

    /// Checks that guaranteed connections stay on their backend.
    pub(super) fn check_backend(&mut self, at: usize, visited: &[NodeId], backend: String) {
        let is_reached = self.reaches_an_owner(at, visited[0]);
        let host = |node: NodeId| &self.hosts[usize::from(node) - 1];
        let by_rejoined =
            matches!(*visited, [.., sender, last] if !host(sender).is_agent_running() && !host(last).is_serving);
        let connection = &mut self.connections[at];
        connection.served += 1;
        connection.may_be_broken |= connection.backend.as_ref().is_some_and(|first| *first != backend);
        if self.recovered && connection.served > 1 {
            connection.works_since.get_or_insert(self.now);
        }
        match &connection.backend {
            None => connection.backend = Some(backend),
            Some(first) if *first == backend => {}
            // The node chose this backend while it reached no owner, and the connection broke then. As the slot's
            // previous owner, it keeps the choice until it has sent the flow to the owner.
            Some(_) if connection.guaranteed && connection.strayed == visited.last().copied() => {
                self.summary.moved += 1
            }
            // This takes two faults: the owner lost its flows, and the sender has no agent that would notice the
            // owner's new incarnation.
            Some(_) if connection.guaranteed && by_rejoined => self.summary.moved += 1,
            Some(first) if connection.guaranteed && is_reached => {
                let client = connection.client;
                let port = connection.service.port();
                let message = format!("{client} to port {port} moved from {first} to {backend} by {visited:?}");
                let what = format!("{message}: {}", self.describe_flow(at));
                self.checks.fail(what);
            }
            Some(_) if connection.guaranteed => {
                connection.strayed = visited.last().copied();
                self.summary.moved += 1;
            }
            Some(_) => {
                connection.backend = Some(backend);
                self.summary.moved += 1;
            }
        }
    }

    /// Checks that no packet is lost once the nodes have detected a fault. `sender` is the last node that sent the
    /// packet.
    pub(super) fn check_service(&mut self, at: usize, visited: &[NodeId], sender: NodeId, lost: &str) {
        let (_, timeout) = &self.heartbeats;
        // One timeout for the last heartbeat, and two if most peers become unreachable at once.
        let detection_time = 3 * timeout + 100 * MS;
        let storm = self.network.loss > 0 || self.network.jitter > 0;
        // Without a running agent, a node does not detect failures.
        let since = self.last_disturbance.max(self.hosts[usize::from(sender) - 1].agent_running_since);
        if self.now - since > detection_time && !storm {
            let client = self.connections[at].client;
            self.checks.fail(format_args!("a packet of {client} was lost on the route {visited:?}: {lost}"));
        }
    }
}
