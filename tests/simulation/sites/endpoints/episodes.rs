//! Draws a site from a seed, its faults, and a flood during or after one of them.

use fixtures::random::Random;
use promises::{EventKind, Exemption, RECOVERY_TIME};
use redirector_config::Protocol;
use redirector_policy::state::Command;
use redirector_types::node::NodeId;

use super::hostile::{Attack, Flood};
use super::{Endpoints, FLOODED_TCP, FLOODED_UDP};
use crate::host::Host;
use crate::injected_bugs::InjectedBug;
use crate::sites::{Health, Kind, LEAP_MAX, Layout, SETTLING_TIME, STEP, ServerId, Site};
use crate::{Failure, SECOND, Summary, nanos};

const EPISODES: usize = 3;

/// A flood of this size tries each port of a source address.
const ALL_PORTS: usize = 66_000;

/// A flood of this size tries each port that a node uses after a reboot.
const BOOT_PORTS: usize = 10_000;

/// UDP streams outlast a leap of this length.
const SHORT_LEAP: u64 = 10 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Episode {
    TimePasses,
    ForgedSegments,
    BackendIsUnreachable(ServerId),
    BackendIsLongUnreachable(ServerId),
    BackendIsRemoved(ServerId),
    BackendDrains(ServerId),
    AgentDies,
    AllNodesReboot,
    NodeDies,
    NodeDiesAfterItsAgent,
    NodeIsIsolated,
    NodeRebootsIntoPartition,
    NodeDrains,
}

pub(crate) fn run(seed: u64, bug: InjectedBug) -> Result<Summary, Failure> {
    // The first number has chosen the kind of site, so it is not random among these seeds.
    let mut random = Random::new(Random::new(seed).number());
    let flood = draw_flood(&mut random);
    let mut endpoints = Endpoints::new(Site::start(Layout { bug, ..draw_layout(flood, &mut random) }, seed)?);
    let Layout { nodes, flows, .. } = endpoints.site.layout;
    endpoints.site.world.log(format_args!("real TCP stacks: {nodes} nodes, {flows} flows"));

    // New nodes use few ports for some minutes.
    if !random.once_in(4) {
        endpoints.leap(LEAP_MAX)?;
    }
    endpoints.advance(SETTLING_TIME)?;
    let flooded_episode = random.below(EPISODES);
    for number in 0..EPISODES {
        let episode = draw_episode(nodes, &mut random);
        let node = NodeId(1 + random.below(nodes.into()) as u8);
        endpoints.run_episode(episode, node, (number == flooded_episode).then_some(flood))?;
    }
    endpoints.check_connections_work()?;
    Ok(endpoints.site.finish())
}

/// Runs a flood of all source ports from one network, on two nodes. An outage of the backend comes first, so that it keeps
/// the sockets of connections that the nodes have ended.
pub fn run_flood(attack: Attack, has_one_reply: bool) -> Result<(), Failure> {
    let flood = Flood { attack, flows: ALL_PORTS, is_distributed: false };
    let mut layout = flooded_layout(2);
    layout.services[FLOODED_UDP].has_one_reply = has_one_reply;
    if attack == Attack::Hoard {
        layout.flows = flood.table_size();
    }

    let mut endpoints = Endpoints::new(Site::start(layout, 1)?);
    endpoints.leap(LEAP_MAX)?;
    endpoints.advance(SETTLING_TIME)?;
    endpoints.run_episode(Episode::BackendIsLongUnreachable(1), NodeId(1), Some(flood))?;
    endpoints.check_connections_work()
}

/// Most floods are small, since a large one takes longer than the rest of its run.
fn draw_flood(random: &mut Random) -> Flood {
    use Attack::{Hoard, Query, Scan};
    let (flows, attack) = if random.once_in(4) {
        (ALL_PORTS, random.pick(&[Scan, Scan, Scan, Query, Query, Query, Hoard]))
    } else {
        (BOOT_PORTS, random.pick(&[Scan, Query]))
    };
    Flood { attack, flows, is_distributed: attack != Hoard && random.once_in(2) }
}

/// Returns a site with a TCP and a UDP service on two servers, and two more for floods on the first one.
fn flooded_layout(nodes: u8) -> Layout {
    let mut layout = Layout::new(Kind::Snat, nodes, 2);
    layout.add_service(0, Protocol::Udp);
    let flooded_pool = layout.add_pool([1]);
    assert_eq!(layout.add_service(flooded_pool, Protocol::Tcp), FLOODED_TCP);
    assert_eq!(layout.add_service(flooded_pool, Protocol::Udp), FLOODED_UDP);
    for pool in &mut layout.pools {
        pool.port = Some(8080);
    }
    layout
}

