//! A lab for hot standby: two nodes and a witness, with one group behind one VIP.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Deserialize;

use super::agents::wait_for;
use super::{Config, Lab, Process, Role, Service, Topology, Vip, binary, vip4};

/// Name of the standby group.
pub const GROUP: &str = "app";
/// Port of the example call server.
pub const SIP_PORT: u16 = 5060;

const TIMEOUT: Duration = Duration::from_secs(60);
const LARGE_DISK_BYTES: u64 = 1 << 30;

/// How a [`GroupSite`] differs from the defaults.
#[derive(Clone, Copy, Debug, Default)]
pub struct GroupOptions {
    /// The TCP port of the service. `None`: it is SIP over UDP.
    pub tcp_port: Option<u16>,
    pub heartbeat: Option<&'static str>,
    pub lease: Option<&'static str>,
    pub disks: Disks,
}

/// The disks of the nodes. Each has the node's data directory, with the storage of the group.
#[derive(Clone, Copy, Debug, Default)]
pub enum Disks {
    /// ext4 with room for a database.
    #[default]
    Large,
    /// ext4 that is quick to fill.
    Small,
    /// The data directories are in memory. This needs no loop device, and allows no fault of a disk.
    None,
}

/// Part of an entry of `get groups -o json`.
#[derive(Clone, Debug, Deserialize)]
pub struct Instance {
    pub node: String,
    pub role: String,
    pub is_last_resort: bool,
    /// The attribute makes the field required. Otherwise a renamed one would read as no problem.
    #[serde(deserialize_with = "Option::deserialize")]
    pub problem: Option<String>,
    pub copied_bytes: Option<u64>,
}

#[derive(Debug, Deserialize)]
struct Group {
    token: u64,
    instances: Vec<Instance>,
}

/// A lab with a standby group. Its supervisors have the label `NODE-supervisor`.
#[derive(Debug)]
pub struct GroupSite {
    pub lab: Lab,
    /// The address of the service.
    pub target: SocketAddr,
}

impl GroupSite {
    /// Starts the agents and the witness, and no supervisor.
    pub fn up(name: &str, options: GroupOptions) -> Result<Self> {
        let lab = Lab::up(&Topology { nodes: 2, backends: 0, ..Topology::for_test(name) })?;
        for node in lab.nodes() {
            match options.disks {
                Disks::Large => lab.give_disk_of(&node, LARGE_DISK_BYTES)?,
                Disks::Small => lab.give_disk(&node)?,
                Disks::None => {}
            }
        }
        let (protocol, port) = options.tcp_port.map_or(("udp", SIP_PORT), |port| ("tcp", port));
        let lease = options.lease.map_or_else(String::new, |lease| format!("lease = {lease:?}"));
        let backends = [1, 2].map(|id| format!("{{ name = 'n{id}', address = '{}' }}", Role::Node(id).v4())).join(", ");
        let config = Config {
            vip: vec![Vip::new(vip4(1).into())],
            service: vec![Service::new(GROUP, vip4(1).into(), protocol, port)],
            heartbeat: options.heartbeat.map(str::to_owned),
            has_witness: true,
            more: format!("[[pool]]\nname = '{GROUP}'\ngroup = {{ {lease} }}\nbackend = [{backends}]\n"),
            ..Config::default()
        };
        lab.configure(&config.with_holders())?;
        lab.route_vips_on_link()?;
        lab.start_witness()?;
        lab.start_agents()?;
        Ok(Self { lab, target: (vip4(1), port).into() })
    }

    /// Starts `redirector supervise --group` on a node, with further flags.
    pub fn supervise(&self, node: &str, flags: &[impl AsRef<str>], command: &[impl AsRef<str>]) -> Result<Process> {
        let mut supervise = self.lab.redirector(node, &["supervise", "--group", GROUP])?;
        supervise.args(flags.iter().map(AsRef::as_ref)).arg("--").args(command.iter().map(AsRef::as_ref));
        self.lab.spawn(node, "supervisor", supervise)
    }

    /// Starts the example call server on a node, with further arguments for it.
    pub fn supervise_calls(&self, node: &str, flags: &[&str], arguments: &[&str]) -> Result<Process> {
        let program = binary()?.with_file_name("call-server").display().to_string();
        let address = self.target.to_string();
        self.supervise(
            node,
            &[&["--hot", "--checkpoints"], flags].concat(),
            &[&[&*program, &address], arguments].concat(),
        )
    }

    /// Returns the supervisor of a node.
    pub fn supervisor(&self, node: &str) -> Result<Process> {
        self.lab.process(&format!("{node}-supervisor"))
    }

    /// Returns all that the supervisors of a node and their applications have printed.
    pub fn output(&self, node: &str) -> Result<String> {
        Ok(fs::read_to_string(self.lab.directory().join(format!("{node}-supervisor.log")))?)
    }

    /// Returns a path in a node's own directory.
    pub fn path(&self, node: &str, name: &str) -> PathBuf {
        self.lab.config_file(node).with_file_name(name)
    }

    /// Returns the default `--storage` of a node.
    pub fn storage(&self, node: &str) -> PathBuf {
        self.path(node, "data/groups").join(GROUP)
    }

    /// Returns the application's socket on a node.
    pub fn socket(&self, node: &str) -> PathBuf {
        self.path(node, "run-groups").join(GROUP).join("api")
    }

    /// Returns the other node.
    pub fn other(node: &str) -> &'static str {
        if node == "n1" { "n2" } else { "n1" }
    }

    /// Returns the fencing token and the instances, as a member sees them.
    pub fn group(&self, by: &str) -> Result<(u64, Vec<Instance>)> {
        let groups: Vec<Group> = self.lab.ask(by, &["get", "groups"])?;
        groups.into_iter().next().map(|group| (group.token, group.instances)).context("there is no group")
    }

    /// Waits until a node sees an instance for which a condition holds, with a greater fencing token than `after`.
    /// Returns the token.
    pub fn wait_for(&self, by: &str, after: u64, holds: impl Fn(&Instance) -> bool) -> Result<u64> {
        self.wait_for_all(by, after, |instances| instances.iter().any(&holds)).map(|(token, _)| token)
    }

    /// Waits until a node's instance is active with a greater fencing token than `after`, and returns its token.
    pub fn wait_until_active(&self, node: &str, after: u64) -> Result<u64> {
        self.wait_for(node, after, |instance| instance.node == node && instance.role == "active")
    }

    /// Waits until one instance is active and the other one could take over. Returns the active node and its fencing
    /// token.
    pub fn wait_until_redundant(&self) -> Result<(String, u64)> {
        let is_whole = |instances: &[Instance]| {
            let has =
                |role: &str| instances.iter().any(|it| it.role == role && it.problem.is_none() && !it.is_last_resort);
            has("active") && has("standby")
        };
        self.wait_for_all("n2", 0, is_whole)?;
        let (token, instances) = self.wait_for_all("n1", 0, is_whole)?;
        let active = instances.into_iter().find(|instance| instance.role == "active").context("none is active")?;
        Ok((active.node, token))
    }

    fn wait_for_all(&self, by: &str, after: u64, holds: impl Fn(&[Instance]) -> bool) -> Result<(u64, Vec<Instance>)> {
        let mut found = None;
        wait_for(&self.lab.process(&format!("{by}-agent"))?, &[], TIMEOUT, || {
            Ok(match self.group(by) {
                Ok((token, instances)) if token > after && holds(&instances) => {
                    found = Some((token, instances));
                    None
                }
                other => Some(format!("the group is not as expected after token {after}: {other:?}")),
            })
        })?;
        found.context("the group was not seen")
    }
}
