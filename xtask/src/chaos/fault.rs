//! Faults, and the operator's actions.

use std::net::Ipv4Addr;
use std::time::Duration;
use std::{fmt, thread};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use fastrand::Rng;

use super::layout::{Layout, POOLS};
use super::router;
use super::site::{BACKENDS, Shape, Site, retry};
use crate::lab::{Cut, Fabric, Impairment, Lab, Place, Role};
use crate::step;

/// What happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Kind {
    Kill,
    KillAgent,
    Pause,
    Unplug,
    Cut,
    /// The node's link loses everything for 450 ms.
    ShortCut,
    Loss,
    Corrupt,
    Delay,
    Cpu,
    FrozenDisk,
    FullDisk,
    /// The agent's standard error is a full pipe.
    BlockedLog,
    /// From all other nodes.
    Partition,
    /// From one other node.
    PartitionFromOne,
    PartitionOneWay,
    PartitionHeartbeats,
    PartitionFromBackends,
    PartitionFromOneBackend,
    Drain,
    Restart,
    KillWitness,
    DeadBackend,
    /// The backend's link loses everything for a second.
    ShortCutBackend,
    /// The backend refuses new TCP connections.
    ClosedPort,
    DrainBackend,
    Weight,
    AddBackend,
    MoveService,
    /// The node gets another IPv4 and IPv6 address.
    NewAddress,
    NewMac,
    /// The node's interface is deleted, and created again.
    NewInterface,
    /// The node gets many routes, as from BGP.
    ManyRoutes,
    /// The node has a permanent entry for a backend, and another host claims that address.
    ForgedReply,
    /// The agent dies behind a switch with MLD snooping, and the client forgets its neighbours.
    Snooping,
    /// A host outside the cluster announces all VIPs, and drops their packets.
    ForeignHost,
    /// The node's interface becomes a port of a bridge, which gets its addresses.
    Bridge,
    /// The router's link to the backend gets a smaller MTU.
    SmallMtu,
    /// All backends die, and the nodes must withdraw their routes.
    DeadSite,
}

/// Changes of the network. Each comes alone, since peers need their agents to follow them.
const NETWORK_CHANGES: [Kind; 10] = [
    Kind::NewAddress,
    Kind::NewMac,
    Kind::NewInterface,
    Kind::ManyRoutes,
    Kind::ForgedReply,
    Kind::Snooping,
    Kind::ForeignHost,
    Kind::Bridge,
    Kind::SmallMtu,
    Kind::DeadSite,
];

/// Number of routes of [`Kind::ManyRoutes`], and their protocol number. A million would take longer than an episode.
const ROUTES: u32 = 50_000;
const ROUTE_PROTOCOL: u8 = 99;

/// The backend of [`Kind::ForgedReply`], [`Kind::ForeignHost`] and [`Kind::SmallMtu`]. Every pool has it.
const FORGED: Role = Role::Backend(2);

impl Kind {
    /// Returns whether it can happen in a site, and the site promises to get over it.
    fn fits(self, shape: Shape) -> bool {
        match self {
            Self::SmallMtu => shape.layout == Layout::Tunnels,
            Self::DeadSite => shape.is_routed && matches!(shape.layout, Layout::Tier | Layout::Tunnels),
            // These need a switch.
            Self::ForgedReply | Self::Snooping | Self::Bridge if shape.layout == Layout::Tunnels => false,
            Self::Bridge => !shape.layout.is_on_nodes(),
            Self::KillWitness => shape.has_witness,
            Self::PartitionFromOneBackend => shape.layout == Layout::Nat,
            Self::ForeignHost => !shape.is_routed && !shape.layout.is_on_nodes(),
            Self::MoveService => shape.layout == Layout::Tier,
            Self::DrainBackend | Self::Weight => shape.layout != Layout::Floating,
            Self::DeadBackend | Self::ShortCutBackend | Self::ClosedPort | Self::AddBackend | Self::ForgedReply => {
                !shape.layout.is_on_nodes()
            }
            // Two servers that lose each other both answer for the VIP.
            Self::Partition
            | Self::PartitionFromOne
            | Self::PartitionOneWay
            | Self::PartitionHeartbeats
            | Self::PartitionFromBackends => !shape.layout.is_on_nodes(),
            _ => true,
        }
    }
}

/// A fault or an action, until the end of its episode.
#[derive(Clone, Debug)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    /// The node, backend or service.
    pub(super) target: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.to_possible_value().unwrap_or_default().get_name(), self.target)
    }
}

/// Returns the changes of the network that fit a site, in random order.
pub(super) fn draw_network_changes(shape: Shape, random: &mut Rng) -> Vec<Fault> {
    let mut kinds: Vec<Kind> = NETWORK_CHANGES.into_iter().filter(|kind| kind.fits(shape)).collect();
    random.shuffle(&mut kinds);
    let mut target = |kind| match kind {
        Kind::ForeignHost | Kind::SmallMtu => FORGED.name(Fabric::Switched),
        Kind::DeadSite => "all".to_owned(),
        _ => format!("n{}", random.u8(1..=shape.nodes)),
    };
    kinds.into_iter().map(|kind| Fault { kind, target: target(kind) }).collect()
}

