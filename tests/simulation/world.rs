//! The simulated world: hosts and their network. It advances in steps of 1 ms.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use fixtures::random::Random;
use promises::EventKind;
use redirector_cluster::raft::commands;
use redirector_cluster::raft::driver::{CommitResult, ProposeError};
use redirector_cluster::raft::node::ProposalError;
use redirector_config::ConfigVersion;
use redirector_ebpf::heartbeat::{Heartbeat, WORDS};
use redirector_ebpf::reason::Reason;
use redirector_policy::raft_status::RaftStatus;
use redirector_policy::state;
use redirector_policy::state::{ClusterState, Command, Origin};
use redirector_types::node::NodeId;

use super::agent::AgentOutput;
use super::checks::{Checks, SentHeartbeat};
use super::host::{Host, parse_config};
use super::injected_bugs::InjectedBug;
use super::network::{Content, Network};
use super::segment::Segment;
use super::status::StatusChecks;
use super::timeline::Timeline;
use super::witness::{WITNESS, Witness};
use super::{Failure, HOSTS, MS, SECOND, Summary, VIP};

/// A proposed change of the configuration.
pub(super) struct Change {
    pub(super) text: String,
    /// When it was proposed, and how often it was forwarded to a leader.
    proposed_at: u64,
    passed: u32,
}

/// The state of a run.
pub(crate) struct World {
    pub(super) now: u64,
    /// The VIP of all services.
    pub(super) vip: IpAddr,
    /// Draws what hosts, clients and the network do.
    pub(super) random: Random,
    /// Draws the episodes. One more message of the product must not change the later faults of a seed.
    pub(super) script: Random,
    pub(super) hosts: Vec<Host>,
    pub(super) witness: Option<Witness>,
    pub(super) network: Network,
    pub(super) segment: Segment,
    pub(super) checks: Checks,
    pub(super) status_checks: StatusChecks,
    pub(super) changes: BTreeMap<u64, Change>,
    bug: InjectedBug,
    /// Number of agent processes so far.
    lives: u64,
    /// Number of clients so far. The address of each follows from its number.
    pub(super) opened: u64,
    proposed: u64,
    /// Time of the last event that nodes have to detect.
    pub(super) last_disturbance: u64,
    pub(super) timeline: Timeline,
    /// Number of active faults, if they may overlap.
    pub(super) faults: usize,
    /// The tickles that are on their way, as the addresses of client and service.
    pub(super) tickles: Vec<(SocketAddr, SocketAddr)>,
    /// The client in `SIM_FLOW`.
    pub(super) traced: Option<SocketAddr>,
    pub(super) summary: Summary,
}

impl World {
    /// Creates a world of hosts that have never run.
    pub(crate) fn new(hosts: Vec<Host>, timeline: Timeline, bug: InjectedBug, random: Random) -> Self {
        if bug == InjectedBug::ForgetfulDisk {
            hosts.iter().for_each(|host| host.disk.acknowledge_early());
        }
        Self {
            now: 0,
            vip: VIP,
            script: Random::new(random.clone().number()),
            random,
            hosts,
            witness: None,
            network: Network::default(),
            segment: Segment::default(),
            checks: Checks::default(),
            status_checks: StatusChecks::default(),
            changes: BTreeMap::new(),
            bug,
            lives: 0,
            opened: 0,
            proposed: 0,
            last_disturbance: 0,
            timeline,
            faults: 0,
            tickles: Vec::new(),
            traced: std::env::var("SIM_FLOW").ok().and_then(|client| client.parse().ok()),
            summary: Summary::default(),
        }
    }

    pub(crate) fn finish(self) -> Summary {
        Summary {
            virtual_seconds: self.now / SECOND,
            digest: self.checks.digest,
            events: self.checks.events,
            tally: self.checks.tally,
            ..self.summary
        }
    }

    pub(super) fn host(&self, node: NodeId) -> &Host {
        &self.hosts[usize::from(node) - 1]
    }

    pub(super) fn host_mut(&mut self, node: NodeId) -> &mut Host {
        &mut self.hosts[usize::from(node) - 1]
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        NodeId::up_to(self.hosts.len() as u8)
    }

    /// Logs an event for failure reports.
    pub(super) fn log(&mut self, what: impl std::fmt::Display) {
        self.checks.events.push(format!("{:9.3} s  {what}", self.now as f64 / SECOND as f64));
        if std::env::var_os("SIM_LOG").is_some() {
            eprintln!("{}", self.checks.events.last().expect("an event was just added"));
        }
    }

