//! What must hold on every site. The checks of consensus, heartbeats and VIPs run too.

use std::collections::BTreeSet;

use promises::Exemption;
use redirector_config::Protocol;
use redirector_ebpf::tables::BackendState;
use redirector_policy::backend::BackendId;
use redirector_policy::backend::record::BackendPhase;
use redirector_types::time::Time;

use super::clients::{Connection, Flow, Habit, Outcome};
use super::exemptions::UDP_MIGRATION_TIME;
use super::layout::{Kind, ServerId, server_of};
use super::{Health, SETTLING_TIME, Site};
use crate::SECOND;
use crate::data_plane::Done;
use crate::host::Host;

/// A change may move this share of the clients more than it must.
const EXCESS_MOVES_MAX: f64 = 0.04;

/// After a change, unknown UDP flows count as old ones for a while. The change takes a moment too.
const UDP_DRAIN_TIME: u64 = UDP_MIGRATION_TIME + SECOND;

impl Site {
    /// Returns whether neither a service nor the nodes have had trouble lately.
    fn is_calm(&self, service: usize) -> bool {
        self.are_nodes_calm() && self.time_since_trouble(service) >= SETTLING_TIME
    }

    fn are_nodes_calm(&self) -> bool {
        let has_all_paths = self.world.hosts.iter().all(|host| host.lost_server.is_none());
        self.have_nodes_settled()
            && self.world.network.cuts.is_empty()
            && self.world.network.link_loss.is_none()
            && has_all_paths
    }

    /// Returns whether the nodes must have coped with their last fault, also if it lasts.
    pub(super) fn have_nodes_settled(&self) -> bool {
        self.world.now >= self.nodes_troubled_at + SETTLING_TIME
    }

    /// Returns the time since a service, a node or the network last changed.
    fn time_since_trouble(&self, service: usize) -> u64 {
        self.time_since_own_trouble(service).min(self.world.now - self.nodes_troubled_at)
    }

    /// Returns the time since the pool or a server of a service last changed.
    pub(super) fn time_since_own_trouble(&self, service: usize) -> u64 {
        let troubled_at = self.troubled_at.get(&service).max(self.rechecked_at.get(&service)).copied().unwrap_or(0);
        self.world.now.saturating_sub(troubled_at)
    }

    /// A connection stays on its healthy backend, and keeps its reply tuple.
    pub(super) fn check_stays(&mut self, connection: &Connection, outcome: Outcome) {
        match outcome {
            Outcome::Reached(server) if server == connection.server => {}
            Outcome::Reached(_) if self.excuse_move(connection) => {}
            Outcome::Lost | Outcome::Dropped(_) => {
                self.world.status_checks.has_loss = true;
                let exemption = self.loss_exemption();
                self.world.checks.fail_unless(
                    exemption,
                    format_args!("a packet is lost at {:?}: {connection:?}: {outcome:?}", self.route),
                );
            }
            _ => self.world.checks.fail(format_args!(
                "a connection has left its backend at {:?}: {connection:?}: {outcome:?}",
                self.route
            )),
        }
        let tuple = self.sockets.reply_tuple(connection.flow);
        if tuple != connection.reply_tuple {
            self.world.checks.fail(format_args!("a connection has got the reply tuple {tuple:?}: {connection:?}"));
        }
    }

    /// No TCP segment gets a guessed backend while a live node on its slot's list knows another one.
    pub(super) fn check_guess(&mut self, flow: Flow, done: &Done) {
        // In a partition, each side asks whom it hears.
        let Some(list) = done.guessed_on.filter(|_| self.world.network.cuts.is_empty()) else { return };
        let guessed = self.server_with_id(self.last_node(), done.backend);
        let knows_better = |host: &&Host| {
            let plane = host.plane.as_ref().filter(|_| list.contains(host.id.0));
            let known = plane
                .and_then(|it| it.tables.memory.flows.find(&it.hash_key(), &self.tuple(flow), self.layout.is_ipv6));
            known.is_some_and(|it| it.entry.is_open() && self.server_with_id(host.id, it.entry.backend()) != guessed)
        };
        if let Some(node) = self.world.hosts.iter().find(knows_better).map(|host| host.id) {
            let what = format!("{flow:?} is guessed on the route {:?}, although n{node} knows it", self.route);
            self.world.checks.fail(what);
        }
    }

    /// One service's trouble does not touch another: a new flow fails only for a reason of its own service.
    pub(super) fn check_refusal(&mut self, flow: Flow, outcome: Outcome) {
        self.world.status_checks.has_loss = true;
        let exemption = self.request_exemption(flow);
        self.world
            .checks
            .fail_unless(exemption, format_args!("a healthy service does not serve: {flow:?}: {outcome:?}"));
    }

    /// Returns the server for new flows of each Maglev entry of a pool.
    pub(super) fn maglev_table(&self, pool: usize) -> Vec<ServerId> {
        let plane = self.running_hosts().find_map(|host| host.plane.as_ref()).expect("a node runs");
        let backends = plane.maglev_backends(&self.layout.pools[pool].name).expect("the node has the pool");
        backends.into_iter().map(server_of).collect()
    }

    /// A change moves about its fair share of clients.
    pub(super) fn check_fair_share(&mut self, before: &[ServerId], after: &[ServerId]) {
        let [old, new] = [before, after].map(BTreeSet::from_iter);
        // A drain may start panic mode, which adds backends. A client stays if it prefers a common backend to all others.
        let fair = 1.0 - old.intersection(&new).count() as f64 / old.union(&new).count() as f64;
        let moved = (0..after.len()).filter(|entry| after[*entry] != before[entry * before.len() / after.len()]);
        let moved = moved.count() as f64 / after.len() as f64;
        if moved > fair + EXCESS_MOVES_MAX {
            self.world.checks.fail(format_args!("a change has moved {moved:.2} of the clients, instead of {fair:.2}"));
        }
    }

