//! Draws a site from a seed, and what happens to it.

use std::time::Duration;

use fixtures::random::Random;
use promises::EventKind;
use redirector_config::Scheduler;
use redirector_types::node::NodeId;

use super::{Habit, Health, Kind, Layout, SETTLING_TIME, STEP, ServerId, Site, cluster, endpoints};
use crate::injected_bugs::InjectedBug;
use crate::{Failure, Summary, catch_panic};

const EPISODES: u8 = 7;

/// More open connections would fill the smallest flow table by themselves.
const CONNECTIONS_MAX: usize = 150;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Episode {
    AddBackend,
    RemoveBackend,
    ToggleDrain,
    Rename,
    MoveService,
    ChangeScheduler,
    ServerFails,
    ServerFlaps,
    ServersRecover,
    NodeDies,
    AgentRestarts,
    NodeIsIsolated,
    NodeIsMuted,
    NodeIsUnplugged,
    LinkIsBlocked,
    LinkIsLossy,
    NodeDiesAfterItsAgent,
    AgentIsAway,
    TwoAgentsAreAway,
    NodeIsReplaced,
    NodeDrains,
    LongPartition,
    WitnessFails,
    NodesLoseEachOther,
    ForeignHost,
    UnconfirmedChange,
    ForgedHandshakes,
    TimePasses,
}

/// Runs a seed on a site of the given kind, or of any. A panic counts as a failure.
pub fn run(seed: u64, kind: Option<Kind>, bug: InjectedBug) -> Result<Summary, Failure> {
    let layout = Layout { bug, ..Layout::draw(&mut Random::new(seed), kind) };
    catch_panic(|| match layout.kind {
        Kind::Cluster => cluster::run(layout, seed),
        Kind::Snat if seed % 2 == 1 => endpoints::run(seed, bug),
        _ => run_episodes(layout, seed),
    })
}

fn run_episodes(mut layout: Layout, seed: u64) -> Result<Summary, Failure> {
    // Fabrics and the faults of hosts have a random stream of their own, so that they change no other episode.
    let mut random = Random::new(!seed);
    layout.has_fabrics = layout.can_have_fabrics() && !random.once_in(3);
    // So have roles, panic thresholds and busy servers.
    let mut verdicts = Random::new(seed.rotate_left(32));
    if layout.has_probes
        && let Some(pool) = layout.pools.first_mut()
    {
        pool.settings = verdicts.pick(&["", "health.panic_threshold = 50", "health.probe_selects_role = true"]);
    }
    let mut site = Site::start(layout, seed)?;
    let Layout { kind, nodes, has_witness, is_ipv6, pools, services, .. } = &site.layout;
    site.world.log(format_args!(
        "{kind:?}: {nodes} nodes, witness {has_witness}, IPv6 {is_ipv6}, {} services, {:?}",
        services.len(),
        pools.first()
    ));
    site.has_arrivals = *kind != Kind::Floating;
    site.checks_problems = true;
    site.run_for(2)?;
    for number in 0..EPISODES {
        let episode = site.world.script.pick(&possible_episodes(&site.layout));
        site.world.log(format_args!("{episode:?}"));
        site.run_episode(episode, number)?;
        if verdicts.once_in(EPISODES.into()) {
            site.fill_server(&mut verdicts)?;
        }
    }
    site.stress_hosts_and_fabrics(&mut random)?;
    if site.layout.nodes > 1 && !site.layout.has_servers_on_nodes() && !site.layout.has_fabrics {
        site.lose_path(&mut random)?;
    }
    site.use_all_connections();
    site.run_for(1)?;
    Ok(site.finish())
}