    pub(super) fn cut(&mut self, is_cut: impl Fn(NodeId, NodeId) -> bool) {
        let pairs = NodeId::up_to(HOSTS).flat_map(|one| NodeId::up_to(HOSTS).map(move |other| (one, other)));
        self.network.cuts.extend(pairs.filter(|&(one, other)| one != other && is_cut(one, other)));
        let cuts: Vec<String> = self.network.cuts.iter().map(|(from, to)| format!("{from}→{to}")).collect();
        self.log(format_args!("cut: {}", cuts.join(" ")));
    }

    pub(super) fn heal(&mut self) {
        for host in self.hosts.iter_mut().filter(|host| self.network.cuts_off(host.id)) {
            host.cut_off_at = Some(self.now);
        }
        self.network.heal();
        self.segment.dead_nic = None;
        self.segment.unplugged = None;
        self.segment.spans_cuts = false;
        for at in 0..self.hosts.len() {
            let host = &mut self.hosts[at];
            host.disk.set_full(false);
            host.is_cut_from_backends = false;
            host.lost_server = None;
            host.paused = false;
            host.agent_paused = false;
            let waiting = std::mem::take(&mut host.waiting);
            let id = host.id;
            for bytes in waiting {
                // The second to last byte of a node's MAC address is its id.
                let from = NodeId(bytes[10]);
                self.checks.record_waiting_response(id, from, answered_nonce(&bytes), self.now + 3 * MS);
                self.network.send_frame(from, id, &bytes, self.now + self.random.number() % (2 * MS), &mut self.random);
            }
            self.start(at);
        }
        if let Some(witness) = &mut self.witness {
            witness.start(&mut self.random);
        }
        self.record(EventKind::Repair, (1..=HOSTS).chain([WITNESS.0]));
        self.faults = 0;
        self.last_disturbance = self.now;
        self.log("all faults end");
    }

    pub(super) fn start(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let id = host.id;
        if host.plane.is_some() && host.agent.is_some() || !host.has_booted(self.now) {
            return;
        }
        self.lives += 1;
        if host.plane.is_none() {
            self.checks.forget(id);
        }
        host.start(self.lives, self.bug, self.now, &mut self.random);
        self.record(EventKind::Repair, [id.0]);
        self.last_disturbance = self.now;
        self.log(format_args!("n{id} starts"));
    }

    pub(super) fn bootstrap(&mut self) {
        let host = &mut self.hosts[0];
        let (Some(agent), Some(plane)) = (&mut host.agent, &host.plane) else { return };
        let sizes = agent.sizes(plane);
        let genesis = commands::genesis(
            agent.config(),
            &host.text,
            ConfigVersion(1),
            sizes,
            agent.node.reconciler().incarnation(),
        );
        agent.coordinator.with_node(|node| node.bootstrap(genesis)).expect("the log is empty and the disk works");
    }

    pub(super) fn advance(&mut self, time: u64) -> Result<(), Failure> {
        let end = self.now + time;
        while self.now < end {
            self.now += MS;
            self.step();
            if let Some(what) = self.checks.violation.take() {
                return Err(self.failure(what));
            }
        }
        Ok(())
    }

    /// Lets all clocks jump ahead. The agents count as active meanwhile.
    pub(crate) fn leap(&mut self, time: u64) {
        self.now += time;
        self.last_disturbance = self.now;
        for plane in self.hosts.iter().filter(|host| host.is_agent_running()).filter_map(|host| host.plane.as_ref()) {
            let active_at = &plane.tables.memory.local_status.agent;
            active_at.store(active_at.load() + time);
        }
    }

    pub(super) fn failure(&mut self, what: String) -> Failure {
        Failure { at: self.now, what, events: std::mem::take(&mut self.checks.events) }
    }

    /// As [`Self::failure`], with the state of all nodes.
    pub(super) fn cluster_failure(&mut self, what: impl std::fmt::Display) -> Failure {
        self.failure(format!("{what}\n{}", self.cluster_status()))
    }

    fn step(&mut self) {
        self.deliver();
        for at in 0..self.hosts.len() {
            self.tick(at);
            self.run_agent(at);
        }
        self.run_witness();
        if self.now.is_multiple_of(50 * MS) {
            let witness = self.witness.as_ref().and_then(Witness::life).map(|life| (WITNESS, (life, true)));
            let lives = self
                .hosts
                .iter()
                .filter_map(|host| Some((host.id, (host.agent.as_ref()?.life, host.is_agent_running()))));
            self.network.update_connections(&lives.chain(witness).collect(), self.now, &mut self.random);
        }
        if self.now.is_multiple_of(100 * MS) {
            self.hosts.iter().for_each(|host| self.summary.coverage.observe(host, self.now));
            self.record_redundancy();
        }
        self.check_invariants();
        self.status_checks.run_time += MS;
    }