    /// What `status` and `get` say agrees with what clients get.
    pub(super) fn check_status(&mut self) {
        let mut lies = Vec::new();
        for service in 0..self.layout.services.len() {
            if self.is_calm(service) {
                let servers = self.connect(service, 1, Habit::Short);
                lies.extend(self.running_hosts().filter_map(|host| self.lie_about(host, service, &servers)));
            } else {
                self.world.checks.tally.excuse(Exemption::STATUS_LAGS);
            }
        }
        if self.layout.kind == Kind::Floating && self.are_nodes_calm() {
            let holders = self.world.holders();
            if !matches!(holders[..], [holder] if self.servers.health(holder.0) == Health::Up) {
                lies.push(format!("the floating VIP is held by {holders:?}"));
            }
        }
        if let Some(lie) = lies.first() {
            self.world.checks.fail(lie);
        }
    }

    /// Returns what a node gets wrong about a service. `served_by` have just got new flows.
    fn lie_about(&self, host: &Host, index: usize, served_by: &[ServerId]) -> Option<String> {
        use BackendPhase::{
            Active, Alive, Busy, Down, Drained, Draining, NotReady, Panic, Partial, SlowStart, Standby,
        };
        let service = &self.layout.services[index];
        let is_down = host.agent.as_ref()?.node.backends().policy.summary().down_services.contains(&service.name);
        if is_down != self.healthy_servers(&self.layout, index).is_empty() {
            return Some(format!("n{} says {is_down} to: is {} down?", host.id, service.name));
        }
        for &server in &self.layout.pools[service.pool].servers {
            let phase = self.phase_on(host, service.pool, server)?;
            let health = self.servers.health(server);
            let is_true = match phase {
                Alive | Active | SlowStart => health.passes(index) && health != Health::Busy,
                Busy => health == Health::Busy,
                Partial => matches!(health, Health::Closed(_)),
                Panic => health != Health::Up && !self.layout.pools[service.pool].selects_role(),
                // A service that is down has no better backend. Without a quorum, its Maglev table may still name this one.
                Down | NotReady if !is_down && served_by.contains(&server) => false,
                Down => health == Health::Dead,
                NotReady => !matches!(health, Health::Up | Health::Busy | Health::Dead),
                Draining if service.protocol == Protocol::Udp && self.time_since_trouble(index) < UDP_DRAIN_TIME => {
                    true
                }
                Standby | Draining => !served_by.contains(&server),
                Drained => !served_by.contains(&server) && !self.has_open_connection(index, server),
                _ => false,
            };
            if !is_true {
                return Some(format!("n{} shows b{server} of {} as {phase}; it is {health:?}", host.id, service.name));
            }
        }
        None
    }

    fn has_open_connection(&self, service: usize, server: ServerId) -> bool {
        let pool = self.layout.services[service].pool;
        let mut open = self.connections.iter().filter(|one| one.habit != Habit::HalfClosed);
        open.any(|one| one.flow.service == service && one.pool == pool && one.server == server)
    }

    /// No two nodes ever serve different backends of a pool with `one_active`.
    pub(super) fn check_no_split_brain(&mut self) {
        let mut active = BTreeSet::new();
        for plane in self.running_hosts().filter_map(|host| host.plane.as_ref()) {
            let desired = &plane.tables.memory.desired;
            let backends = desired.catalog.backends.iter();
            let serving = backends.filter(|(id, _)| desired.overlay.state(**id) == BackendState::Active);
            active.extend(serving.map(|(_, backend)| server_of(&backend.name.backend)));
        }
        if self.layout.pools.iter().any(|pool| pool.servers.iter().filter(|one| active.contains(one)).count() > 1) {
            self.world.checks.fail(format_args!("split brain: the active servers are {active:?}"));
        }
    }

    /// Returns the state of a backend, as the first running agent shows it.
    pub fn phase(&self, pool: usize, server: ServerId) -> Option<BackendPhase> {
        self.phase_on(self.running_hosts().next()?, pool, server)
    }

    /// Describes the drain of a backend, as each running agent sees it.
    pub fn drains(&self, pool: usize, server: ServerId) -> Vec<String> {
        let describe = |host: &Host| {
            let drains = &host.agent.as_ref()?.node.backends().drains;
            let status =
                drains.status(self.backend_on(host, pool, server)?, Time::from_nanos(host.time(self.world.now)));
            Some(format!("n{}: {status:?}", host.id))
        };
        self.running_hosts().filter_map(describe).collect()
    }

    fn backend_on(&self, host: &Host, pool: usize, server: ServerId) -> Option<BackendId> {
        let catalog = host.agent.as_ref()?.catalog();
        let mut backends = catalog.backends_of(catalog.pool_id(&self.layout.pools[pool].name)?);
        backends.find(|(_, backend)| server_of(&backend.name.backend) == server).map(|(id, _)| id)
    }

    fn phase_on(&self, host: &Host, pool: usize, server: ServerId) -> Option<BackendPhase> {
        let id = self.backend_on(host, pool, server)?;
        host.agent.as_ref()?.node.backends().phase(id, Time::from_nanos(host.time(self.world.now)))
    }
}