fn possible_episodes(layout: &Layout) -> Vec<Episode> {
    use Episode::*;
    let mut episodes = vec![ServerFails, ServerFails, ServersRecover, AgentRestarts, TimePasses, TimePasses];
    episodes.extend((layout.kind != Kind::Floating).then_some(ServerFlaps));
    episodes.extend((layout.nodes > 1).then_some(NodeDies));
    episodes.extend((layout.nodes > 1).then_some(LinkIsLossy));
    episodes.extend((layout.nodes > 1 && !layout.has_servers_on_nodes()).then_some(LinkIsBlocked));
    episodes.extend(match layout.kind {
        Kind::Floating => &[NodeIsIsolated, AgentIsAway][..],
        Kind::TwoServers => &[ToggleDrain, Rename, ForgedHandshakes],
        Kind::Database => &[AddBackend, ToggleDrain, Rename, NodeIsIsolated],
        _ => &[AddBackend, AddBackend, RemoveBackend, ToggleDrain, Rename, MoveService, ForgedHandshakes],
    });
    if layout.kind == Kind::Snat && layout.nodes > 1 {
        episodes.extend([
            NodeDies,
            NodeDiesAfterItsAgent,
            NodeIsIsolated,
            NodeIsMuted,
            NodeIsUnplugged,
            NodeDrains,
            LongPartition,
        ]);
    }
    if matches!(layout.kind, Kind::Tier | Kind::Tunnels | Kind::Nat) && layout.nodes > 2 {
        episodes.extend([NodeIsIsolated, AgentIsAway, NodeIsReplaced]);
        episodes.extend((layout.nodes == 5).then_some(TwoAgentsAreAway));
    }
    if layout.kind != Kind::Floating {
        episodes.extend([ForeignHost, UnconfirmedChange]);
    }
    if layout.services.iter().any(|service| service.scheduler != Scheduler::Hash) {
        episodes.push(ChangeScheduler);
    }
    if layout.has_witness {
        episodes.extend([NodeDies, WitnessFails, NodesLoseEachOther]);
    }
    episodes
}

impl Site {
    /// Lets a client arrive. Most faults hit the first pool, so the first service gets more clients than the others.
    pub(super) fn draw_client(&mut self) {
        use Habit::{Busy, HalfClosed, Idle, Listens, ReusesPort, Short, Vanishes};
        let extra = if self.has_replies() { Listens } else { Short };
        let random = &mut self.world.random;
        let service = if random.once_in(3) { 0 } else { random.below(self.layout.services.len()) };
        let habit = random.pick(&[Busy, Idle, HalfClosed, ReusesPort, Short, Short, Short, Short, extra, Vanishes]);
        if self.connections.len() >= CONNECTIONS_MAX {
            self.connections.swap_remove(random.below(CONNECTIONS_MAX));
        }
        self.connect(service, 1, habit);
    }

