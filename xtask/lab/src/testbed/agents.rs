//! Starts the programs under test: the nodes' agents and the backends' decapsulators.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use xtask::step;

use super::config::{CLUSTER, PKI, WITNESS};
use super::{Between, Config, Lab, Process, Role, Vip};

/// Time limit for a program to become ready. The kernel verifies the BPF programs of all hosts at once, which takes
/// half a minute on an emulated CPU. A program that ends is noticed at once.
const READY: Duration = Duration::from_secs(300);
/// Most voters of a cluster. Further nodes are learners.
const VOTERS_MAX: usize = 7;
/// Time limit until every node has its Raft role and serves its share of the slots.
const CONSENSUS_TIMEOUT: Duration = Duration::from_secs(120);
/// Shortest pause between two polls, and the longest that a long wait alone leads to.
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(250);
/// File with the path of the library in the agents' `LD_PRELOAD`.
const PRELOAD: &str = "preload";
/// Directory with files that the agents see in `/etc`.
const ETC: &str = "agents-etc";
/// Passes the factor for the planner's waits to an agent.
const PLANNER_SPEEDUP_ENV: &str = "REDIRECTOR_PLANNER_SPEEDUP";

impl Lab {
    /// The host of the witness. It has no data plane.
    pub const WITNESS_HOST: &str = "c1";

    /// Returns the name of the witness in the cluster.
    pub(crate) fn witness_name() -> String {
        format!("n{WITNESS}")
    }

    /// Writes the configuration of every node and backend, and puts the VIPs on the backends' `lo`.
    pub fn configure(&self, config: &Config) -> Result<()> {
        self.create_certificates(config)?;
        if config.has_witness {
            let file = config.file(&self.topology, &self.directory, WITNESS)?;
            let file = file.replace(&format!("/n{WITNESS}/"), &format!("/{}/", Self::WITNESS_HOST));
            self.write_config(Self::WITNESS_HOST, &file)?;
        }
        for node in 1..=self.topology.nodes {
            let file = config.file(&self.topology, &self.directory, node)?;
            self.write_config(&Role::Node(node).name(self.topology.fabric), &file)?;
        }
        let file = config.backend_file(&self.topology);
        for backend in self.backends() {
            self.write_config(&backend, &file)?;
        }
        let vips: Vec<String> = config
            .vip
            .iter()
            .map(|Vip { address, .. }| match (address.contains('/'), address.contains(':')) {
                (true, _) => format!("route replace local {address} dev lo"),
                (false, false) => format!("address replace {address}/32 dev lo"),
                (false, true) => format!("address replace {address}/128 dev lo nodad"),
            })
            .collect();
        for backend in self.backends() {
            self.host(&backend)?.ip(&vips)?;
        }
        Ok(())
    }

    /// Changes the nodes' files, so that heartbeats and agents use fabric A. VIPs stay on the shared segment.
    pub fn join_nodes_by_fabric_a(&self) -> Result<()> {
        for node in self.nodes() {
            let file = self.config_file(&node);
            let mut text: toml::Table = fs::read_to_string(&file)?.parse()?;
            for (member, number) in text["member"].as_array_mut().context("no members")?.iter_mut().zip(1..) {
                let address = Role::Node(number).addresses_on(Between::A)[0].to_string();
                member["address"] = address.clone().into();
                member["next_hop"] = address.into();
                member["interface"] = Between::A.interface().into();
            }
            fs::write(&file, toml::to_string(&text)?)?;
        }
        Ok(())
    }

    /// Creates the certificates with which the agents authenticate each other, unless they exist.
    fn create_certificates(&self, config: &Config) -> Result<()> {
        let directory = self.directory.join(PKI);
        if directory.exists() {
            return Ok(());
        }
        fs::create_dir(&directory).with_context(|| format!("cannot make {}", directory.display()))?;
        let pki = |action: &str, option: &str, value: String| {
            let mut command = Command::new(binary()?);
            command.args(["pki", action, "--dir"]).arg(&directory).args([option, &value]);
            step::read(&mut command).map(drop)
        };
        pki("init", "--cluster", CLUSTER.to_string())?;
        (1..=self.topology.nodes)
            .chain(config.has_witness.then_some(WITNESS))
            .try_for_each(|node| pki("issue", "--node", format!("n{node}")))
    }

