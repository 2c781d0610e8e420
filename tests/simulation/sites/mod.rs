//! Simulation of whole sites: pools that change, backends that fail, and clients with all kinds of habits.
//!
//! It adds servers and clients to the [world](crate) of nodes. `episodes` draws what happens, and
//! `invariants` says what must hold. Tests of single cases use a [`Site`] directly, with the same invariants.
//!
//! Hours pass in leaps: all clocks jump ahead, and the cluster runs for a moment after each leap.

mod clients;
mod cluster;
pub mod endpoints;
mod episodes;
mod exemptions;
mod fabrics;
mod faults;
mod foreign_hosts;
mod invariants;
pub mod isolation;
mod layout;
mod lossy_link;
mod moments;
mod node_faults;
mod outages;
mod overload;
mod replies;
mod responders;
mod servers;
pub mod threats;
mod unconfirmed;
mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use clients::{Connection, Flow, Habit, Outcome, Segment};
pub use cluster::Fault;
use cluster::Guarantees;
pub use episodes::run;
use fabrics::Fabrics;
use fixtures::random::Random;
pub use layout::{Kind, Layout, Pool, ServerId};
use promises::{EventKind, Exemption, RECOVERY_TIME, outage};
use redirector_config::Protocol;
use redirector_ebpf::reason::Reason;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_status::redundancy::Threat;
use redirector_types::node::NodeId;
pub use replies::Reply;
use replies::Sockets;
pub use servers::Health;
use servers::Servers;
pub use unconfirmed::Unconfirmed;

use crate::agent::Agent;
use crate::data_plane::Plane;
use crate::host::Host;
use crate::network::Network;
use crate::witness::{WITNESS, Witness};
use crate::world::World;
use crate::{Failure, MS, SECOND, Summary, nanos};

/// Interval of clients and invariants.
const STEP: u64 = 100 * MS;

/// The nodes must show the right states this long after any fault or change. Clients must be served sooner: see `outages`.
const SETTLING_TIME: u64 = 5 * SECOND;

/// The longest leap of the clocks.
const LEAP_MAX: u64 = 10 * 60 * SECOND;

/// A running site. Its methods that let time pass return the first violated invariant.
pub struct Site {
    world: World,
    layout: Layout,
    servers: Servers,
    fabrics: Fabrics,
    sockets: Sockets,
    /// The open connections that must stay on their servers.
    pub connections: Vec<Connection>,
    /// The flows whose client has sent a FIN since its last SYN.
    pub closed: BTreeSet<Flow>,
    guarantees: Guarantees,
    /// The nodes that the last packet was sent to, in order.
    route: Vec<NodeId>,
    /// When the pool or a server of each service last changed, by its index.
    troubled_at: BTreeMap<usize, u64>,
    /// When the nodes have checked the closed UDP ports of each service's servers again, by its index.
    rechecked_at: BTreeMap<usize, u64>,
    /// When a node or the network last changed.
    nodes_troubled_at: u64,
    /// When the isolation of a node last ended.
    isolation_ended_at: Option<u64>,
    /// When the agent of each node died, until it is repaired.
    agents_died_at: BTreeMap<u8, u64>,
    /// When agents have last returned.
    agents_returned_at: Option<u64>,
    /// The node whose carrier has just returned. It has no routing session yet, so it gets clients only as the VIP's holder.
    replugged: Option<NodeId>,
    /// Whether random clients arrive.
    pub has_arrivals: bool,
    /// Whether `status` is checked in each second. Scripted tests have faults that the checks do not know, such as attacks.
    checks_problems: bool,
    /// When each server last recovered, or came to a service that had no healthy one.
    returned_at: BTreeMap<ServerId, u64>,
    /// When a fault, a repair or the operator last gave the cluster a reason to move slots.
    slots_disturbed_at: u64,
    /// When the flow of each random client times out.
    flow_deadlines: BTreeMap<Flow, u64>,
    /// When these flows last crowded the flow table.
    crowded_at: u64,
    /// The layout to which a node reverts if it has missed the last confirmation.
    layout_before_confirmation: Option<Layout>,
}

impl Site {
    /// Starts the hosts, and waits until they have formed a cluster.
    pub fn start(layout: Layout, seed: u64) -> Result<Self, Failure> {
        let mut site = Self::boot(layout, seed);
        site.advance(3 * STEP)?;
        site.create_cluster();
        site.advance_until("the cluster is formed", |site| {
            site.world.reports_recovery() && site.world.now >= SETTLING_TIME
        })?;
        Ok(site)
    }