    fn run_episode(&mut self, episode: Episode, number: u8) -> Result<(), Failure> {
        let node = 1 + self.world.script.below(self.layout.nodes.into()) as u8;
        let server = self.layout.pools.first().map_or(node, |pool| self.world.script.pick(&pool.servers));
        let is_last = self.layout.pools.first().is_some_and(|pool| pool.active() == [server]);
        match episode {
            Episode::AddBackend => self.change(|layout| layout.pools[0].servers.push(200 + number)),
            Episode::RemoveBackend | Episode::ToggleDrain if is_last => Ok(()),
            Episode::RemoveBackend => self.change(|layout| layout.pools[0].servers.retain(|other| *other != server)),
            Episode::ToggleDrain => {
                self.change(|layout| layout.pools[0].draining = &layout.pools[0].draining ^ &[server].into())
            }
            Episode::Rename => self.change(|layout| {
                layout.pools[0].name += "x";
                layout.services[0].name += "x";
            }),
            Episode::MoveService => self.change(|layout| layout.services[0].pool = 1 - layout.services[0].pool),
            Episode::ChangeScheduler => {
                let scheduler = self.layout.services[0].draw_scheduler(self.layout.kind, &mut self.world.script);
                self.change(|layout| layout.services[0].scheduler = scheduler)
            }
            Episode::ServerFails => self.fail_server(server),
            Episode::ServerFlaps => self.flap_server(server),
            Episode::ServersRecover => self.recover_servers(),
            Episode::NodeDies
            | Episode::AgentRestarts
            | Episode::NodeIsIsolated
            | Episode::NodeIsMuted
            | Episode::NodeIsUnplugged
            | Episode::LinkIsBlocked
            | Episode::AgentIsAway => self.fail_node(episode, node, number),
            Episode::TwoAgentsAreAway => self.add_backend_without_two_agents(node, 200 + number),
            Episode::LinkIsLossy => self.run_lossy_link_episode(node),
            Episode::NodeIsReplaced => {
                self.remove_last_node()?;
                self.add_node()
            }
            Episode::NodeDiesAfterItsAgent => {
                self.kill_agent(node);
                self.run_for(2)?;
                self.fail_node(Episode::NodeDies, node, number)
            }
            Episode::NodeDrains => {
                self.drain_node(node)?;
                self.undrain_node(node)
            }
            Episode::LongPartition => {
                self.isolate(node);
                self.settle()?;
                let seconds = self.world.script.pick(&[70, 1800, 8000]);
                self.wait(seconds)?;
                self.repair_nodes()
            }
            Episode::WitnessFails => self.fail_witness(),
            // Each server then uses only its own backend, also if that has failed.
            Episode::NodesLoseEachOther if self.depends_on_one_of_two_servers() => Ok(()),
            Episode::NodesLoseEachOther => {
                self.separate_nodes()?;
                self.repair_nodes()
            }
            Episode::ForeignHost => self.meet_foreign_host(node),
            Episode::UnconfirmedChange => self.try_change(node, 200 + number),
            Episode::ForgedHandshakes => {
                self.forge_handshakes(0, self.layout.flows / 2);
                self.settle()
            }
            Episode::TimePasses => {
                let seconds = self.world.script.pick(&[40, 70, 1800, 8000]);
                self.wait(seconds)
            }
        }
    }

    fn stress_hosts_and_fabrics(&mut self, random: &mut Random) -> Result<(), Failure> {
        if !self.servers.faulty().is_empty() {
            self.recover_servers()?;
        }
        let node = NodeId(1 + random.below(self.layout.nodes.into()) as u8);
        // A single node serves whatever its health is.
        match random.below(4) {
            0 if self.layout.nodes > 1 => self.degrade_host(node)?,
            1 if self.layout.nodes > 1 => self.stall_disk(node)?,
            _ => self.overload_nodes()?,
        }
        if self.layout.has_fabrics {
            self.fail_fabrics()?;
            self.filter_best_fabric()?;
        }
        Ok(())
    }

    /// Lets one node lose its path to one server, which fails and recovers meanwhile.
    fn lose_path(&mut self, random: &mut Random) -> Result<(), Failure> {
        let node = 1 + random.below(self.layout.nodes.into()) as u8;
        let server = random.pick(&self.layout.pools[self.layout.services[0].pool].servers);
        self.cut_path(node, server);
        self.settle()?;
        self.fail_server(server)?;
        self.run_for(3)?;
        self.recover_servers()?;
        self.repair_nodes()
    }

    pub(super) fn fail_server(&mut self, server: ServerId) -> Result<(), Failure> {
        let faults = match self.layout.kind {
            Kind::Floating => &[Health::Refusing][..],
            Kind::TwoServers => &[Health::Refusing, Health::FailsProbe, Health::Closed(0)],
            Kind::Database => &[Health::Dead, Health::Refusing, Health::FailsProbe],
            _ => &[Health::Dead, Health::Dead, Health::Refusing, Health::FailsProbe, Health::Closed(0)],
        };
        let health = match self.world.script.pick(faults) {
            Health::FailsProbe if !self.layout.has_probes => Health::Refusing,
            health => health,
        };
        self.set_health(server, health);
        self.settle()?;
        // The invariants of the cluster expect that some node can hold the VIP.
        if self.layout.kind == Kind::Floating { self.recover_servers() } else { Ok(()) }
    }

