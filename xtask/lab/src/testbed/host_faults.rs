//! Faults of hosts and agents: silent death, lost carrier, paused and killed agents.
//!
//! The state of a fault is in the kernel and in the lab's files, so any process can end it with [`Lab::heal`].

use std::fs;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use redirector_base::bpf::link::Link;
use xtask::step;

use super::stub::{self, Stub};
use super::{Lab, Process, Role, names_in, namespace, network, process};

const BPFFS: &str = "/sys/fs/bpf";
const LINK: &str = "link-";

impl Lab {
    /// Kills a node, but leaves its carrier up and its page cache intact. First its sent frames are dropped, then
    /// received ones. Then its processes are killed and its maps removed. Returns the time of the first dropped frame.
    pub fn kill(&self, node: &str) -> Result<Instant> {
        self.node(node)?;
        if let Some(host) = self.guide_hosts().iter().find(|host| host.lab_host == node) {
            return self.switch_off(host);
        }
        ensure!(!self.is_dead(node), "{node} is already killed; revive it with: cargo xtask lab heal");
        // Prepare first, so that the fault itself is quick.
        let dropper = Stub::drop()?;
        let links = self.pins_named(node, LINK)?;
        let link_fds: Vec<_> = links
            .iter()
            .map(|link| Link::open(link).with_context(|| format!("cannot open {}", link.display())))
            .collect::<Result<_>>()?;
        let dead_pins = self.dead_pins(node);
        fs::create_dir(&dead_pins).with_context(|| format!("cannot make {}", dead_pins.display()))?;

        let ends = self.topology.ends(self.node(node)?);
        let died = self.attach(&ends, &dropper)?;
        for (path, link) in links.iter().zip(&link_fds) {
            link.replace(dropper.program())
                .with_context(|| format!("cannot replace the program of {}", path.display()))?;
        }
        if links.is_empty() {
            let interfaces = self.topology.interfaces(self.node(node)?);
            self.host(node)?.run(|| interfaces.iter().try_for_each(|interface| dropper.attach(interface)))??;
        }
        let processes = self.processes_of(node)?;
        processes.iter().for_each(|process| process.signal(libc::SIGKILL));
        process::kill_all(&namespace(&self.topology.name, node))?;
        processes.iter().try_for_each(Process::kill)?;

        // A BPF link lives as long as its pin, so keep the pins that drop frames, and remove the maps' pins.
        for link in links {
            let name = link.file_name().context("a pin without a name")?;
            fs::rename(&link, dead_pins.join(name)).with_context(|| format!("cannot move {}", link.display()))?;
        }
        remove(&self.pins(node))?;
        Ok(died)
    }

    /// Kills a node's agent. Its data plane keeps forwarding. Returns the time of the fault.
    pub fn kill_agent(&self, node: &str) -> Result<Instant> {
        let agent = self.agent(node)?;
        let died = Instant::now();
        agent.kill()?;
        Ok(died)
    }