    /// Starts the hosts from their files, without a cluster.
    pub fn boot(layout: Layout, seed: u64) -> Self {
        let mut random = Random::new(seed);
        let drift = layout.timing.drift_ppm_max;
        let hosts = NodeId::up_to(layout.nodes).map(|id| Host::new(id, layout.text(id), drift, &mut random)).collect();
        let mut site = Self {
            world: World::new(hosts, layout.timeline(), layout.bug, random),
            layout,
            servers: Servers::default(),
            fabrics: Fabrics::default(),
            sockets: Sockets::default(),
            connections: Vec::new(),
            closed: BTreeSet::new(),
            guarantees: Guarantees::default(),
            route: Vec::new(),
            troubled_at: BTreeMap::new(),
            rechecked_at: BTreeMap::new(),
            nodes_troubled_at: 0,
            isolation_ended_at: None,
            agents_died_at: BTreeMap::new(),
            agents_returned_at: None,
            replugged: None,
            has_arrivals: false,
            checks_problems: false,
            returned_at: BTreeMap::new(),
            slots_disturbed_at: 0,
            flow_deadlines: BTreeMap::new(),
            crowded_at: 0,
            layout_before_confirmation: None,
        };
        site.world.vip = site.layout.vip();
        site.world.witness = site.layout.has_witness.then(|| Witness::new(site.layout.text(WITNESS)));
        site.world.heal();
        site
    }

    /// Creates the cluster on the first node.
    pub fn create_cluster(&mut self) {
        self.world.bootstrap();
    }

    pub fn run_for(&mut self, seconds: u64) -> Result<(), Failure> {
        self.advance(seconds * SECOND)
    }

    /// Ends the run.
    pub fn finish(self) -> Summary {
        self.world.finish()
    }

    /// Runs for the interval of clients, 100 ms.
    pub fn step(&mut self) -> Result<(), Failure> {
        self.advance(STEP)
    }

    /// Runs until all changes have had their effect, and checks what the nodes say then.
    pub fn settle(&mut self) -> Result<(), Failure> {
        self.advance(SETTLING_TIME)?;
        self.check_status();
        self.advance(STEP)
    }

    /// Lets many seconds pass, in leaps.
    pub fn wait(&mut self, seconds: u64) -> Result<(), Failure> {
        self.leap(seconds)?;
        self.check_status();
        self.advance(STEP)
    }

    /// As [`Self::wait`], without the final check, which opens flows.
    pub fn leap(&mut self, seconds: u64) -> Result<(), Failure> {
        // Closed UDP ports are checked in turn, and a leap would skip their turns.
        let rechecked_at = self.rechecked_at.values().map(|at| at + SETTLING_TIME).max().unwrap_or(0);
        self.advance(rechecked_at.saturating_sub(self.world.now))?;

        let end = self.world.now + seconds * SECOND;
        while self.world.now < end {
            // Flow sync must not leap over the latest packets.
            self.advance_cluster(STEP)?;
            self.world.leap(end.saturating_sub(self.world.now).min(LEAP_MAX));
            // A leap looks like a stall of all peers, after which nodes announce their addresses again. In a partition,
            // replies then reach the wrong side until the member repeats its source address.
            if self.has_replies() && !self.world.network.cuts.is_empty() {
                self.advance_cluster(SETTLING_TIME)?;
            }
            self.advance(3 * STEP)?;
        }
        Ok(())
    }

    /// Applies a change of the layout, and lets the site settle.
    pub fn change(&mut self, change: impl FnOnce(&mut Layout)) -> Result<(), Failure> {
        let tables: Vec<_> = (0..self.layout.pools.len()).map(|pool| self.maglev_table(pool)).collect();
        self.begin_change(change)?;
        self.settle()?;
        for (pool, before) in tables.iter().enumerate() {
            self.check_fair_share(before, &self.maglev_table(pool));
        }
        self.advance(STEP)
    }

    /// Commits a change of the layout, and does not wait for its effect.
    pub fn begin_change(&mut self, change: impl FnOnce(&mut Layout)) -> Result<(), Failure> {
        self.edit_layout(change);
        self.commit_layout()
    }

