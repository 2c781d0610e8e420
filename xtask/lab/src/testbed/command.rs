//! `cargo xtask lab`.

use std::env;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt;
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Subcommand;
use xtask::user;

use super::{Config, Fabric, Fault, GUIDE_HOSTS, LISTENER, Lab, Role, Topology, bring_up, down, vip4};

/// The faults that `lab fault` has injected, one per line, so that `lab heal` can undo them.
const FAULTS_FILE: &str = "faults.jsonl";

/// A cluster in network namespaces.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
    /// Name of the lab. Several labs can be up at once
    #[arg(long, global = true, default_value = "lab")]
    name: String,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Bring up a client, nodes, backends with servers, and their network
    Up(Up),
    /// Take a lab down. Succeeds if the lab does not exist
    Down,
    /// Run a command or a shell on a host: `c1`, `n1`, `b1`, `bridge`, `r1`, or one of `up --guide`
    Exec {
        host: String,
        /// The command and its arguments [default: a shell]
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Show a lab's hosts and their processes
    Status,
    /// Serve the console to this host's browser, and send 50 requests per second, until Ctrl-C
    Console {
        /// Port at 127.0.0.1
        #[arg(long, default_value_t = LISTENER.port())]
        port: u16,
    },
    /// Inject a fault. It lasts until `heal`
    Fault(Fault),
    /// End all faults, and restart killed agents
    Heal,
}

#[derive(Debug, clap::Args)]
struct Up {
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
    /// Start the blank hosts of the README and the guides: lb1 to lb3, web1, web2 and client
    #[arg(long, conflicts_with_all = ["nodes", "backends", "routed", "fabrics", "disks", "mtu", "arp", "bare"])]
    guide: bool,
}

/// Runs `cargo xtask lab`.
pub(crate) fn command(args: Args) -> Result<()> {
    user::become_root("use network namespaces and BPF programs")?;
    let name = &args.name;
    match args.action {
        Action::Up(args) if args.guide => up_for_guides(name),
        Action::Up(args) => up(name, args),
        Action::Down => down(name),
        Action::Exec { host, command } => exec(name, &host, &command),
        Action::Status => print_status(&Lab::open(name)?),
        Action::Console { port } => Lab::open(name)?.serve_console(port),
        Action::Fault(fault) => inject(&Lab::open(name)?, fault),
        Action::Heal => heal(&Lab::open(name)?),
    }
}

fn inject(lab: &Lab, fault: Fault) -> Result<()> {
    let fault = lab.with_lab_names(fault);
    fault.inject(lab)?;
    let mut file = File::options().create(true).append(true).open(lab.directory().join(FAULTS_FILE))?;
    Ok(writeln!(file, "{}", serde_json::to_string(&fault)?)?)
}

fn heal(lab: &Lab) -> Result<()> {
    lab.heal()?;
    lab.restart_guide_agents()?;
    let faults = fs::read_to_string(lab.directory().join(FAULTS_FILE)).unwrap_or_default();
    lab.write_file(FAULTS_FILE, "")?;
    faults.lines().rev().try_for_each(|line| serde_json::from_str::<Fault>(line)?.undo(lab))
}

fn up(name: &str, args: Up) -> Result<()> {
    let started = Instant::now();
    let fabric = if args.routed { Fabric::Routed } else { Fabric::Switched };
    let topology = Topology {
        nodes: args.nodes,
        backends: args.backends,
        fabric,
        between: args.fabrics,
        mtu: args.mtu,
        ..Topology::new(name)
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

fn up_for_guides(name: &str) -> Result<()> {
    let mut lab = Lab::up(&Topology { backends: 2, mtu: 1500, ..Topology::new(name) })?;
    GUIDE_HOSTS.iter().try_for_each(|host| lab.boot_guide_host(host))?;
    lab.serve_in_processes()?;
    lab.keep()?;
    print_status(&lab)?;
    println!("\nweb1 and web2 run a web server, and `redirector` is installed on all hosts");
    println!("open a shell: cargo xtask lab exec --name {name} lb1");
    println!("switch a node off: cargo xtask lab fault --name {name} kill lb1");
    println!("take it down: cargo xtask lab down --name {name}");
    Ok(())
}

fn exec(lab: &str, host: &str, words: &[OsString]) -> Result<()> {
    let lab = Lab::open(lab)?;
    let shell = ["bash", "--norc"].map(OsString::from);
    let (program, args) = words.split_first().unwrap_or((&shell[0], &shell[1..]));
    let mut command = match lab.guide_hosts().iter().find(|known| known.name == host) {
        Some(host) => lab.guide_command(host, program)?,
        None => lab.host(host)?.command(program),
    };
    command.args(args).env("PS1", format!("{host}# ")).envs(env::var_os("TERM").map(|term| ("TERM", term)));
    Err(command.exec()).with_context(|| format!("cannot run {}", program.display()))
}

fn print_status(lab: &Lab) -> Result<()> {
    let topology = lab.topology();
    let processes = lab.processes()?;
    // `println!` would panic if the reader closes the pipe.
    let mut out = std::io::stdout().lock();
    let guide_hosts = lab.guide_hosts();
    if !guide_hosts.is_empty() {
        writeln!(out, "{:<8}IPv4", "host")?;
        return Ok(guide_hosts.iter().try_for_each(|host| writeln!(out, "{:<8}{}", host.name, host.address))?);
    }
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