    fn deliver(&mut self) {
        loop {
            let hosts = &self.hosts;
            let witness = &self.witness;
            let listens = |id: NodeId| match witness {
                Some(witness) if id == WITNESS => witness.life().is_some(),
                _ => hosts[usize::from(id) - 1].is_agent_running(),
            };
            let Some((at, transmission)) = self.network.arrival(self.now, listens) else { return };
            // Each delay is random, so this covers the number and the order of all transmissions.
            self.checks.mix(at);
            if self.is_witness(transmission.to) {
                self.deliver_to_witness(transmission);
                continue;
            }
            let from = transmission.from;
            let to = transmission.to;
            let host = &mut self.hosts[usize::from(to) - 1];
            let time = host.time(at);
            match transmission.content {
                Content::Frame(bytes) if host.paused => host.waiting.push(bytes),
                Content::Frame(bytes) => {
                    let Some(plane) = &mut host.plane else { continue };
                    let done = plane.run(&bytes, time);
                    let is_replied = done.reason == Reason::HeartbeatReplied;
                    if is_replied {
                        self.network.send_frame(to, from, &done.bytes, at, &mut self.random);
                    }
                    if is_replied || done.reason == Reason::HeartbeatAccepted {
                        self.checks.record_received(to, from, heartbeat(&bytes), time);
                    }
                }
                content => {
                    let (Some(plane), Some(agent)) = (&mut host.plane, &mut host.agent) else { continue };
                    match content {
                        Content::Message(bytes) => agent.handle_message(plane, from, &bytes, time),
                        Content::Batch(sequence, bytes) => {
                            let response = agent.handle_batch(plane, from, &bytes, time);
                            let response = Content::Response(sequence, response);
                            self.network.send(to, from, response, at, &mut self.random);
                        }
                        Content::Response(sequence, bytes) => {
                            agent.handle_batch_response(plane, from, sequence, &bytes, time)
                        }
                        Content::FlowReport(report) => agent.handle_flow_report(from, report, time),
                        Content::Frame(_) => {}
                    }
                    self.execute_outputs(usize::from(to) - 1);
                }
            }
        }
    }

    /// Runs one round of a host's timer.
    fn tick(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        if host.paused {
            return;
        }
        let time = host.time(self.now);
        let Some(plane) = &mut host.plane else { return };
        let before = plane.tables.memory.desired.alive;
        let fallen = plane.tick(time);
        let after = plane.tables.memory.desired.alive;
        if before == after {
            return;
        }
        let id = host.id;
        for peer in fallen {
            self.log(format_args!("n{id} suspects n{peer}"));
            self.check_suspicion(at, peer);
        }
        for peer in
            NodeId::up_to(HOSTS).filter(|&peer| peer != id && after.is_alive(peer.0) && !before.is_alive(peer.0))
        {
            self.log(format_args!("n{id} marks n{peer} alive"));
            self.check_marked_alive(at, peer);
        }
    }

    fn run_agent(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        if !host.is_agent_running() {
            host.agent_running_since = self.now;
            return;
        }
        let time = host.time(self.now);
        let (Some(plane), Some(agent)) = (&mut host.plane, &mut host.agent) else { return };
        agent.lacks_carrier = self.segment.unplugged == Some(host.id);
        agent.run(plane, &self.network.connected(host.id), time);
        host.is_serving = agent.is_serving();
        host.has_served |= host.is_serving;
        self.execute_outputs(at);
    }

    /// Carries out the outputs of an agent.
    fn execute_outputs(&mut self, at: usize) {
        let id = self.hosts[at].id;
        let now = self.now;
        let time = self.hosts[at].time(now);
        let outputs = self.hosts[at].agent.as_mut().map(|agent| agent.outputs()).unwrap_or_default();
        for output in outputs {
            match output {
                AgentOutput::Heartbeat { to, bytes } => {
                    self.checks.record_request(id, to, SentHeartbeat { nonce: heartbeat(&bytes).nonce(), at: time });
                    self.network.send_frame(id, to, &bytes, now, &mut self.random);
                }
                AgentOutput::Send(to, content) => self.network.send(id, to, content, now, &mut self.random),
                AgentOutput::FlowReport(report) => {
                    for to in self.network.connected(id) {
                        self.network.send(id, to, Content::FlowReport(report.clone()), now, &mut self.random);
                    }
                }
                AgentOutput::Mismatch(peer, what) => {
                    self.checks.fail(format_args!("the audit of n{id} fails, with peer {peer:?}: {what}"))
                }
                AgentOutput::Tickle { client, service } => self.tickles.push((client, service)),
                AgentOutput::Evict(vip) => self.evict(at, vip),
                AgentOutput::RequestRelease(vip, holder) => self.request_release(at, usize::from(holder) - 1, vip),
                AgentOutput::Probe(vip) => self.probe(at, vip),
                AgentOutput::Announce(vip) => self.announce(at, vip),
                AgentOutput::ProposalResult(change, response) => self.handle_proposal_result(at, change, response),
            }
        }
    }

