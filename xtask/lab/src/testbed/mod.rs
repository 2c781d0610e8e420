//! A redirector cluster on one machine: a client, nodes, backends and their network. Each host is a network namespace.
//!
//! ```text
//!   switched                              routed
//!   c1   n1 .. nN   b1 .. bB              c1   n1 .. nN   b1 .. bB
//!    |    |     |    |     |               |    |     |    |     |
//!   =+====+=====+====+=====+= br0           \___ \____|____/ ___/
//!                                                    r1
//! ```
//!
//! The client (or the router) distributes flows to the VIPs over all nodes by multipath routes. The nodes redirect in
//! XDP. The backends have the VIPs on `lo` and reply to the client directly. Several labs can be up at once, since
//! their names and namespaces differ. A lab's files are in `/run/redirector-lab/NAME`.

mod agents;
mod bpf;
mod cgroup;
mod changes;
mod cleanup;
mod command;
mod config;
mod container;
mod cpu_load;
mod disk;
mod fabric;
mod fault;
mod group;
mod guide;
mod heal;
mod host;
mod host_faults;
mod keepalived;
pub mod kubernetes;
mod listener;
mod logs;
mod network;
mod offload;
mod operator;
mod partition;
pub(crate) mod postgres;
mod process;
mod profile;
mod router;
mod sniffer;
mod state;
mod stub;
mod topology;
mod vlan;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

pub(crate) use agents::BUILT_BINARY;
pub use agents::binary;
use anyhow::{Context, Result, bail, ensure};
pub use command::Args;
pub(crate) use command::command;
pub use config::{Backend, BackendPath, Config, Health, Pool, Ports, Service, Vip};
pub use container::Container;
pub use fabric::Place;
pub use fault::{Fault, FaultKind};
pub use group::{Disks, GROUP, GroupOptions, GroupSite, Instance, SIP_PORT};
pub use guide::{GUIDE_HOSTS, GuideHost};
pub use host::Host;
pub use listener::{HttpReply, LISTENER};
pub use logs::TEST_LOGS_ENV;
pub(crate) use network::mount_bpffs;
pub use operator::retry;
pub use partition::Cut;
pub use process::Process;
pub use profile::HostProfile;
pub(crate) use profile::firewall_rules;
pub use sniffer::{Flow, ObservedRoute, Sniffer};
pub use state::NodeView;
pub use topology::{
    Between, CLIENT_ADDRESSES, Fabric, Role, Topology, VIPS4, VIPS6, client_addresses, source_addresses, vip4, vip6,
};
use xtask::step;

use crate::traffic::{HTTP_PORT, Server, fetch};

const STATE: &str = "/run/redirector-lab";
const SERVER_READY: Duration = Duration::from_secs(20);
/// Time limit for one reply of a server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const TOPOLOGY_FILE: &str = "topology.json";

/// A lab that is up. Dropping it takes it down if [`Lab::up`] created it, unless [`Lab::keep`] was called.
#[derive(Debug)]
pub struct Lab {
    topology: Topology,
    directory: PathBuf,
    /// By backend.
    servers: BTreeMap<String, Server>,
    keep: bool,
}