    fn write_config(&self, host: &str, text: &str) -> Result<()> {
        let path = self.config_file(host);
        for directory in ["data", "run"] {
            let directory = path.with_file_name(directory);
            fs::create_dir_all(&directory).with_context(|| format!("cannot make {}", directory.display()))?;
        }
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the path of a host's configuration file.
    pub fn config_file(&self, host: &str) -> PathBuf {
        self.directory.join(host).join("config.toml")
    }

    /// Gives a host another `redirector`, as a package manager would. Running programs are not restarted.
    pub fn install(&self, host: &str, program: &Path) -> Result<()> {
        let link = self.installed(host);
        let next = self.installed(host).with_extension("next");
        std::os::unix::fs::symlink(program, &next)
            .and_then(|()| fs::rename(&next, &link))
            .with_context(|| format!("cannot make {}", link.display()))
    }

    /// Returns the path of the program of [`Lab::install`].
    fn installed(&self, host: &str) -> PathBuf {
        self.directory.join(host).join("redirector")
    }

    /// Returns the command `redirector ARGS --config FILE` on a node or backend.
    pub fn redirector(&self, host: &str, args: &[impl AsRef<str>]) -> Result<Command> {
        let installed = self.installed(host);
        let mut command = self.host(host)?.command(if installed.exists() { installed } else { binary()? });
        command.args(args.iter().map(AsRef::as_ref)).arg("--config").arg(self.config_file(host));
        Ok(command)
    }

    /// Starts all agents and bootstraps the cluster if it is new. Returns when every agent replies, has applied its
    /// file, and sees the whole cluster alive.
    pub fn start_agents(&self) -> Result<()> {
        let nodes = self.nodes();
        let agents: Vec<Process> = nodes.iter().map(|node| self.spawn_agent(node)).collect::<Result<_>>()?;
        nodes.iter().zip(&agents).try_for_each(|(node, agent)| self.wait_until_ready(node, agent, &agents))?;
        if let ([first, _, ..], [agent, ..]) = (nodes.as_slice(), agents.as_slice()) {
            // The cluster begins with the nodes that are alive. Others join later, and slots move for a minute.
            wait_for(agent, &agents, READY, || {
                let missing = self.not_alive_at(first)?;
                Ok(if missing.is_empty() { None } else { Some(missing.join("; ")) })
            })?;
            self.bootstrap(first)?;
            nodes.iter().zip(&agents).try_for_each(|(node, agent)| self.wait_for_voters_at(node, agent, &agents))?;
        }
        self.wait_until_healthy()
    }

    /// Bootstraps the cluster on this node, unless that was done before.
    fn bootstrap(&self, node: &str) -> Result<()> {
        let output = self.redirector(node, &["init"])?.output().context("cannot run `redirector init`")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success() || stderr.contains("initialized only once"), "{node}: {stderr}");
        Ok(())
    }

    /// Waits until every node sees that all nodes serve their share of the slots, and that enough of them vote.
    pub fn wait_for_voters(&self) -> Result<()> {
        let agents = self.agents()?;
        self.nodes().iter().zip(&agents).try_for_each(|(node, agent)| self.wait_for_voters_at(node, agent, &agents))
    }

    /// Returns the last started agent of each node, in the order of the nodes.
    pub(super) fn agents(&self) -> Result<Vec<Process>> {
        self.nodes().iter().map(|node| self.process(&format!("{node}-agent"))).collect()
    }

    /// Returns the name of the Raft leader.
    pub fn leader(&self) -> Result<String> {
        for node in self.nodes() {
            let leads = |one: &&Value| one["is_leader"] == true;
            if let Some(name) = self.node_list(&node)?.iter().find(leads).and_then(|one| one["name"].as_str()) {
                return Ok(name.to_owned());
            }
        }
        bail!("the cluster has no leader")
    }