    /// Handles the result of a proposed change.
    fn handle_proposal_result(&mut self, at: usize, number: u64, response: Result<CommitResult, ProposeError>) {
        let Some(mut change) = self.changes.remove(&number) else { return };
        let id = self.hosts[at].id;
        match response {
            Ok(done) => {
                self.log(format_args!("change {number} is version {} at {}", done.version, done.index));
                self.checks.acknowledged(done.index, done.version, change.text);
                self.summary.changes += 1;
            }
            Err(ProposeError::NotAccepted(ProposalError::NotLeader(leader))) if change.passed < 3 && leader != id => {
                change.passed += 1;
                self.propose_change(usize::from(leader) - 1, number, change);
            }
            Err(error) => self.log(format_args!("change {number} at n{id}: {error}")),
        }
    }

    /// Proposes a change at a node.
    fn propose_change(&mut self, at: usize, number: u64, change: Change) {
        // A witness that leads for a moment accepts no change.
        let Some(host) = self.hosts.get_mut(at).filter(|host| host.is_agent_running()) else { return };
        let time = host.time(self.now);
        let (Some(plane), Some(agent)) = (&mut host.plane, &mut host.agent) else { return };
        // The change may remove this node, so its text is read for the first one.
        let mut first = agent.config().clone();
        first.node = parse_config(&change.text).node;
        let merged = redirector_config::merge("change", &change.text, &first).unwrap_or_else(|wrong| panic!("{wrong}"));
        let command = commands::apply(
            &state::Content::of(&merged, &change.text),
            Origin::default(),
            None,
            &ClusterState::default(),
        );
        self.changes.insert(number, change);
        agent.propose(plane, &command, number, time);
        self.execute_outputs(at);
    }

    /// Proposes a configuration at a node.
    pub(super) fn propose(&mut self, at: usize, text: String) {
        self.proposed += 1;
        self.propose_change(at, self.proposed, Change { text, proposed_at: self.now, passed: 0 });
        let now = self.now;
        self.changes.retain(|_, change| now - change.proposed_at < 30 * SECOND);
    }

    /// Proposes a command at the leader, and ignores the result.
    pub(super) fn propose_command(&mut self, command: &Command) {
        self.proposed += 1;
        for host in &mut self.hosts {
            let time = host.time(self.now);
            let (Some(plane), Some(agent)) = (&mut host.plane, &mut host.agent) else { continue };
            if agent.status().leader == Some(host.id) {
                agent.propose(plane, command, self.proposed, time);
            }
        }
    }

    /// Returns the state of all nodes, for failure reports.
    pub(super) fn cluster_status(&self) -> String {
        let mut text = String::new();
        for host in &self.hosts {
            let Some((agent, plane)) = host.agent.as_ref().zip(host.plane.as_ref()) else {
                text += &format!("n{}: no agent\n", host.id);
                continue;
            };
            let RaftStatus { role, term, leader, .. } = agent.status();
            let state = agent.coordinator.state();
            let installed = agent.node.reconciler().installed();
            let connected = self.network.connected(host.id);
            text +=
                &format!("n{}: {:?}, {role:?} in term {term} of {leader:?}, ", host.id, agent.node.record().state());
            text += &format!("state {} (installed {installed}), connected to {connected:?}\n", state.index);
            for (id, member) in &state.members {
                let votes = member.membership.map(|membership| membership.votes);
                let is_alive = plane.tables.memory.desired.alive.is_alive(id.0);
                let seen = agent.node.controller().detector().peers().get(id).map(|peer| peer.state);
                text += &format!("  n{id}: {:?}, votes {votes:?}, alive {is_alive}, {seen:?}\n", member.serving_state);
            }
        }
        text + &format!("VIP {} held by {:?}", self.vip, self.holders())
    }
}

/// Returns the nonce of the request that the heartbeat in a frame responds to.
fn answered_nonce(frame: &[u8]) -> u64 {
    let heartbeat = heartbeat(frame);
    if heartbeat.is_reply() { heartbeat.nonce() } else { heartbeat.answered_nonce() }
}

fn heartbeat(frame: &[u8]) -> Heartbeat {
    // The headers are Ethernet, IPv4 without options, and UDP.
    let payload = &frame[14 + 20 + 8..];
    let word = |at: usize| u64::from_le_bytes(payload[at * 8..][..8].try_into().expect("eight bytes"));
    Heartbeat { words: std::array::from_fn::<_, WORDS, _>(word) }
}
