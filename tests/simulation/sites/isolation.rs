//! One service's traffic never denies another service.
//!
//! An attacker fills a shared resource through one service. The innocent services have source NAT, so they need each
//! resource. All packets of their old and new flows must arrive. No exemption applies.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use fixtures::node;
use redirector_config::{Protocol, Scheduler};
use redirector_ebpf::reason::Reason;
use redirector_types::node::NodeId;

use super::{Flow, Kind, Layout, Outcome, Reply, Segment, Site};
use crate::Failure;

/// The innocent services, and the attacked one.
const TCP: usize = 0;
const UDP: usize = 1;
const ATTACKED: usize = 2;

/// The innocent services have one server. The attacked service uses it too, on another port.
const SERVED: Outcome = Outcome::Reached(1);

/// The default payload makes two fragments of this size.
const FRAGMENT_LEN: usize = 16;

/// A payload of this size exceeds the MTU.
const OVERSIZE_LEN: usize = 1600;

/// A flood at one service, and the site that it meets.
#[derive(Clone, Copy, Debug)]
pub struct Attack {
    /// The forwarding mode of the attacked pool, as TOML.
    pub mode: &'static str,
    pub protocol: Protocol,
    pub scheduler: Scheduler,
    pub backends: u8,
    pub nodes: u8,
    /// Whether the first node has just rebooted. Its boot range fills 16 times as fast as the main range.
    pub follows_reboot: bool,
    /// Size of the flow table.
    pub flows: usize,
    /// The rate limits, as TOML.
    pub limits: &'static str,
    /// What each forged flow sends at once.
    pub first: &'static [Step],
    /// What it sends 100 ms later.
    pub then: &'static [Step],
    /// Whether it forges the address of an innocent client. Otherwise each flow has its own network.
    pub is_from_innocent_address: bool,
    pub flows_per_second: u32,
    /// Its duration, in steps of 100 ms.
    pub rounds: u32,
    pub proof: Proof,
}

/// What shows that an attack has filled its resource.
#[derive(Clone, Copy, Debug)]
pub enum Proof {
    /// A node has counted this.
    Counted(Reason),
    /// A flow table is nine tenths full.
    FullTable,
    /// A queue of flow replication has overflowed. Only agents have these.
    ReplicationOverflow,
}

/// A packet of a flow.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Request(Segment),
    Reply(Reply),
    /// The fragment of a request with this index, 0 or 1.
    RequestFragment(usize),
    ReplyFragment(usize),
    /// A request that must get the ICMP error with the MTU.
    Oversize,
}

const REQUEST: Step = Step::Request(Segment::Ack);
const REPLY: Step = Step::Reply(Reply::Data);

/// The kinds of innocent clients. Their packets are 100 ms apart, so the flood can displace what each has left behind.
const SCRIPTS: [Script; 5] = {
    use Step::{Oversize, ReplyFragment, RequestFragment};
    const SYN: Step = Step::Request(Segment::Syn);
    const SYN_ACK: Step = Step::Reply(Reply::SynAck);
    const FIN: Step = Step::Request(Segment::Fin);
    [
        Script { service: TCP, steps: &[SYN, SYN_ACK, REQUEST, REQUEST, REPLY, Oversize], stays_open: true },
        Script { service: TCP, steps: &[SYN, SYN_ACK, REQUEST, REQUEST, FIN, REPLY], stays_open: true },
        Script { service: UDP, steps: &[REQUEST, REPLY], stays_open: false },
        Script { service: UDP, steps: &[REQUEST, REPLY, REQUEST, REPLY, REPLY], stays_open: true },
        Script {
            service: UDP,
            steps: &[RequestFragment(0), RequestFragment(1), REQUEST, ReplyFragment(0), ReplyFragment(1)],
            stays_open: false,
        },
    ]
};

#[derive(Clone, Copy)]
struct Script {
    service: usize,
    steps: &'static [Step],
    /// Whether the flow is idle after its last step, and must still work after the attack.
    stays_open: bool,
}

/// A site under attack, and its innocent clients.
pub struct Siege {
    site: Site,
    attack: Attack,
    /// Each flow with the rest of its script.
    clients: Vec<(Flow, Script)>,
}

impl Siege {
    /// Starts the site, and opens the old flows.
    pub fn start(attack: Attack, is_ipv6: bool) -> Result<Self, Failure> {
        let layout = Layout::new(Kind::Snat, attack.nodes, 1);
        let mut layout = Layout { is_ipv6, flows: attack.flows, settings: attack.limits, ..layout };
        layout.add_service(0, Protocol::Udp);
        let pool = layout.add_pool(1..=attack.backends);
        layout.pools[pool].settings = attack.mode;
        layout.add_service(pool, attack.protocol);
        layout.services[ATTACKED].scheduler = attack.scheduler;

        let mut siege = Self { site: Site::start(layout, 1)?, attack, clients: Vec::new() };
        // New nodes may use few ports for some minutes.
        siege.site.leap(600)?;
        if attack.follows_reboot {
            siege.site.kill_node(1);
            siege.site.run_for(2)?;
            siege.site.start_node(1);
            siege.site.run_for(1)?;
        }
        for _ in 0..20 {
            siege.serve_clients()?;
        }
        Ok(siege)
    }

