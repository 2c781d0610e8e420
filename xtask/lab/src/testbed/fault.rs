//! The one list of faults, for `lab fault`, the demo, chaos, the benchmarks and the tests.
//!
//! A fault is a value, so it can be drawn at random, parsed or put in a table. The methods of [`Lab`] do the work.

use std::net::Ipv4Addr;
use std::str::FromStr;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context as _, Result, anyhow};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use xtask::step;

use super::{Cut, Lab, Place, Role};

/// Number of routes of [`FaultKind::ManyRoutes`]. A million would take longer than an episode of chaos.
const ROUTES: u32 = 50_000;
/// Protocol number that marks these routes.
const ROUTE_PROTOCOL: u8 = 99;

/// A failure, an operator's action, or a change of the network.
///
/// Chaos draws by position in this list, so another order gives other faults for a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub enum FaultKind {
    /// Kill a node: no processes, no data plane, no maps. Its carrier stays up
    Kill,
    /// Kill a node's agent. Its data plane keeps forwarding
    KillAgent,
    /// Pause a node's agent (SIGSTOP)
    Pause,
    /// Resume a paused agent
    Resume,
    /// Take all carriers of a host down
    Unplug,
    /// Bring a host's carriers up again
    Plug,
    /// Take down the carrier of a fabric or link
    Link,
    /// Drop all frames of a fabric or link. The carrier stays up
    Cut,
    /// Cut a node's link for 450 ms
    ShortCut,
    /// Drop random frames that enter a fabric or link. Argument: per cent
    Loss,
    /// Corrupt one byte of random frames that enter a fabric or link. Argument: per cent
    Corrupt,
    /// Delay the frames that leave a fabric or link. Needs netem. Argument: milliseconds
    Delay,
    /// Run busy loops on a node, for at most ten minutes. Argument: their number
    Cpu,
    /// Freeze a node's disk. Needs a lab with --disks
    FrozenDisk,
    /// Fill a node's disk. Needs a lab with --disks
    FullDisk,
    /// Restart a node's agent with a full pipe as its standard error
    BlockedLog,
    /// Drop all frames between two groups of hosts. Argument: the second group, by default all other nodes
    Partition,
    /// Partition a node from one other node
    PartitionFromOne,
    /// As `partition`, but drop only frames from the first group to the second
    PartitionOneWay,
    /// As `partition`, but drop only heartbeats, so that healthy nodes suspect each other
    PartitionHeartbeats,
    /// Partition a node from all backends
    PartitionFromBackends,
    /// Partition a node from the first backend
    PartitionFromOneBackend,
    /// Start to drain a node
    Drain,
    /// Drain a node, and wait until it is safe to stop
    DrainAndWait,
    /// Restart a node's agent
    Restart,
    /// Stop a node's agent, and replace its XDP program
    Replace,
    /// Kill the witness on its host
    KillWitness,
    /// Take all carriers of a backend down
    DeadBackend,
    /// Cut a backend's link for a second
    ShortCutBackend,
    /// Reject new TCP connections at a backend
    ClosedPort,
    /// Start to drain a backend. Argument: its pool
    DrainBackend,
    /// Give a backend the weight 3. Argument: its pool
    Weight,
    /// Add a backend. Argument: its pool
    AddBackend,
    /// Move a service. Argument: its new pool
    MoveService,
    /// Give a node another IPv4 and IPv6 address
    NewAddress,
    /// Change a node's MAC address
    NewMac,
    /// Delete a node's interface, and create it again
    NewInterface,
    /// Give a node many routes, as from BGP
    ManyRoutes,
    /// Forge an ARP reply for a permanent neighbour entry of a node. Argument: the entry's backend
    ForgedReply,
    /// Kill a node's agent behind a switch with MLD snooping, and flush the client's neighbours
    Snooping,
    /// Announce VIPs from a host outside the cluster, which drops their packets. Argument: the VIPs
    ForeignHost,
    /// Make a node's interface a port of a bridge, which gets its addresses
    Bridge,
    /// Lower the MTU of the router's link to a backend
    SmallMtu,
    /// Unplug the backends; the target is `all`. Argument: the VIPs whose routes must be withdrawn
    DeadSite,
    /// As `kill`, and the node's disk loses what was not synced. Needs a lab with --disks
    PowerCut,
    /// Cut the power of all nodes at the same moment; the target is `all`
    Blackout,
    /// Save an image of a node's disk, for `older-disk`
    SaveDisk,
    /// Cut a node's power, and replace its disk by the saved image
    OlderDisk,
    /// Make the standby of a group active. The target is the group
    Switchover,
}

