//! Packets of clients: their route through the cluster, and the guarantees that they get.

use fixtures::node;
use fixtures::packet::ROUTER;
use promises::Exemption;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::peer_liveness::AFTER_HEADLESS;
use redirector_ebpf::reason::Reason;
use redirector_types::node::NodeId;

use super::host::Host;
use super::workload::Connection;
use super::world::World;
use super::{MS, SECOND};

/// After a partition, nodes have connected again and exchanged their flows within this time.
const REJOIN_TIME: u64 = 3 * SECOND;

/// A node forwards headless until its new agent has caught up, which takes less than this time.
const CATCH_UP_TIME: u64 = 10 * SECOND;

impl World {
    /// Creates a connection, and counts it.
    pub(super) fn new_connection(&mut self, number: u64) -> Connection {
        let mut connection = Connection::new(number, self.now, &mut self.random);
        self.checks.tally.check_connection();
        if !self.recovered {
            connection.exemption = Some(Exemption::NOT_REDUNDANT);
            self.checks.exempt(&mut connection.is_checked, Exemption::NOT_REDUNDANT);
        }
        connection
    }

    pub(super) fn host(&self, node: NodeId) -> &Host {
        &self.hosts[usize::from(node) - 1]
    }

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
                self.connections[at] = self.new_connection(self.opened);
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
                Reason::Served if host.is_cut_from_backends => return self.check_reroute(&visited),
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
            self.status_checks.has_loss = true;
            self.log_packet(connection, &visited, &lost);
            self.check_service(connection, &visited, sender, &lost);
        }
    }

    /// Checks that a node without a path to the backend reroutes the packets of clients, if all peers are healthy.
    fn check_reroute(&mut self, visited: &[NodeId]) {
        let exemption = if visited.len() > 1 {
            Some(Exemption::REROUTED)
        } else {
            (self.faults > 1).then_some(Exemption::SEVERAL_FAULTS)
        };
        self.checks.fail_unless(exemption, format_args!("a packet took {visited:?} and a dead path"));
    }

    /// Checks that a packet is forwarded at most twice. Only rerouting or headless forwarding may add a hop, or lead
    /// back to a node.
    pub(super) fn check_route(&mut self, visited: &[NodeId]) {
        let visits_node_twice = (1..visited.len()).any(|at| visited[..at].contains(&visited[at]));
        if visited.len() <= 3 && !visits_node_twice {
            return;
        }
        let mut hosts = visited.iter().map(|node| self.host(*node));
        let exemption = if visited.len() > 4 {
            None
        } else if hosts.clone().any(|host| host.is_cut_from_backends) {
            Some(Exemption::REROUTED)
        } else if let [entry, owner, last] = *visited
            && entry == last
            && self.now - self.host(owner).agent_running_since < CATCH_UP_TIME + AFTER_HEADLESS
        {
            // An owner that was headless looks for an unknown flow on a peer, and only the sender may be left.
            Some(Exemption::AGENT_AWAY)
        } else {
            hosts.any(|host| self.now - host.agent_running_since < CATCH_UP_TIME).then_some(Exemption::AGENT_AWAY)
        };
        self.checks.fail_unless(exemption, format_args!("a packet took the route {visited:?}"));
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

    /// Checks that a connection stays on its backend.
    pub(super) fn check_backend(&mut self, at: usize, visited: &[NodeId], backend: String) {
        let route_exemption = self.exemption_of_route(visited, self.connections[at].strayed);
        let connection = &mut self.connections[at];
        connection.served += 1;
        if self.recovered && connection.served > 1 {
            connection.works_since.get_or_insert(self.now);
        }
        let first = connection.backend.get_or_insert_with(|| backend.clone());
        if *first == backend {
            return;
        }

        connection.may_be_broken = true;
        if connection.exemption.is_some() {
            *first = backend;
        } else if let Some(exemption) = route_exemption {
            connection.strayed = visited.last().copied();
            self.checks.exempt(&mut connection.is_checked, exemption);
        } else {
            let port = connection.service.port();
            let what = format!("{} to port {port} moved from {first} to {backend} by {visited:?}", connection.client);
            self.checks.fail(format_args!("{what}: {}", self.describe_flow(at)));
        }
    }

    /// Returns why the nodes on a packet's route may not know its flow.
    fn exemption_of_route(&self, visited: &[NodeId], strayed: Option<NodeId>) -> Option<Exemption> {
        let entry = self.host(visited[0]);
        let is_cut_off =
            self.network.cuts_off(entry.id) || entry.cut_off_at.is_some_and(|at| self.now - at < REJOIN_TIME);
        match *visited {
            _ if is_cut_off => Some(Exemption::CUT_OFF),
            // As the slot's previous owner, a node keeps its wrong choice until it has sent the flow to the owner.
            [.., last] if strayed == Some(last) => Some(Exemption::CUT_OFF),
            // The owner has lost its flows, and the sender has no agent that would notice that.
            [.., sender, last] if !self.host(sender).is_agent_running() && !self.host(last).has_served => {
                Some(Exemption::SEVERAL_FAULTS)
            }
            _ => None,
        }
    }

    /// Checks that no packet is lost once the nodes have detected a fault. `sender` is the last node that sent the
    /// packet.
    pub(super) fn check_service(&mut self, at: usize, visited: &[NodeId], sender: NodeId, lost: &str) {
        let (_, timeout) = &self.heartbeats;
        // Fast heartbeats must beat the guide's figure: one timeout for the last heartbeat, and two if most peers
        // become unreachable at once.
        let detection_time = 3 * timeout + 100 * MS;
        let exemption = if self.now < self.outage_until && self.now - self.last_disturbance <= detection_time {
            Some(Exemption::FAILOVER)
        } else {
            (self.now - self.host(sender).agent_running_since <= detection_time).then_some(Exemption::AGENT_AWAY)
        };
        let client = self.connections[at].client;
        self.checks
            .fail_unless(exemption, format_args!("a packet of {client} was lost on the route {visited:?}: {lost}"));
    }
}