    pub fn kill_agents(&mut self) {
        (1..=self.attack.nodes).for_each(|node| self.site.kill_agent(node));
    }

    /// Runs the attack. Then a node dies, if its peer can take over: the flood must not have displaced any replica.
    pub fn run(mut self) -> Result<(), Failure> {
        self.site.world.log("the attack begins");
        let mut is_proven = false;
        let batch = self.attack.flows_per_second / 10;
        for round in 0..self.attack.rounds {
            for number in round * batch..(round + 1) * batch {
                self.forge(number, self.attack.first);
                if round > 0 {
                    self.forge(number - batch, self.attack.then);
                }
            }
            self.serve_clients()?;
            is_proven = is_proven || self.is_resource_full();
        }
        if !is_proven {
            return Err(self.site.world.failure(format!("the attack is too weak: no {:?}", self.attack.proof)));
        }

        // The clients that have arrived during the attack finish their scripts.
        for _ in 0..5 {
            self.serve_clients()?;
        }
        if self.site.running_hosts().count() > 1 {
            self.site.kill_node(2);
            self.site.run_for(2)?;
        }
        for (flow, script) in self.clients {
            if script.stays_open && script.steps.is_empty() {
                self.site.check_served(flow, REPLY);
                self.site.check_served(flow, REQUEST);
            }
        }
        self.site.step()
    }

    /// Adds a client of each kind, sends the next packet of all clients, and lets 100 ms pass.
    fn serve_clients(&mut self) -> Result<(), Failure> {
        self.clients.extend(SCRIPTS.map(|script| (self.site.new_flow(script.service), script)));
        for (flow, script) in &mut self.clients {
            if let Some(step) = script.steps.split_off_first() {
                self.site.check_served(*flow, *step);
            }
        }
        self.site.step()
    }

    /// Sends packets of the forged flow with this number. To save time, they reach no socket.
    fn forge(&mut self, number: u32, steps: &[Step]) {
        let address: IpAddr = match self.clients.last() {
            Some((flow, _)) if self.attack.is_from_innocent_address => flow.client.ip(),
            _ if self.site.layout.is_ipv6 => Ipv6Addr::from_bits(u128::from(0x2400_0000 + number) << 96 | 1).into(),
            _ => Ipv4Addr::from_bits((0x80_0000 + number) << 8 | 1).into(),
        };
        let flow = Flow { client: (address, 1024 + (number % 60_000) as u16).into(), service: ATTACKED };
        for &step in steps {
            self.site.send_step(flow, step);
        }
    }

    fn is_resource_full(&self) -> bool {
        let hosts = self.site.world.hosts.iter();
        match self.attack.proof {
            Proof::Counted(reason) => self.site.has_counted(reason),
            Proof::FullTable => self.site.tracked_flows() > self.attack.flows * 9 / 10,
            Proof::ReplicationOverflow => hosts.flat_map(|host| &host.agent).any(|agent| agent.has_overflowed()),
        }
    }
}

impl Site {
    fn check_served(&mut self, flow: Flow, step: Step) {
        let outcome = match step {
            Step::Request(segment) => self.send(flow, segment),
            Step::Reply(reply) => self.reply(flow, reply),
            _ => self.send_step(flow, step),
        };
        let expected = if matches!(step, Step::Oversize) { Outcome::Dropped(Reason::IcmpTooBigSent) } else { SERVED };
        if outcome != expected {
            self.world.checks.fail(format_args!("an innocent client suffers: {step:?} of {flow:?}: {outcome:?}"));
        }
    }

    /// Takes a packet through the nodes only.
    fn send_step(&mut self, flow: Flow, step: Step) -> Outcome {
        let request = |segment| Some((NodeId(self.ingress_node(flow)?), self.packet(flow, segment)));
        let sent = match step {
            Step::Request(segment) => request(segment),
            Step::RequestFragment(_) | Step::Oversize => request(Segment::Ack),
            Step::Reply(reply) => self.prepare_reply(flow, reply),
            Step::ReplyFragment(_) => self.prepare_reply(flow, Reply::Data),
        };
        let Some((entry, packet)) = sent else { return Outcome::Lost };
        let packet = packet.to(node::mac(entry.0, 0));

        // A backend has one address for all clients, so each reply needs its own identification.
        let id = match flow.client.ip() {
            IpAddr::V4(client) => client.to_bits(),
            IpAddr::V6(client) => client.to_bits() as u32,
        };
        let frame = match step {
            Step::RequestFragment(at) | Step::ReplyFragment(at) => packet.fragments(id, FRAGMENT_LEN).swap_remove(at),
            Step::Oversize => packet.sized(OVERSIZE_LEN).bytes(),
            Step::Request(_) | Step::Reply(_) => packet.bytes(),
        };
        self.follow(flow, entry, frame).err().unwrap_or(SERVED)
    }
}