    /// Changes the layout, and forgets the connections that the change may end.
    fn edit_layout(&mut self, change: impl FnOnce(&mut Layout)) {
        let before = self.layout.clone();
        change(&mut self.layout);
        for (index, old) in before.services.iter().enumerate() {
            let pool = self.layout.services[index].pool;
            let was_active = before.pools[old.pool].active();
            let active = self.layout.pools[pool].active();
            if old.pool == pool && active == was_active {
                continue;
            }
            let had_served = self.healthy_servers(&before, index);
            if had_served.is_empty() {
                self.returned_at
                    .extend(self.healthy_servers(&self.layout, index).iter().map(|server| (*server, self.world.now)));
            }
            if self.layout.kind == Kind::Database && !had_served.iter().all(|server| active.contains(server)) {
                self.record_for(index, EventKind::Fault, outage::SWITCHOVER);
            }
            // The checks of a service's port begin when the service gets the pool.
            if old.pool != pool && active.iter().any(|server| self.servers.health(*server) == Health::Closed(index)) {
                self.record_for(index, EventKind::Fault, outage::CLOSED_PORT);
            }
            if old.pool == pool && active.starts_with(&was_active) && self.servers.faulty().is_empty() {
                // A further backend moves no flow, not even a stateless UDP flow.
                self.troubled_at.insert(index, self.world.now);
            } else {
                self.note_trouble(index);
            }
        }
        if self.layout.kind == Kind::Database {
            self.exempt(Exemption::BACKEND_REPLACED, |site, one| {
                !site.layout.pools[one.pool].active().contains(&one.server)
            });
        }
    }

    fn commit_layout(&mut self) -> Result<(), Failure> {
        let changes = self.world.summary.changes;
        let leader = self.await_leader()?;
        self.world.propose(usize::from(leader) - 1, self.layout.text(NodeId(1)));
        self.advance_until("the change is committed", |site| site.world.summary.changes > changes)
    }

    /// Waits until a node leads a quorum, and returns it.
    pub fn await_leader(&mut self) -> Result<u8, Failure> {
        self.advance_until("a node leads", |site| site.leader().is_some())?;
        Ok(self.leader().expect("a node leads").id.0)
    }

    fn leader(&self) -> Option<&Host> {
        self.running_hosts().find(|host| {
            let status = host.agent.as_ref().map(Agent::status);
            status.is_some_and(|status| status.leader == Some(host.id) && status.has_quorum)
        })
    }

    /// Makes a server fail or recover.
    pub fn set_health(&mut self, server: ServerId, health: Health) {
        self.world.log(format_args!("b{server} is {health:?}"));
        let before = self.servers.health(server);
        self.servers.set(server, health);
        if before != Health::Up {
            self.returned_at.insert(server, self.world.now);
        }
        match health {
            _ if self.layout.kind != Kind::Floating => {}
            Health::Up => self.world.record_move(EventKind::Repair, outage::SWITCHOVER),
            // It has died with its node.
            Health::Dead => {}
            _ => self.world.record_fault(outage::SWITCHOVER, []),
        }
        if before == Health::Refusing {
            self.expect_late_udp_checks(server);
        }
        for service in 0..self.layout.services.len() {
            let pool = &self.layout.pools[self.layout.services[service].pool];
            let backup = pool.backup.map(|backup| &self.layout.pools[backup]);
            let uses_server = [pool].into_iter().chain(backup).any(|pool| pool.servers.contains(&server));
            if uses_server && !(before.passes(service) && health.passes(service)) {
                self.note_trouble(service);
            }
            if uses_server && !health.passes(service) {
                self.record_server_fault(service, health);
            } else if uses_server && !before.passes(service) {
                self.record_for(service, EventKind::Repair, Duration::ZERO);
            }
        }
        let keeps_flows = if self.layout.kind == Kind::Database { Health::passes } else { Health::serves };
        self.exempt(Exemption::BACKEND_FAILED, |_, one| one.server == server && !keeps_flows(health, one.flow.service));
        // A pool that never fails open keeps only TCP connections once no backend passes.
        self.exempt(Exemption::BACKEND_FAILED, |site, one| {
            one.server == server
                && health == Health::FailsProbe
                && site.is_udp(one.flow)
                && site.layout.pools[one.pool].selects_role()
        });
        // A UDP flow without a replica is new to the node that it is passed on to, and new flows avoid a failed backend.
        self.exempt(Exemption::SINGLE_DATAGRAM, |_, one| {
            one.server == server && health == Health::FailsProbe && one.assured_at.is_none()
        });
    }

    /// Sends a SYN and an ACK each from forged addresses.
    pub fn forge_handshakes(&mut self, service: usize, count: usize) {
        // A single datagram may be forged too, so its entry is the first to be evicted.
        self.exempt(Exemption::CROWDED_TABLE, |_, one| one.assured_at.is_none());
        for _ in 0..count {
            let flow = self.new_flow(service);
            self.exchange(flow, Segment::Syn);
            self.send(flow, Segment::BlindAck);
        }
    }

    /// Returns the network, for faults that may cost no packet.
    pub fn network(&mut self) -> &mut Network {
        &mut self.world.network
    }