/// Draws one fault, or two with different targets.
pub(super) fn draw(shape: Shape, random: &mut Rng) -> Vec<Fault> {
    // Deaths are the most common faults.
    let mut kinds = [Kind::value_variants(), &[Kind::Kill, Kind::DeadBackend].repeat(3)].concat();
    if shape.has_two_cards {
        // A cut takes only the card with the VIPs.
        kinds.extend([Kind::Cut; 6]);
    }
    kinds.retain(|kind| kind.fits(shape) && !NETWORK_CHANGES.contains(kind));
    // A second fault would take the majority that these sites need, or their last server.
    let most = if matches!(shape.layout, Layout::Tier | Layout::Nat | Layout::Tunnels) { 2 } else { 1 };
    let mut faults: Vec<Fault> = Vec::new();
    for _ in 0..random.usize(1..=3).min(most) {
        let kind = kinds[random.usize(..kinds.len())];
        let target = match kind {
            Kind::DrainBackend | Kind::Weight if shape.layout.is_on_nodes() => {
                format!("n{}", random.u8(1..=shape.nodes))
            }
            Kind::DeadBackend | Kind::ShortCutBackend | Kind::ClosedPort | Kind::DrainBackend | Kind::Weight => {
                format!("b{}", random.u8(1..BACKENDS))
            }
            Kind::AddBackend => format!("b{BACKENDS}"),
            Kind::KillWitness => Lab::WITNESS_HOST.to_owned(),
            Kind::MoveService => ["stateless4", "stateless4-echo", "stateful6"][random.usize(..3)].to_owned(),
            _ => format!("n{}", random.u8(1..=shape.nodes)),
        };
        if faults.iter().all(|other| other.target != target) {
            faults.push(Fault { kind, target });
        }
    }
    faults
}

impl Fault {
    pub(super) fn inject(&self, site: &Site) -> Result<()> {
        let (lab, target) = (&site.lab, self.target.as_str());
        let link = || target.parse::<Place>().map_err(anyhow::Error::msg);
        let partition = |others: &[String], cut| {
            lab.partition(&[target], &others.iter().map(String::as_str).collect::<Vec<_>>(), cut)
        };
        let others: Vec<String> = lab.nodes().into_iter().filter(|node| node != target).collect();
        let backend = format!("{}/{target}", POOLS[0]);
        match self.kind {
            Kind::Kill => kill(site, target),
            Kind::KillAgent | Kind::KillWitness => lab.process(&format!("{target}-agent"))?.kill(),
            Kind::Pause => lab.pause(target),
            Kind::Unplug | Kind::DeadBackend => lab.unplug(target).map(drop),
            Kind::Cut => lab.cut(&link()?).map(drop),
            Kind::ShortCut => cut_for(lab, &link()?, Duration::from_millis(450)),
            Kind::ShortCutBackend => cut_for(lab, &link()?, Duration::from_secs(1)),
            Kind::Loss => lab.impair(&link()?, Impairment::Loss(2.0)),
            Kind::Corrupt => lab.impair(&link()?, Impairment::Corrupt(2.0)),
            Kind::Delay => {
                if lab.impair(&link()?, Impairment::Delay(10)).is_err() {
                    println!("  skipped {self}: this kernel has no netem");
                }
                Ok(())
            }
            Kind::Cpu => lab.load_cpu(target, 2),
            Kind::FrozenDisk => lab.freeze(target),
            Kind::FullDisk => lab.fill(target),
            Kind::BlockedLog => lab.block_log(target),
            Kind::Partition => partition(&others, Cut::BothWays),
            Kind::PartitionFromOne => partition(&others[..1], Cut::BothWays),
            Kind::PartitionOneWay => partition(&others, Cut::OneWay),
            Kind::PartitionHeartbeats => partition(&others, Cut::Heartbeats),
            Kind::PartitionFromBackends => partition(&lab.backends(), Cut::BothWays),
            Kind::PartitionFromOneBackend => partition(&lab.backends()[..1], Cut::BothWays),
            Kind::Drain => site.operate(&["drain", target]),
            Kind::Restart => restart(lab, target),
            Kind::ClosedPort => lab.refuse(target, "tcp dport 80 tcp flags syn reject with tcp reset"),
            Kind::DrainBackend => site.operate(&["set", "backend", &backend, "state=draining"]),
            Kind::Weight => site.operate(&["set", "backend", &backend, "weight=3"]),
            Kind::AddBackend => {
                site.operate(&["add", "backend", &backend, &format!("address={}", Role::Backend(BACKENDS).v4())])
            }
            Kind::MoveService => site.operate(&["set", "service", target, &format!("pool={}", POOLS[1])]),
            Kind::NewAddress => change_addresses(lab, target, "add"),
            Kind::NewMac => lab.host(target)?.ip(&["link set eth0 address 02:00:00:77:99:99"]),
            Kind::NewInterface => replace_link(lab, target),
            Kind::ManyRoutes => add_routes(lab, target),
            Kind::ForgedReply => forge_reply(lab, target),
            Kind::Snooping => kill_agent_with_snooping(lab, target),
            Kind::ForeignHost => {
                site.config.vip.iter().try_for_each(|vip| lab.announce_from(FORGED, vip.address.parse()?))
            }
            Kind::Bridge => lab.join_bridge(target),
            Kind::SmallMtu => set_router_mtu(lab, target, 1_400),
            Kind::DeadSite => kill_all_backends(site),
        }
    }