    /// Lets a healthy server be at its limit for a while. It must keep all its flows.
    fn fill_server(&mut self, random: &mut Random) -> Result<(), Failure> {
        let Some(pool) = self.layout.pools.first().filter(|_| self.layout.has_probes) else { return Ok(()) };
        let server = random.pick(&pool.servers);
        if self.servers.health(server) != Health::Up {
            return Ok(());
        }

        self.set_health(server, Health::Busy);
        for service in 0..self.layout.services.len() {
            let active = self.layout.pools[self.layout.services[service].pool].active();
            let has_other = active.iter().any(|other| *other != server && self.servers.health(*other).passes(service));
            // Without another backend, new clients must wait.
            if active.contains(&server) && (!has_other || self.layout.kind == Kind::Database) {
                self.record_for(service, EventKind::Change, Duration::from_nanos(SETTLING_TIME));
            }
        }
        self.settle()?;
        self.set_health(server, Health::Up);
        self.settle()
    }

    /// Lets a server fail and recover at about the pace of its checks, so that the nodes disagree.
    fn flap_server(&mut self, server: ServerId) -> Result<(), Failure> {
        let can_die = !self.layout.has_servers_on_nodes();
        let fault = if can_die && self.world.script.once_in(2) { Health::Dead } else { Health::Refusing };
        for health in [fault, Health::Up].repeat(4) {
            self.set_health(server, health);
            let steps = 3 + self.world.script.number() % 12;
            self.advance(steps * STEP)?;
        }

        // Its hold-down has grown. It must be short again before the next episode expects the server to return.
        self.set_health(server, fault);
        self.settle()?;
        self.wait(1800)?;
        self.set_health(server, Health::Up);
        self.settle()
    }

    /// Returns whether one of two servers has failed or drains, so that a further fault may leave clients without a backend.
    pub(super) fn depends_on_one_of_two_servers(&self) -> bool {
        let has_draining_server = self.layout.pools.iter().any(|pool| !pool.draining.is_empty());
        self.layout.kind == Kind::TwoServers && (has_draining_server || !self.servers.faulty().is_empty())
    }

    /// Two nodes without an agent leave new flows to the others, and never to each other.
    pub fn add_backend_without_two_agents(&mut self, node: u8, server: ServerId) -> Result<(), Failure> {
        for service in 0..self.layout.services.len() {
            if self.layout.services[service].pool == 0 {
                self.connect(service, 10, Habit::Busy);
            }
        }
        self.run_for(2)?;

        self.kill_agent(node);
        self.kill_agent(node % self.layout.nodes + 1);
        self.begin_change(|layout| layout.pools[0].servers.push(server))?;
        self.run_for(25)?;
        for service in 0..self.layout.services.len() {
            self.connect(service, 5, Habit::Short);
        }
        self.repair_nodes()
    }

    pub(super) fn recover_servers(&mut self) -> Result<(), Failure> {
        for server in self.servers.faulty() {
            self.set_health(server, Health::Up);
        }
        self.settle()
    }

    fn fail_node(&mut self, episode: Episode, node: u8, number: u8) -> Result<(), Failure> {
        match episode {
            Episode::NodeDies => self.kill_node(node),
            Episode::NodeIsIsolated => self.isolate(node),
            Episode::NodeIsMuted => self.mute(node),
            Episode::NodeIsUnplugged => self.unplug(node),
            Episode::LinkIsBlocked => self.block_link(node),
            _ => self.kill_agent(node),
        }
        if episode == Episode::AgentRestarts {
            self.run_for(1)?;
            return self.repair_nodes();
        }

        // The other nodes must cope with a failed backend, or with a change, on their own.
        self.settle()?;
        if !self.layout.has_servers_on_nodes() && self.world.script.once_in(2) {
            self.run_for(6)?;
            self.fail_server(self.layout.pools[0].servers[0])?;
        } else if !self.layout.has_servers_on_nodes()
            && self.layout.has_spare_vote()
            && self.world.network.cuts.is_empty()
        {
            self.run_episode(Episode::AddBackend, number)?;
            let seconds = self.world.script.pick(&[0, 8, 20]);
            self.run_for(seconds)?;
        }
        self.repair_nodes()
    }
}
