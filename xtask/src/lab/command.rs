//! `cargo xtask lab`.

use std::ffi::OsString;
use std::io::Write as _;
use std::os::unix::process::CommandExt;
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Subcommand;

use super::{Config, Cut, Fabric, Impairment, LISTENER, Lab, Place, Role, Topology, bring_up, down, vip4};
use crate::user;

/// A cluster in network namespaces.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Bring up a client, nodes, backends with servers, and their network
    Up(Up),
    /// Take a lab down. Succeeds if the lab does not exist
    Down {
        #[command(flatten)]
        lab: Name,
    },
    /// Run a command on a host: `c1`, `n1`, `b1`, `bridge` or `r1`
    Exec {
        #[command(flatten)]
        lab: Name,
        host: String,
        /// The command and its arguments
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
    /// Show a lab's hosts and their processes
    Status {
        #[command(flatten)]
        lab: Name,
    },
    /// Serve the console to this host's browser, and send 50 requests per second, until Ctrl-C
    Console {
        #[command(flatten)]
        lab: Name,
        /// Port at 127.0.0.1
        #[arg(long, default_value_t = LISTENER.port())]
        port: u16,
    },
    /// Inject a fault
    Fault {
        #[command(flatten)]
        lab: Name,
        #[command(subcommand)]
        fault: Fault,
    },
    /// End all faults, and restart killed agents
    Heal {
        #[command(flatten)]
        lab: Name,
    },
}

/// Faults. Each lasts until `heal`.
#[derive(Debug, Subcommand)]
enum Fault {
    /// Kill a node silently: no processes, no data plane, no maps. Its carrier stays up
    Kill { node: String },
    /// Kill a node's agent. Its data plane keeps forwarding
    KillAgent { node: String },
    /// Pause a node's agent (SIGSTOP)
    Pause { node: String },
    /// Resume a paused agent
    Resume { node: String },
    /// Take a host's carrier down
    Unplug { host: String },
    /// Bring a host's carrier up again
    Plug { host: String },
    /// Take down the carrier of a fabric (`a`), of a host's link to it (`n1-a`), or of a host's link to the shared
    /// segment (`n1`)
    Link { place: Place },
    /// Drop all frames of a fabric or link. The carrier stays up
    Cut {
        /// Fabric or link: `a`, `n1-a`, `n1`
        place: Place,
    },
    /// Drop random frames
    Loss {
        /// Fabric or link: `a`, `n1-a`, `n1`. For a host's link, only frames that it sends
        place: Place,
        /// Share of the frames, in per cent
        percent: f64,
    },
    /// Corrupt one byte of random frames
    Corrupt {
        /// Fabric or link: `a`, `n1-a`, `n1`. For a host's link, only frames that it sends
        place: Place,
        /// Share of the frames, in per cent
        percent: f64,
    },
    /// Delay frames. Needs a kernel with netem
    Delay {
        /// Fabric or link: `a`, `n1-a`, `n1`. For a host's link, only frames that it receives
        place: Place,
        milliseconds: u32,
    },
    /// Run busy loops on a node, for at most ten minutes
    Cpu {
        node: String,
        /// Number of busy loops
        #[arg(long, default_value_t = 4)]
        programs: u16,
    },
    /// Freeze a node's disk. Needs a lab with --disks
    Disk {
        node: String,
        /// Fill the disk instead of freezing it
        #[arg(long)]
        full: bool,
    },
    /// Drop all frames between two groups of hosts
    Partition {
        /// First group: `n1,n2`
        from: String,
        to: String,
        /// Drop only frames from the first group to the second
        #[arg(long, conflicts_with = "heartbeats_only")]
        one_way: bool,
        /// Drop only heartbeats, so that healthy nodes suspect each other
        #[arg(long)]
        heartbeats_only: bool,
    },
}

#[derive(Debug, clap::Args)]
struct Name {
    /// Name of the lab. Several labs can be up at once
    #[arg(long, default_value = "lab")]
    name: String,
}

#[derive(Debug, clap::Args)]
struct Up {
    #[command(flatten)]
    lab: Name,
    /// Number of nodes
    #[arg(long, default_value_t = 3)]
    nodes: u8,
    /// Number of backends
    #[arg(long, default_value_t = 3)]
    backends: u8,
    /// Connect every host by its own link to a router, instead of a bridge for all
    #[arg(long)]
    routed: bool,
    /// Add the fabrics A and B between nodes and backends. Each backend then has three paths
    #[arg(long, conflicts_with = "routed")]
    fabrics: bool,
    /// Give each node its own disk, which can fail
    #[arg(long, conflicts_with = "bare")]
    disks: bool,
    /// MTU of the nodes' and backends' links
    #[arg(long, default_value_t = 1600)]
    mtu: u16,
    /// Let one node hold each VIP and answer ARP for it. Without this, the client routes to all nodes
    #[arg(long, conflicts_with_all = ["routed", "bare"])]
    arp: bool,
    /// Start only network and servers, no agents
    #[arg(long)]
    bare: bool,
}