impl Lab {
    /// Builds the network. After a failure, nothing remains.
    pub fn up(topology: &Topology) -> Result<Self> {
        topology.check()?;
        require_root()?;
        let directory = directory(&topology.name);
        fs::create_dir_all(STATE).with_context(|| format!("cannot make {STATE}"))?;
        take_down_abandoned()?;
        // Creating the directory reserves the name: of two simultaneous attempts, one fails here.
        fs::create_dir(&directory).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => anyhow::anyhow!(
                "the lab `{0}` already exists; take it down with: cargo xtask lab down --name {0}",
                topology.name
            ),
            _ => anyhow::Error::new(error).context(format!("cannot make {}", directory.display())),
        })?;
        let lab = Self { topology: topology.clone(), directory, servers: BTreeMap::new(), keep: false };
        cleanup::own(&topology.name)?;
        lab.build().with_context(|| format!("cannot bring up the lab `{}`", topology.name))?;
        Ok(lab)
    }

    fn build(&self) -> Result<()> {
        disk::keep_in_memory(&self.directory)?;
        process::own(&self.directory)?;
        fs::create_dir(self.directory.join("processes"))?;
        fs::write(self.directory.join(TOPOLOGY_FILE), serde_json::to_vec(&self.topology)?)?;
        network::mount_bpffs()?;
        network::build(self)
    }

    /// Opens a lab that another process brought up. Dropping the value does not take the lab down.
    pub fn open(name: &str) -> Result<Self> {
        topology::check_name(name)?;
        let directory = directory(name);
        let file = directory.join(TOPOLOGY_FILE);
        let text = fs::read(&file).with_context(|| {
            format!("there is no lab `{name}`; bring one up with: cargo xtask lab up --name {name}")
        })?;
        let topology = serde_json::from_slice(&text).with_context(|| format!("damaged file {}", file.display()))?;
        Ok(Self { topology, directory, servers: BTreeMap::new(), keep: true })
    }

    /// Leaves the lab up when this value is dropped, and when this process ends.
    pub fn keep(&mut self) -> Result<()> {
        self.keep = true;
        cleanup::disown(&self.topology.name);
        process::disown(&self.directory)
    }

    /// Takes the lab down, and returns an error if that fails. Dropping only prints it.
    pub fn down(mut self) -> Result<()> {
        self.keep = true;
        self.servers.clear();
        cleanup::disown(&self.topology.name);
        cleanup::take_down(&self.topology.name)
    }

    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns the directory of the lab's files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns a host by its name: `c1`, `n1`, `b1`, and `bridge` or `r1`.
    pub fn host(&self, name: &str) -> Result<Host> {
        let Some(role) = self.topology.find(name) else {
            let names: Vec<String> = self.topology.hosts().iter().map(|role| role.name(self.topology.fabric)).collect();
            bail!("the lab `{}` has no host `{name}`; it has {}", self.topology.name, names.join(", "));
        };
        Ok(self.role(role))
    }

    pub fn client(&self) -> Host {
        self.role(Role::Client)
    }

    pub fn nodes(&self) -> Vec<String> {
        (1..=self.topology.nodes).map(|number| Role::Node(number).name(self.topology.fabric)).collect()
    }

    pub fn backends(&self) -> Vec<String> {
        (1..=self.topology.backends).map(|number| Role::Backend(number).name(self.topology.fabric)).collect()
    }

    pub(crate) fn role(&self, role: Role) -> Host {
        let name = role.name(self.topology.fabric);
        let namespace = namespace(&self.topology.name, &name);
        Host::new(name, namespace)
    }

    /// Starts the servers of all backends that have none, on threads of this process.
    pub fn serve(&mut self) -> Result<()> {
        for name in self.backends() {
            if !self.servers.contains_key(&name) {
                let server = self.host(&name)?.run(|| Server::start(&name))??;
                self.servers.insert(name, server);
            }
        }
        Ok(())
    }

    /// Stops the server of a backend. Its ports are closed then.
    pub fn stop_server(&mut self, backend: &str) {
        self.servers.remove(backend);
    }

    /// As [`Lab::serve`], but the UDP echo runs at real-time priority, so that measurements do not include delays of
    /// the servers.
    pub(crate) fn serve_realtime(&mut self) -> Result<()> {
        for name in self.backends() {
            let server = self.host(&name)?.run(|| Server::start_with(&name, true))??;
            self.servers.insert(name, server);
        }
        Ok(())
    }

    /// Starts the servers of all backends as processes that outlive this one. They run the current executable, so only
    /// `xtask` can call this.
    pub(crate) fn serve_in_processes(&self) -> Result<()> {
        let guide_hosts = self.guide_hosts();
        let program = env::current_exe().context("cannot find the path of this program")?;
        let mut servers = Vec::new();
        for name in self.backends() {
            let mut command = self.host(&name)?.command(&program);
            let guide_host = guide_hosts.iter().find(|host| host.lab_host == name);
            command.args(["serve", "--name", guide_host.map_or(&name, |host| host.name)]);
            servers.push(self.spawn(&name, "server", command)?);
        }
        for (name, server) in self.backends().iter().zip(&servers) {
            let host = self.host(name)?;
            agents::wait_for(server, &servers, SERVER_READY, || {
                let response =
                    host.run(|| fetch(([127, 0, 0, 1], HTTP_PORT).into(), "/ready", None, RESPONSE_TIMEOUT))?;
                Ok(response.err().map(|error| format!("{error:#}")))
            })?;
        }
        Ok(())
    }

    /// Routes all flows to a VIP, or a prefix of VIPs, to these nodes.
    pub fn steer(&self, vips: &str, nodes: &[&str]) -> Result<()> {
        let roles = nodes.iter().map(|name| self.node(name)).collect::<Result<Vec<_>>>()?;
        ensure!(!roles.is_empty(), "name at least one node for the flows to {vips}");
        let at = if self.topology.fabric == Fabric::Routed { Role::Fabric } else { Role::Client };
        self.role(at).ip(&[network::steer(&self.topology, vips, &roles)])
    }

    /// Routes the VIPs on link: the client resolves them by ARP or neighbour discovery, and so sends to their holders.
    /// [`Lab::steer`] undoes this.
    pub fn route_vips_on_link(&self) -> Result<()> {
        let fabric = self.topology.fabric;
        ensure!(
            fabric == Fabric::Switched,
            "ARP for VIPs needs a segment that client and nodes share, and a routed lab has none"
        );
        self.client().ip(&[VIPS4, VIPS6].map(|vips| format!("route replace {vips} dev eth0")))
    }

    /// Starts to record the routes of the first packets of TCP flows.
    pub fn watch(&self) -> Result<Sniffer> {
        Sniffer::start(self)
    }

    /// Starts a program on a host in the background, with the label `HOST-{what}`.
    pub fn spawn(&self, host: &str, what: &str, command: Command) -> Result<Process> {
        Process::start(&self.directory, &self.host(host)?, what, command)
    }

    /// As [`Lab::spawn`], and waits until the host listens on a TCP port.
    pub fn start_server(&self, host: &str, what: &str, command: Command, port: u16) -> Result<()> {
        self.spawn(host, what, command)?.wait_until("it listens", || {
            let mut ss = self.host(host)?.command("ss");
            Ok(!step::read(ss.args(["-Hltn", &format!("sport = :{port}")]))?.is_empty())
        })
    }

    /// Writes a file in the lab's directory, and returns its path.
    pub fn write_file(&self, name: &str, text: &str) -> Result<PathBuf> {
        let file = self.directory.join(name);
        fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        Ok(file)
    }

    /// Returns a program that was started in the background, by its label: `n1-agent`.
    pub fn process(&self, label: &str) -> Result<Process> {
        Process::recorded(&self.directory, label)
    }

    /// Returns all programs that were started in the background.
    pub fn processes(&self) -> Result<Vec<Process>> {
        Process::all(&self.directory)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.servers.clear();
        if self.keep {
            return;
        }
        if let Err(error) = cleanup::take_down(&self.topology.name) {
            eprintln!("cannot take down the lab `{}`: {error:#}", self.topology.name);
        }
        cleanup::disown(&self.topology.name);
    }
}