/// A fault and its target, as on the command line: `loss n1-a 5`.
#[derive(Clone, Debug, clap::Args, Serialize, Deserialize)]
pub struct Fault {
    /// The kind of fault
    #[arg(value_enum)]
    pub kind: FaultKind,
    /// A host or its link to the shared segment (`n1`), a group (`n1,n2`), a fabric (`a`), a link to a fabric (`n1-a`),
    /// or a service
    pub target: String,
    /// The argument, for kinds that name one. Commas separate the items of a list
    pub argument: Option<String>,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.to_possible_value().unwrap_or_default().get_name(), self.target)
    }
}

impl Fault {
    /// Returns a fault without an argument.
    pub fn new(kind: FaultKind, target: &str) -> Self {
        Self { kind, target: target.to_owned(), argument: None }
    }

    pub fn with(self, argument: impl fmt::Display) -> Self {
        Self { argument: Some(argument.to_string()), ..self }
    }

    /// Injects the fault, and returns the time of its start. For deaths and cuts, that time excludes their preparation.
    ///
    /// # Errors
    /// The target or the argument is invalid for this kind of fault, or a step fails. Earlier steps are not undone.
    pub fn inject(&self, lab: &Lab) -> Result<Instant> {
        let target = self.target.as_str();
        let started = Instant::now();
        match self.kind {
            FaultKind::Kill => return lab.kill(target),
            FaultKind::KillAgent => return lab.kill_agent(target),
            FaultKind::Unplug | FaultKind::DeadBackend => return lab.unplug(target),
            FaultKind::Link => return lab.unlink(&self.place()?),
            FaultKind::Cut => return lab.cut(&self.place()?),
            FaultKind::PowerCut => return lab.cut_power(target),
            FaultKind::Blackout => lab.cut_all_power()?,
            FaultKind::SaveDisk => lab.save_disk(target)?,
            FaultKind::OlderDisk => lab.restore_disk(target)?,
            FaultKind::Switchover => lab.operate(&["move", target])?,
            FaultKind::Pause => lab.pause(target)?,
            FaultKind::Resume => lab.resume(target)?,
            FaultKind::Plug => lab.plug(target)?,
            FaultKind::ShortCut => cut_for(lab, &self.place()?, Duration::from_millis(450))?,
            FaultKind::ShortCutBackend => cut_for(lab, &self.place()?, Duration::from_secs(1))?,
            FaultKind::Loss => lab.lose_frames(&self.place()?, self.number()?)?,
            FaultKind::Corrupt => lab.corrupt_frames(&self.place()?, self.number()?)?,
            FaultKind::Delay => lab.delay_frames(&self.place()?, self.number()?)?,
            FaultKind::Cpu => lab.load_cpu(target, self.number()?)?,
            FaultKind::FrozenDisk => lab.freeze(target)?,
            FaultKind::FullDisk => lab.fill(target)?,
            FaultKind::BlockedLog => lab.block_log(target)?,
            FaultKind::Partition => self.partition(lab, &self.peers(lab), Cut::BothWays)?,
            FaultKind::PartitionFromOne => self.partition(lab, self.peers(lab).first(), Cut::BothWays)?,
            FaultKind::PartitionOneWay => self.partition(lab, &self.peers(lab), Cut::OneWay)?,
            FaultKind::PartitionHeartbeats => self.partition(lab, &self.peers(lab), Cut::Heartbeats)?,
            FaultKind::PartitionFromBackends => self.partition(lab, &lab.backends(), Cut::BothWays)?,
            FaultKind::PartitionFromOneBackend => self.partition(lab, lab.backends().first(), Cut::BothWays)?,
            FaultKind::Drain => lab.node(target).and_then(|_| lab.operate(&["drain", target]))?,
            FaultKind::DrainAndWait => lab.drain(target)?,
            FaultKind::Restart => restart(lab, target)?,
            FaultKind::Replace => replace_program(lab, target)?,
            FaultKind::KillWitness => lab.process(&format!("{target}-agent"))?.kill()?,
            FaultKind::ClosedPort => lab.refuse(target, "tcp dport 80 tcp flags syn reject with tcp reset")?,
            FaultKind::DrainBackend => {
                lab.operate(&["set", "backend", &self.backend()?, "state=draining", "--force"])?
            }
            FaultKind::Weight => lab.operate(&["set", "backend", &self.backend()?, "weight=3"])?,
            FaultKind::AddBackend => {
                lab.operate(&["add", "backend", &self.backend()?, &format!("address={}", lab.member(target)?.v4())])?;
            }
            FaultKind::MoveService => {
                lab.operate(&["set", "service", target, &format!("pool={}", self.argument()?), "--force"])?
            }
            FaultKind::NewAddress => change_addresses(lab, target, "add")?,
            FaultKind::NewMac => lab.host(target)?.ip(&["link set eth0 address 02:00:00:77:99:99"])?,
            FaultKind::NewInterface => replace_link(lab, target)?,
            FaultKind::ManyRoutes => add_routes(lab, target)?,
            FaultKind::ForgedReply => forge_reply(lab, target, lab.member(self.argument()?)?)?,
            FaultKind::Snooping => kill_agent_with_snooping(lab, target)?,
            FaultKind::ForeignHost => {
                self.argument()?.split(',').try_for_each(|vip| lab.announce_from(lab.member(target)?, vip.parse()?))?;
            }
            FaultKind::Bridge => lab.join_bridge(target)?,
            FaultKind::SmallMtu => set_router_mtu(lab, target, 1_400)?,
            FaultKind::DeadSite => {
                self.set_vips(lab, "withdraw_when_down=true")?;
                lab.backends().iter().try_for_each(|backend| lab.unplug(backend).map(drop))?;
            }
        }
        Ok(started)
    }