pub fn command(args: Args) -> Result<()> {
    user::become_root("use network namespaces and BPF programs")?;
    match args.action {
        Action::Up(args) => up(args),
        Action::Down { lab } => down(&lab.name),
        Action::Exec { lab, host, command } => exec(&lab.name, &host, &command),
        Action::Status { lab } => status(&lab.name),
        Action::Console { lab, port } => Lab::open(&lab.name)?.serve_console(port),
        Action::Fault { lab, fault } => inject(&Lab::open(&lab.name)?, fault),
        Action::Heal { lab } => Lab::open(&lab.name)?.heal(),
    }
}

fn inject(lab: &Lab, fault: Fault) -> Result<()> {
    match fault {
        Fault::Kill { node } => lab.kill(&node).map(drop),
        Fault::KillAgent { node } => lab.kill_agent(&node).map(drop),
        Fault::Pause { node } => lab.pause(&node),
        Fault::Resume { node } => lab.resume(&node),
        Fault::Unplug { host } => lab.unplug(&host).map(drop),
        Fault::Plug { host } => lab.plug(&host),
        Fault::Link { place } => lab.unlink(&place).map(drop),
        Fault::Cut { place } => lab.cut(&place).map(drop),
        Fault::Loss { place, percent } => lab.impair(&place, Impairment::Loss(percent)),
        Fault::Corrupt { place, percent } => lab.impair(&place, Impairment::Corrupt(percent)),
        Fault::Delay { place, milliseconds } => lab.impair(&place, Impairment::Delay(milliseconds)),
        Fault::Cpu { node, programs } => lab.load_cpu(&node, programs),
        Fault::Disk { node, full: true } => lab.fill(&node),
        Fault::Disk { node, full: false } => lab.freeze(&node),
        Fault::Partition { from, to, one_way, heartbeats_only } => {
            let [from, to] = [&from, &to].map(|group| group.split(',').collect::<Vec<_>>());
            let cut = match (one_way, heartbeats_only) {
                (true, _) => Cut::OneWay,
                (_, true) => Cut::Heartbeats,
                _ => Cut::BothWays,
            };
            lab.partition(&from, &to, cut)
        }
    }
}

fn up(args: Up) -> Result<()> {
    let started = Instant::now();
    let fabric = if args.routed { Fabric::Routed } else { Fabric::Switched };
    let topology = Topology {
        name: args.lab.name,
        nodes: args.nodes,
        backends: args.backends,
        fabric,
        between: args.fabrics,
        mtu: args.mtu,
    };
    let mut lab = if args.bare {
        let lab = Lab::up(&topology)?;
        lab.serve_in_processes()?;
        lab
    } else {
        let config = Config::standard(&topology);
        let config = if args.fabrics { config.with_fabrics(&topology) } else { config };
        bring_up(&topology, &if args.arp { config.with_holders() } else { config }, args.disks)?
    };
    if args.arp {
        lab.route_vips_on_link()?;
    }
    lab.keep()?;
    println!("lab `{}` is up after {:.1} s", topology.name, started.elapsed().as_secs_f32());
    print_status(&lab)?;
    let server = if args.bare { Role::Backend(1).v4() } else { vip4(1) };
    println!("\ntry: cargo xtask lab exec --name {} c1 -- curl http://{server}/", topology.name);
    println!("take it down: cargo xtask lab down --name {}", topology.name);
    Ok(())
}

fn exec(lab: &str, host: &str, command: &[OsString]) -> Result<()> {
    let (program, args) = command.split_first().context("name a command to run")?;
    let error = Lab::open(lab)?.host(host)?.command(program).args(args).exec();
    Err(error).with_context(|| format!("cannot run {}", program.display()))
}

fn status(name: &str) -> Result<()> {
    print_status(&Lab::open(name)?)
}

fn print_status(lab: &Lab) -> Result<()> {
    let topology = lab.topology();
    let processes = lab.processes()?;
    // `println!` would panic if the reader closes the pipe.
    let mut out = std::io::stdout().lock();
    writeln!(out, "{:<8}{:<14}{:<14}runs", "host", "IPv4", "IPv6")?;
    for role in std::iter::once(Role::Fabric).chain(topology.hosts()) {
        let name = role.name(topology.fabric);
        let prefix = format!("{name}-");
        let mut runs: Vec<String> = processes
            .iter()
            .filter_map(|process| {
                let what = process.label.strip_prefix(&prefix)?;
                Some(if process.alive() { format!("{what} (pid {})", process.pid) } else { format!("{what} (ended)") })
            })
            .collect();
        if lab.is_dead(&name) {
            runs.push("dead: drops all frames".into());
        }
        let [v4, v6] = role.addresses().map(|address| address.to_string());
        let (v4, v6) = if name == "bridge" { ("-", "-") } else { (v4.as_str(), v6.as_str()) };
        writeln!(out, "{name:<8}{v4:<14}{v6:<14}{}", runs.join(", "))?;
    }
    writeln!(out, "files: {}", lab.directory().display())?;
    Ok(())
}