    /// Waits until a node has applied its file, sees that all nodes serve their share of the slots, and that enough of
    /// them vote.
    fn wait_for_voters_at(&self, node: &str, agent: &Process, all: &[Process]) -> Result<()> {
        let file = self.config_file(node).display().to_string();
        wait_for(agent, all, CONSENSUS_TIMEOUT, || {
            let nodes = self.node_list(node)?;
            let is_witness = |one: &&Value| one["cluster_state"]["state"] == "witness";
            let is_up = |one: &Value| one["cluster_state"]["state"] == "up" || is_witness(&one);
            let voters = nodes.iter().filter(|one| one["cluster_state"]["raft_role"] == "voter").count();
            // A node that has just lost its maps is still up in the committed state.
            let serves = !nodes.iter().any(|one| one["self"] == true && one["state"] == "syncing");
            let is_settled = serves && nodes.iter().all(is_up) && voters == nodes.len().min(VOTERS_MAX);
            let share = |one: &Value| one["primary_slots"].as_u64().with_context(|| format!("no slots in {one}"));
            let shares: Vec<u64> = nodes.iter().filter(|one| !is_witness(one)).map(share).collect::<Result<_>>()?;
            let least = shares.iter().min().unwrap_or(&0);
            let most = shares.iter().max().unwrap_or(&0);
            if nodes.len() < 2 || !is_settled || most - least > nodes.len() as u64 {
                return Ok(Some(format!("not all nodes vote and serve their share: {nodes:?}")));
            }
            let output = self
                .redirector(node, &["apply", "--dry-run", &file])?
                .output()
                .context("cannot run `redirector apply FILE --dry-run`")?;
            let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
            Ok(if stdout.starts_with("0 changes") { None } else { Some(format!("its file is not applied: {stdout}")) })
        })
    }

    /// Returns `get nodes` of a node as JSON objects. Empty if the node does not reply.
    fn node_list(&self, node: &str) -> Result<Vec<Value>> {
        let output = self.redirector(node, &["get", "nodes", "-o", "json"])?.output()?;
        if !output.status.success() {
            return Ok(Vec::new());
        }
        serde_json::from_slice(&output.stdout).with_context(|| format!("cannot parse the nodes of {node}"))
    }

    /// Starts the agent of a node, labelled `NODE-agent`, and waits until it replies.
    pub fn start_agent(&self, node: &str) -> Result<Process> {
        let agent = self.spawn_agent(node)?;
        self.wait_until_ready(node, &agent, &[])?;
        Ok(agent)
    }

    /// Starts the witness, labelled as the agent of its host.
    pub fn start_witness(&self) -> Result<()> {
        let mut command = self.redirector(Self::WITNESS_HOST, &["run", "--witness"])?;
        command.env(PLANNER_SPEEDUP_ENV, self.topology.planner_speedup.to_string());
        self.spawn(Self::WITNESS_HOST, "agent", command).map(drop)
    }

    /// Starts the decapsulator of every backend, labelled `BACKEND-decap`, and waits until its program is attached.
    pub fn start_decaps(&self) -> Result<()> {
        let backends = self.backends();
        let start = |backend: &String| self.spawn(backend, "decap", self.redirector(backend, &["run", "--decap"])?);
        let decaps: Vec<Process> = backends.iter().map(start).collect::<Result<_>>()?;
        backends.iter().zip(&decaps).try_for_each(|(backend, decap)| self.wait_until_attached(backend, decap, &decaps))
    }

    /// Waits until a process has attached a program to every interface of its host.
    pub(super) fn wait_until_attached(&self, host: &str, process: &Process, all: &[Process]) -> Result<()> {
        wait_for(process, all, READY, || {
            for interface in self.topology.interfaces(self.member(host)?) {
                let link = self.host(host)?.command("ip").args(["-o", "link", "show", interface]).output()?;
                if !link.stdout.windows(9).any(|word| word == b" prog/xdp") {
                    return Ok(Some(format!("no program is attached to its {interface}")));
                }
            }
            Ok(None)
        })
    }