    /// Returns why a node says that the cluster is not redundant.
    pub fn threats(&self, node: u8) -> Vec<Threat> {
        self.world.threats(NodeId(node))
    }

    /// Waits until all running agents say `redundant`.
    pub fn await_redundancy(&mut self) -> Result<(), Failure> {
        self.advance_until("the cluster is redundant", |site| site.world.reports_redundancy())
    }

    /// Waits until `status` names a problem on some node.
    pub fn await_problem(&mut self, kind: ProblemKind) -> Result<(), Failure> {
        self.advance_until(kind.name(), |site| site.world.problems().any(|problem| problem.kind == kind))
    }

    /// Returns the problems that `status` names on any node.
    pub fn problems(&self) -> Vec<ClusterProblem> {
        self.world.problems().collect()
    }

    /// Returns whether `status` names no problem on any node.
    pub fn is_well(&self) -> bool {
        self.world.problems().next().is_none()
    }

    /// Returns whether a node has counted a packet for this reason.
    pub fn has_counted(&self, reason: Reason) -> bool {
        self.world.hosts.iter().flat_map(|host| &host.plane).any(|plane| plane.has_counted(reason))
    }

    /// Returns the greatest number of flows in a node's table.
    pub fn tracked_flows(&self) -> usize {
        let planes = self.world.hosts.iter().filter_map(|host| host.plane.as_ref());
        planes.map(Plane::flow_count).max().unwrap_or(0)
    }

    /// The same for the assured flows. Any new flow may evict the others.
    pub fn assured_flows(&self) -> usize {
        let count = |plane: &Plane| {
            plane.tables.memory.flows.iter(&plane.hash_key()).filter(|it| it.entry.is_assured()).count()
        };
        self.world.hosts.iter().filter_map(|host| host.plane.as_ref()).map(count).max().unwrap_or(0)
    }

    /// Returns the number of flows in the tables of all nodes together.
    pub fn flows_with_replicas(&self) -> usize {
        let planes = self.world.hosts.iter().filter_map(|host| host.plane.as_ref());
        planes.map(Plane::flow_count).sum()
    }

    /// Returns the number of services with a pool override on the first running node.
    pub fn overridden_services(&self) -> usize {
        let plane = self.running_hosts().find_map(|host| host.plane.as_ref());
        plane.map_or(0, |plane| plane.tables.memory.desired.overlay.pool_overrides.len())
    }

    /// Returns the number of running nodes on which some service's flows share a slot.
    pub fn nodes_with_shared_slots(&self) -> usize {
        let planes = self.running_hosts().filter_map(|host| host.plane.as_ref());
        planes.filter(|plane| !plane.tables.memory.desired.services_with_shared_slots().is_empty()).count()
    }

    /// Returns whether the replies of backends are simulated.
    fn has_replies(&self) -> bool {
        self.layout.kind == Kind::Snat
    }

    fn running_hosts(&self) -> impl Iterator<Item = &Host> {
        self.world.hosts.iter().filter(|host| host.is_agent_running())
    }

    fn note_trouble(&mut self, index: usize) {
        self.troubled_at.insert(index, self.world.now);
        // UDP flows have no end. They leave a backup, and only a stateful service promises to keep them at all.
        self.exempt(Exemption::UDP_FOLLOWS_POOL, |site, one| {
            let service = &site.layout.services[index];
            let stays = || service.is_stateful && site.layout.pools[service.pool].servers.contains(&one.server);
            one.flow.service == index && service.protocol == Protocol::Udp && !stays()
        });
    }

    fn note_node_trouble(&mut self, what: impl std::fmt::Display) {
        self.world.log(what);
        self.nodes_troubled_at = self.world.now;
        self.slots_disturbed_at = self.world.now;
        self.world.last_disturbance = self.world.now;
    }

    fn advance_until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) -> Result<(), Failure> {
        for _ in 0..nanos(RECOVERY_TIME) / STEP {
            if holds(self) {
                return Ok(());
            }
            self.advance(STEP)?;
        }
        Err(self.world.cluster_failure(format!("not within a minute: {what}")))
    }

    fn advance(&mut self, time: u64) -> Result<(), Failure> {
        for _ in 0..time / STEP {
            self.note_crowding();
            self.note_open_clients();
            self.advance_cluster(STEP)?;
            self.use_due_connections();
            self.respond_to_tickles();
            if self.has_arrivals {
                self.check_ended_outages();
                self.draw_client();
            }
            if self.layout.kind == Kind::Database {
                self.check_no_split_brain();
            }
        }
        Ok(())
    }
}