    /// Restarts a node's agent with a full pipe as its standard error.
    pub fn block_log(&self, node: &str) -> Result<()> {
        let path = self.directory.join(format!("{node}.pipe"));
        if !path.exists() {
            step::run(Command::new("mkfifo").arg(&path))?;
        }
        let mut pipe = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(&path)?;
        while pipe.write(&[b'\n'; 4096]).is_ok() {}
        self.process(&format!("{node}-agent"))?.stop()?;
        let agent = self.redirector(node, &["run"])?;
        let mut shell = Command::new("sh");
        // The agent opens the pipe for reading too, so that it stays full after this process has closed it.
        shell.args(["-c", r#"exec "$@" 2<>"$0""#]).arg(&path).arg(agent.get_program()).args(agent.get_args());
        self.wait_until_ready(node, &self.spawn(node, "agent", shell)?, &[])
    }

    /// Pauses a node's agent (SIGSTOP) until [`Lab::resume`].
    pub fn pause(&self, node: &str) -> Result<()> {
        self.agent(node)?.signal(libc::SIGSTOP);
        Ok(())
    }

    /// Resumes a paused agent (SIGCONT).
    pub fn resume(&self, node: &str) -> Result<()> {
        self.agent(node)?.signal(libc::SIGCONT);
        Ok(())
    }

    /// Drains a node, and returns when it is safe to stop.
    pub fn drain(&self, node: &str) -> Result<()> {
        let operator = self.another(node)?;
        step::read(&mut self.redirector(&operator, &["drain", node])?).map(drop)
    }

    /// Ends a drain, and returns when the node has its share of the slots again.
    pub fn undrain(&self, node: &str) -> Result<()> {
        let operator = self.another(node)?;
        step::read(&mut self.redirector(&operator, &["undrain", node])?)?;
        self.wait_for_voters()
    }

    /// Returns another node that was not killed.
    fn another(&self, node: &str) -> Result<String> {
        self.node(node)?;
        let other = self.nodes().into_iter().find(|other| other != node && !self.is_dead(other));
        other.with_context(|| format!("no other node is alive besides {node}"))
    }

    /// Takes down a host's carrier. Returns the time of the fault.
    pub fn unplug(&self, host: &str) -> Result<Instant> {
        self.set_down(&self.topology.ends(self.member(host)?))
    }

    /// Brings a host's carrier up. In a routed lab, this also restores the VIPs' routes over all nodes.
    pub fn plug(&self, host: &str) -> Result<()> {
        let role = self.member(host)?;
        self.role(Role::Fabric).ip(&network::plug(&self.topology, role))
    }

    /// Returns whether a node was killed and not yet revived.
    pub(super) fn is_dead(&self, node: &str) -> bool {
        self.dead_pins(node).exists()
    }

    /// Returns the directory for the pins of a killed node's BPF links, whose program drops all frames.
    pub(super) fn dead_pins(&self, node: &str) -> PathBuf {
        Path::new(BPFFS).join(namespace(&self.topology.name, &format!("{node}-dead")))
    }

    /// Returns the directory of a node's pins, for all ABI versions.
    fn pins(&self, node: &str) -> PathBuf {
        Path::new(BPFFS).join(namespace(&self.topology.name, node))
    }

    /// Removes the pins of a node's programs, so that its next start loads new ones. The attached ones keep running.
    pub(super) fn unpin_programs(&self, node: &str) -> Result<()> {
        Ok(self.pins_named(node, "program-")?.iter().try_for_each(fs::remove_file)?)
    }

    /// Returns the pins of a node's data plane whose names have this prefix.
    fn pins_named(&self, node: &str, prefix: &str) -> Result<Vec<PathBuf>> {
        let mut pins = Vec::new();
        for version in names_in(self.pins(node), "")? {
            let directory = self.pins(node).join(version);
            pins.extend(names_in(&directory, prefix)?.iter().map(|name| directory.join(name)));
        }
        Ok(pins)
    }

    /// Returns the processes that the lab started on a host.
    pub(super) fn processes_of(&self, host: &str) -> Result<Vec<Process>> {
        let prefix = format!("{host}-");
        Ok(self.processes()?.into_iter().filter(|process| process.label.starts_with(&prefix)).collect())
    }

    fn agent(&self, node: &str) -> Result<Process> {
        self.node(node)?;
        let agent = self.process(&format!("{node}-agent")).or_else(|error| self.readers_agent(node).ok_or(error))?;
        ensure!(agent.alive(), "the agent of {node} does not run");
        Ok(agent)
    }

    pub(super) fn node(&self, name: &str) -> Result<Role> {
        match self.topology.find(name) {
            Some(role @ Role::Node(_)) => Ok(role),
            _ => {
                let nodes: Vec<String> = self.nodes().iter().map(|node| self.guide_name(node)).collect();
                bail!(
                    "`{}` is not a node of the lab `{}`, which has {}. `fault unplug` works on any host",
                    self.guide_name(name),
                    self.topology.name,
                    nodes.join(", ")
                )
            }
        }
    }

    /// Finds a host that has a link to the fabric.
    pub fn member(&self, name: &str) -> Result<Role> {
        let role = self.topology.find(name);
        self.host(name)?;
        role.filter(|&role| role != Role::Fabric).with_context(|| format!("`{name}` is the fabric, not a host"))
    }
}

/// Removes the dropping programs that [`Lab::kill`] attached to a node's interfaces.
pub(super) fn reattach(lab: &Lab, node: &str) -> Result<()> {
    let dead_pins = lab.dead_pins(node);
    if names_in(&dead_pins, "")?.is_empty() {
        let interfaces = lab.topology.interfaces(lab.node(node)?);
        let detach = |interface: &&str| stub::detach(interface).and_then(|()| super::offload::disable(interface));
        lab.host(node)?.run(|| interfaces.iter().try_for_each(detach))??;
    }
    remove(&dead_pins)
}

fn remove(directory: &Path) -> Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    }
    Ok(())
}