    /// Sets `LD_PRELOAD` for agents that are started from now on, so that a library can replace system functions.
    pub fn preload(&self, library: &Path) -> Result<()> {
        let file = self.directory.join(PRELOAD);
        fs::write(&file, library.display().to_string()).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Writes a file that agents see in `/etc`. Running agents see new content, but no new file.
    pub fn write_etc_file(&self, name: &str, text: &str) -> Result<()> {
        fs::create_dir_all(self.directory.join(ETC).join(name).with_file_name(""))?;
        self.write_file(&format!("{ETC}/{name}"), text).map(drop)
    }

    pub(super) fn spawn_agent(&self, node: &str) -> Result<Process> {
        let mut command = self.redirector(node, &["run"])?;
        let etc = self.directory.join(ETC);
        if etc.exists() {
            let mut private = Command::new("unshare");
            private.args([
                "--mount",
                "sh",
                "-c",
                r#"mount -t overlay overlay -o "lowerdir=$0:/etc" /etc && exec "$@""#,
            ]);
            private.arg(etc).arg(command.get_program()).args(command.get_args());
            command = private;
        }
        if let Ok(library) = fs::read_to_string(self.directory.join(PRELOAD)) {
            command.env("LD_PRELOAD", library);
        }
        command.env(PLANNER_SPEEDUP_ENV, self.topology.planner_speedup.to_string());
        self.spawn(node, "agent", command)
    }

    /// Waits until the agent's control socket replies. The socket's file proves nothing: a killed agent leaves it.
    pub(super) fn wait_until_ready(&self, node: &str, agent: &Process, all: &[Process]) -> Result<()> {
        wait_for(agent, all, READY, || {
            // Most other lists also work without an agent: they read the maps.
            Ok(step::read(&mut self.redirector(node, &["get", "config"])?).err().map(|error| error.to_string()))
        })
    }
}

impl Process {
    /// Waits until a condition holds.
    pub fn wait_until(&self, what: &str, holds: impl Fn() -> Result<bool>) -> Result<()> {
        wait_for(self, &[], READY, || Ok((!holds()?).then(|| format!("waited until {what}"))))
    }
}

/// Waits until `missing` returns `None` for a process. The process may depend on the others in `all`: if one of them
/// ends, returns an error with its last output.
pub(super) fn wait_for(
    process: &Process,
    all: &[Process],
    timeout: Duration,
    mut missing: impl FnMut() -> Result<Option<String>>,
) -> Result<()> {
    let started = Instant::now();
    loop {
        let cpu_before = cpu_time_of_commands()?;
        let missing = missing();
        if matches!(missing, Ok(None)) {
            return Ok(());
        }
        // `missing` also fails if a process has ended. Report the end instead: it is the cause.
        if let Some(ended) = [process].into_iter().chain(all).find(|process| !process.alive()) {
            bail!("{} has ended ({}); its last lines:\n{}", ended.label, ended.end(), ended.log_tail());
        }
        let missing = missing?.unwrap_or_default();
        // On a slow machine, polling without this pause takes most of the CPU from the process. The time for which a
        // command has only waited does not count: that would leave a ready cluster idle for seconds.
        let pause = 3 * (cpu_time_of_commands()? - cpu_before);
        let backoff = (started.elapsed() / 5).clamp(POLL_MIN, POLL_MAX);
        ensure!(
            started.elapsed() < timeout,
            "{} is not ready after {timeout:?}: {missing}\nits last lines:\n{}",
            process.label,
            process.log_tail()
        );
        thread::sleep(pause.max(backoff));
    }
}

/// Returns the CPU time of all commands that this process has waited for.
fn cpu_time_of_commands() -> Result<Duration> {
    let stat = procfs::process::Process::myself()?.stat()?;
    let ticks = u64::try_from(stat.cutime + stat.cstime)?;
    Ok(Duration::from_millis(ticks * 1000 / procfs::ticks_per_second()))
}

/// The program under test, if this process has built it or got it as an option.
pub(crate) static BUILT_BINARY: OnceLock<PathBuf> = OnceLock::new();

/// Returns the path of the program under test.
pub fn binary() -> Result<PathBuf> {
    if let Some(path) = BUILT_BINARY.get() {
        return Ok(path.clone());
    }
    if let Some(path) = env::var_os("REDIRECTOR_BIN") {
        return Ok(path.into());
    }
    let path = step::target().join("debug/redirector");
    ensure!(
        path.exists(),
        "{} does not exist: build it with `cargo build --package redirector`, or set REDIRECTOR_BIN",
        path.display()
    );
    Ok(path)
}