    /// Ends this fault, and all others that [`Lab::heal`] ends. Changes of weights and pools stay.
    pub fn heal(&self, lab: &Lab) -> Result<()> {
        lab.heal()?;
        self.undo(lab)
    }

    /// Ends the part of this fault that is left after [`Lab::heal`].
    pub(crate) fn undo(&self, lab: &Lab) -> Result<()> {
        let target = self.target.as_str();
        match self.kind {
            FaultKind::KillWitness => lab.start_witness(),
            FaultKind::BlockedLog => restart(lab, target),
            FaultKind::Drain => lab.insist(&["undrain", target]),
            FaultKind::DrainAndWait => lab.undrain(target),
            FaultKind::DrainBackend => lab.insist(&["set", "backend", &self.backend()?, "state=active"]),
            FaultKind::NewAddress => change_addresses(lab, target, "delete"),
            FaultKind::NewMac => {
                lab.host(target)?.ip(&[format!("link set eth0 address {}", lab.member(target)?.mac())])
            }
            FaultKind::ManyRoutes => lab.host(target)?.ip(&[format!("route flush protocol {ROUTE_PROTOCOL}")]),
            FaultKind::ForgedReply => {
                lab.host(target)?.ip(&[format!("neighbour delete {} dev eth0", lab.member(self.argument()?)?.v4())])
            }
            FaultKind::Snooping => lab.stop_snooping(),
            FaultKind::Bridge => lab.leave_bridge(target),
            FaultKind::SmallMtu => set_router_mtu(lab, target, lab.topology().mtu),
            FaultKind::DeadSite => self.set_vips(lab, "withdraw_when_down=false"),
            _ => Ok(()),
        }
    }

    fn argument(&self) -> Result<&str> {
        self.argument
            .as_deref()
            .with_context(|| format!("`{self}` needs an argument; see: cargo xtask lab fault --help"))
    }

    fn number<T: FromStr<Err: fmt::Display>>(&self) -> Result<T> {
        self.argument()?.parse().map_err(|error| anyhow!("`{self}` needs a number as its argument: {error}"))
    }

    fn place(&self) -> Result<Place> {
        self.target.parse().map_err(anyhow::Error::msg)
    }

    /// Returns `POOL/BACKEND`.
    fn backend(&self) -> Result<String> {
        Ok(format!("{}/{}", self.argument()?, self.target))
    }

    /// Returns the second group of a partition.
    fn peers(&self, lab: &Lab) -> Vec<String> {
        match &self.argument {
            Some(group) => group.split(',').map(str::to_owned).collect(),
            None => lab.nodes().into_iter().filter(|node| self.target.split(',').all(|own| own != node)).collect(),
        }
    }

    fn partition<'a>(&self, lab: &Lab, others: impl IntoIterator<Item = &'a String>, cut: Cut) -> Result<()> {
        let group: Vec<&str> = self.target.split(',').collect();
        let others: Vec<&str> = others.into_iter().map(String::as_str).collect();
        lab.partition(&group, &others, cut)
    }

    fn set_vips(&self, lab: &Lab, setting: &str) -> Result<()> {
        self.argument()?.split(',').try_for_each(|vip| lab.insist(&["set", "vip", vip, setting]))
    }
}

fn replace_program(lab: &Lab, node: &str) -> Result<()> {
    lab.process(&format!("{node}-agent"))?.stop()?;
    lab.unpin_programs(node)?;
    step::read(&mut lab.redirector(node, &["load"])?).map(drop)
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

fn forge_reply(lab: &Lab, node: &str, backend: Role) -> Result<()> {
    lab.host(node)?.ip(&[format!(
        "neighbour replace {} lladdr {} dev eth0 nud permanent",
        backend.v4(),
        backend.mac()
    )])?;
    thread::sleep(Duration::from_secs(1));
    lab.forge_arp_reply(node, backend)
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