/// Brings up a lab with network, servers, decapsulators and agents, and waits until all are ready. `disks` gives each
/// node its own disk.
pub(crate) fn bring_up(topology: &Topology, config: &Config, disks: bool) -> Result<Lab> {
    let lab = Lab::up(topology)?;
    lab.serve_in_processes()?;
    if disks {
        lab.nodes().iter().try_for_each(|node| lab.give_disk(node))?;
    }
    lab.configure(config)?;
    lab.start_decaps()?;
    lab.start_agents()?;
    Ok(lab)
}

/// Takes down a lab, even a partly built one. Succeeds if it does not exist.
pub fn down(name: &str) -> Result<()> {
    topology::check_name(name)?;
    require_root()?;
    let directory = directory(name);
    disk::thaw_all(&directory)?;
    process::stop_together(&Process::all(&directory)?)?;
    let prefix = namespace(name, "");
    for namespace in names_in("/run/netns", &prefix)? {
        // Not all processes are recorded, such as a shell of `lab exec`.
        process::stop_together(&process::processes_in(&namespace)?)?;
        // Another process may take down the same lab at this moment, so a missing namespace is no error.
        let file = Path::new("/run/netns").join(&namespace);
        let Ok(inode) = process::inode(file.clone()) else { continue };
        // Pins of a killed decapsulator, and of `load --pass`.
        remove_pins(&format!("redirector-decap-{inode}-"))?;
        remove_pins(&format!("redirector-pass-{inode}-"))?;
        let deleted = host::ip_batch(Command::new("ip"), &[format!("netns del {namespace}")]);
        deleted.or_else(|error| if file.exists() { Err(error) } else { Ok(()) })?;
    }
    remove_pins(&prefix)?;
    cgroup::remove_all(&prefix)?;
    disk::unmount_all(&directory)?;
    match fs::remove_dir_all(&directory) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", directory.display()))
        }
        _ => Ok(()),
    }
}

/// Removes the pins whose names start with `prefix`.
pub(crate) fn remove_pins(prefix: &str) -> Result<()> {
    for pins in names_in("/sys/fs/bpf", prefix)? {
        let path = Path::new("/sys/fs/bpf").join(pins);
        fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

/// Takes down labs whose owner process was killed. A kept lab has no owner, and stays.
fn take_down_abandoned() -> Result<()> {
    // Lock, so that two processes do not take down the same lab.
    let state = fs::File::open(STATE).and_then(|state| state.lock().map(|()| state));
    let _state = state.with_context(|| format!("cannot lock {STATE}"))?;
    for name in names_in(STATE, "")? {
        // A failure is harmless, since the new lab has another name.
        if process::is_abandoned(&directory(&name))
            && let Err(error) = down(&name)
        {
            eprintln!("cannot take down the abandoned lab `{name}`: {error:#}");
        }
    }
    Ok(())
}

fn names_in(directory: impl AsRef<Path>, prefix: &str) -> Result<Vec<String>> {
    let directory = directory.as_ref();
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.with_context(|| format!("cannot read {}", directory.display()))?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string().ok().filter(|name| name.starts_with(prefix)));
    }
    Ok(names)
}

fn directory(name: &str) -> PathBuf {
    Path::new(STATE).join(name)
}

fn namespace(lab: &str, host: &str) -> String {
    format!("rd-{lab}-{host}")
}

fn require_root() -> Result<()> {
    ensure!(
        redirector_base::process::is_root(),
        "network namespaces and XDP need root: `cargo xtask test NAME` runs a test with sudo"
    );
    Ok(())
}