    /// Ends what [`Lab::heal`] does not. Changes of weights and pools stay.
    pub(super) fn undo(&self, site: &Site) -> Result<()> {
        let target = self.target.as_str();
        match self.kind {
            Kind::KillWitness => site.lab.start_witness(),
            Kind::BlockedLog => restart(&site.lab, target),
            Kind::Drain => site.insist(&["undrain", target]),
            Kind::DrainBackend => site.insist(&["set", "backend", &format!("{}/{target}", POOLS[0]), "state=active"]),
            Kind::NewAddress => change_addresses(&site.lab, target, "delete"),
            Kind::NewMac => {
                let mac = site.lab.topology().find(target).map(Role::mac).unwrap_or_default();
                site.lab.host(target)?.ip(&[format!("link set eth0 address {mac}")])
            }
            Kind::ManyRoutes => site.lab.host(target)?.ip(&[format!("route flush protocol {ROUTE_PROTOCOL}")]),
            Kind::ForgedReply => site.lab.host(target)?.ip(&[format!("neighbour delete {} dev eth0", FORGED.v4())]),
            Kind::Snooping => site.lab.stop_snooping(),
            Kind::Bridge => site.lab.leave_bridge(target),
            Kind::SmallMtu => set_router_mtu(&site.lab, target, site.lab.topology().mtu),
            Kind::DeadSite => set_withdrawal(site, false),
            _ => Ok(()),
        }
    }
}

/// Kills a node. Its routes end too, as they do in a power failure.
fn kill(site: &Site, node: &str) -> Result<()> {
    site.lab.kill(node)?;
    if site.shape.is_routed {
        step::run(site.lab.host(node)?.command("ip").args(["route", "flush", "table", router::TABLE]))?;
    }
    Ok(())
}

fn restart(lab: &Lab, node: &str) -> Result<()> {
    lab.process(&format!("{node}-agent"))?.stop()?;
    lab.start_agent(node).map(drop)
}

fn cut_for(lab: &Lab, link: &Place, time: Duration) -> Result<()> {
    lab.cut(link)?;
    thread::sleep(time);
    lab.repair(link).map(drop)
}

fn change_addresses(lab: &Lab, node: &str, action: &str) -> Result<()> {
    lab.host(node)?.ip(&["10.77.9.9/16", "fd77::9:9/64"].map(|address| format!("address {action} {address} dev eth0")))
}

fn replace_link(lab: &Lab, node: &str) -> Result<()> {
    lab.delete_link(node)?;
    thread::sleep(Duration::from_secs(1));
    lab.create_link(node)
}

fn add_routes(lab: &Lab, node: &str) -> Result<()> {
    let first = Ipv4Addr::new(198, 18, 0, 0).to_bits();
    let route = |bits| format!("route add blackhole {} protocol {ROUTE_PROTOCOL}", Ipv4Addr::from_bits(bits));
    lab.host(node)?.ip(&(first..first + ROUTES).map(route).collect::<Vec<_>>())
}

fn forge_reply(lab: &Lab, node: &str) -> Result<()> {
    lab.host(node)?.ip(&[format!(
        "neighbour replace {} lladdr {} dev eth0 nud permanent",
        FORGED.v4(),
        FORGED.mac()
    )])?;
    thread::sleep(Duration::from_secs(1));
    lab.forge_arp_reply(node, FORGED)
}

fn kill_agent_with_snooping(lab: &Lab, node: &str) -> Result<()> {
    lab.start_snooping()?;
    lab.kill_agent(node)?;
    thread::sleep(Duration::from_secs(2));
    lab.client().ip(&["neighbour flush dev eth0"])
}

fn set_router_mtu(lab: &Lab, backend: &str, mtu: u16) -> Result<()> {
    lab.host("r1")?.ip(&[format!("link set {backend} mtu {mtu}")])
}

fn set_withdrawal(site: &Site, is_on: bool) -> Result<()> {
    let setting = format!("withdraw_when_down={is_on}");
    site.config.vip.iter().try_for_each(|vip| site.insist(&["set", "vip", &vip.address, &setting]))
}

fn kill_all_backends(site: &Site) -> Result<()> {
    let lab = &site.lab;
    set_withdrawal(site, true)?;
    lab.backends().iter().try_for_each(|backend| lab.unplug(backend).map(drop))?;
    retry(|| {
        for node in lab.nodes() {
            ensure!(!router::announces(lab, &node)?, "{node} has not withdrawn its routes");
        }
        Ok(())
    })
}