fn draw_layout(flood: Flood, random: &mut Random) -> Layout {
    // Each further node makes a run much slower, above all with a large flow table.
    let sizes = if flood.flows == ALL_PORTS { &[1, 2, 2, 2, 3][..] } else { &[1, 2, 2, 2, 3, 3, 4] };
    let mut layout = flooded_layout(random.pick(sizes));
    for service in &mut layout.services[..FLOODED_TCP] {
        service.is_sticky = random.once_in(4);
    }
    layout.services[FLOODED_UDP].has_one_reply = random.once_in(3);

    // In a small table, a flood evicts flows. Hoarded connections would fill it, and nodes would shed load.
    if flood.attack == Attack::Hoard || random.once_in(3) {
        layout.flows = flood.table_size();
    }
    layout
}

fn draw_episode(nodes: u8, random: &mut Random) -> Episode {
    use Episode::*;
    let server = random.pick(&[1, 1, 2]);
    let mut episodes = vec![TimePasses, ForgedSegments, ForgedSegments, AgentDies, AllNodesReboot];
    episodes.extend([BackendIsUnreachable(server); 2]);
    episodes.push(random.pick(&[BackendIsRemoved(server), BackendDrains(server)]));
    if nodes > 1 {
        episodes.extend([NodeDies, NodeDiesAfterItsAgent, NodeIsIsolated, NodeRebootsIntoPartition, NodeDrains]);
    }
    random.pick(&episodes)
}

impl Endpoints {
    fn run_episode(&mut self, episode: Episode, node: NodeId, mut flood: Option<Flood>) -> Result<(), Failure> {
        self.site.world.log(format_args!("{episode:?} (n{node})"));
        self.has_fault = !matches!(episode, Episode::TimePasses | Episode::ForgedSegments);
        self.begin(episode, node)?;
        let is_isolated = matches!(episode, Episode::NodeIsIsolated | Episode::NodeRebootsIntoPartition);
        if let Some(flood) = flood.take_if(|_| is_isolated && self.site.world.script.once_in(2)) {
            self.flood_and_wait(flood, node)?;
        }
        self.end(episode, node)?;
        if self.has_fault {
            self.advance(SETTLING_TIME)?;
            self.has_fault = false;
        }
        self.advance(2 * SECOND)?;
        match flood {
            Some(flood) => self.flood_and_wait(flood, node),
            None => Ok(()),
        }
    }

    /// The slow replies must come while the flood still has its ports.
    fn flood_and_wait(&mut self, flood: Flood, node: NodeId) -> Result<(), Failure> {
        self.flood(flood, node)?;
        self.advance(if flood.flows == ALL_PORTS { 15 * SECOND } else { 3 * SECOND })
    }

    fn begin(&mut self, episode: Episode, node: NodeId) -> Result<(), Failure> {
        match episode {
            Episode::TimePasses => self.pass_time(&[40, 200, 1800, 8000]),
            Episode::ForgedSegments => {
                self.forge_segments();
                self.advance(3 * SECOND)?;
                self.pass_time(&[0, 40, 70])
            }
            Episode::BackendIsUnreachable(server) => {
                self.cut_off_backend(server);
                let seconds = self.site.world.script.pick(&[2, 9, 12]);
                self.advance(seconds * SECOND)?;
                self.pass_time(&[0, 0, 40, 200])
            }
            Episode::BackendIsLongUnreachable(server) => {
                self.cut_off_backend(server);
                self.advance(12 * SECOND)?;
                self.pass_time(&[200])
            }
            Episode::BackendIsRemoved(server) => {
                self.end_promises(Exemption::BACKEND_REPLACED, |client| {
                    client.server == Some(server) && client.service < FLOODED_TCP
                });
                self.change(|layout| layout.pools[0].servers.retain(|other| *other != server))?;
                self.pass_time(&[0, 40, 200])
            }
            Episode::BackendDrains(server) => self.change(|layout| layout.pools[0].draining = [server].into()),
            _ => {
                self.note_disturbance();
                self.begin_node_fault(episode, node)
            }
        }
    }

    fn cut_off_backend(&mut self, server: ServerId) {
        self.note_disturbance();
        self.end_promises(Exemption::BACKEND_FAILED, |client| client.server == Some(server));
        self.site.set_health(server, Health::Dead);
    }

    fn begin_node_fault(&mut self, episode: Episode, node: NodeId) -> Result<(), Failure> {
        match episode {
            Episode::AgentDies => {
                self.site.kill_agent(node.0);
                self.advance(3 * SECOND)
            }
            Episode::AllNodesReboot => {
                self.site.world.nodes().for_each(|node| self.site.kill_node(node.0));
                self.advance(2 * SECOND)
            }
            Episode::NodeDiesAfterItsAgent => {
                self.site.kill_agent(node.0);
                self.advance(2 * SECOND)?;
                self.note_disturbance();
                self.begin_node_fault(Episode::NodeDies, node)
            }
            Episode::NodeDies => {
                self.site.kill_node(node.0);
                self.advance(SETTLING_TIME)?;
                self.pass_time(&[0, 0, 40, 200])
            }
            Episode::NodeIsIsolated => {
                self.isolate(node);
                self.advance(SETTLING_TIME)?;
                self.pass_time(&[0, 40, 200, 8000])
            }
            Episode::NodeRebootsIntoPartition => {
                self.end_promises(Exemption::BOOTS_INTO_PARTITION, |_| true);
                self.site.kill_node(node.0);
                self.isolate(node);
                self.advance(2 * SECOND)?;
                self.site.start_node(node.0);
                self.advance(12 * SECOND)
            }
            Episode::NodeDrains => {
                self.site.note_node_trouble(format_args!("n{node} drains"));
                self.site.world.record(EventKind::Drain, [node.0]);
                self.site.world.propose_command(&Command::Drain(node));
                self.advance(SETTLING_TIME)?;
                self.pass_time(&[0, 70])
            }
            _ => unreachable!("{episode:?} is no fault of a node"),
        }
    }

    fn end(&mut self, episode: Episode, node: NodeId) -> Result<(), Failure> {
        match episode {
            Episode::TimePasses | Episode::ForgedSegments => Ok(()),
            Episode::BackendIsUnreachable(server) | Episode::BackendIsLongUnreachable(server) => {
                self.site.set_health(server, Health::Up);
                Ok(())
            }
            Episode::BackendIsRemoved(server) => self.change(|layout| layout.pools[0].servers.push(server)),
            Episode::BackendDrains(_) => self.change(|layout| layout.pools[0].draining.clear()),
            Episode::NodeDrains => {
                self.site.world.record(EventKind::Undrain, [node.0]);
                self.site.world.propose_command(&Command::Undrain(node));
                self.repair_nodes()
            }
            _ => self.repair_nodes(),
        }
    }

    fn isolate(&mut self, node: NodeId) {
        self.partitioned_at = Some(self.site.world.now);
        if self.site.world.script.once_in(2) {
            self.site.isolate(node.0);
        } else {
            self.site.isolate_by_firewall(node.0);
        }
    }

    fn repair_nodes(&mut self) -> Result<(), Failure> {
        self.note_disturbance();
        self.partitioned_at = None;
        self.site.agents_died_at.clear();
        self.site.world.heal();
        self.advance_until("the cluster is whole", |site| site.world.reports_recovery())?;
        self.site.note_node_trouble("all nodes are repaired");
        self.note_disturbance();
        Ok(())
    }

    /// Changes the first pool, and waits until that is committed.
    fn change(&mut self, change: impl FnOnce(&mut Layout)) -> Result<(), Failure> {
        self.note_disturbance();
        change(&mut self.site.layout);
        (0..FLOODED_TCP).for_each(|service| self.site.note_trouble(service));

        let world = &mut self.site.world;
        let changes = world.summary.changes;
        let host = world.hosts.iter().position(Host::is_agent_running).expect("an agent runs");
        world.propose(host, self.site.layout.text(NodeId(1)));
        self.advance_until("the change is committed", |site| site.world.summary.changes > changes)?;
        self.advance(3 * SECOND)
    }

    /// Lets one of these numbers of seconds pass, in leaps.
    fn pass_time(&mut self, choices_s: &[u64]) -> Result<(), Failure> {
        let time = self.site.world.script.pick(choices_s) * SECOND;
        let leap = if time < LEAP_MAX { SHORT_LEAP } else { LEAP_MAX };
        self.site.world.log(format_args!("{} s pass", time / SECOND));
        (0..time.div_ceil(leap)).try_for_each(|_| self.leap(leap))
    }

    fn advance_until(&mut self, what: &str, holds: impl Fn(&Site) -> bool) -> Result<(), Failure> {
        for _ in 0..nanos(RECOVERY_TIME) / STEP {
            self.step()?;
            if holds(&self.site) {
                return Ok(());
            }
        }
        Err(self.site.world.cluster_failure(format!("not within a minute: {what}")))
    }
}
