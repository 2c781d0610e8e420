//! Hosts with the names and addresses of the README and the guides, on which their commands work as written.
//!
//! Each host has its own `/etc`, `/var/lib`, `/run` and BPF file system, so that all default paths apply. It has neither a
//! package manager nor systemd. The product's binary is in its `PATH`.

use std::ffi::OsStr;
use std::process::Command;
use std::time::Instant;
use std::{env, fs};

use anyhow::{Context as _, Result};
use xtask::step;

use super::process::processes_in;
use super::{Fault, FaultKind, Lab, Process, binary, namespace};

/// A host of a guide.
#[derive(Clone, Copy, Debug)]
pub struct GuideHost {
    /// Its name in the guide, such as `lb1`.
    pub name: &'static str,
    /// The host of the lab that it runs on, such as `n1`.
    pub lab_host: &'static str,
    pub address: &'static str,
}

/// The hosts of the README and of `getting-started.md`.
pub const GUIDE_HOSTS: [GuideHost; 6] = [
    GuideHost { name: "lb1", lab_host: "n1", address: "192.0.2.1" },
    GuideHost { name: "lb2", lab_host: "n2", address: "192.0.2.2" },
    GuideHost { name: "lb3", lab_host: "n3", address: "192.0.2.3" },
    GuideHost { name: "web1", lab_host: "b1", address: "192.0.2.21" },
    GuideHost { name: "web2", lab_host: "b2", address: "192.0.2.22" },
    GuideHost { name: "client", lab_host: "c1", address: "192.0.2.100" },
];

/// Makes a clean host of a namespace, and keeps it. Its arguments are the name, the address and the binary. It undoes the
/// settings that the lab makes for backends: a guide must not depend on them.
const BOOT: &str = r#"
echo "$1" > /proc/sys/kernel/hostname
ip address flush dev eth0 scope global
ip address add "$2/24" dev eth0
for setting in ipv4/conf/all/arp_ignore ipv4/conf/all/arp_announce; do
    echo 0 > /proc/sys/net/$setting
done
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/lib
mount -t bpf bpf /sys/fs/bpf
mkdir /run/bin /run/etc /run/home /run/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work overlay /etc
mkdir -p /etc/redirector
mount -t tmpfs -o mode=755 tmpfs /etc/redirector
ln -s "$3" /run/bin/redirector
exec sleep infinity
"#;

impl Lab {
    /// Turns a host of the lab into a host of a guide.
    pub fn boot_guide_host(&self, host: &GuideHost) -> Result<()> {
        let mut boot = self.host(host.lab_host)?.command("unshare");
        boot.args(["--mount", "--uts", "sh", "-ec", BOOT, "boot", host.name, host.address]);
        boot.arg(binary()?.canonicalize()?);
        let keeper = self.spawn(host.lab_host, host.name, boot)?;
        let program = format!("/proc/{}/comm", keeper.pid);
        keeper.wait_until("it has booted", || Ok(fs::read_to_string(&program)? == "sleep\n"))
    }

    /// Returns those of [`GUIDE_HOSTS`] that this lab has.
    pub(super) fn guide_hosts(&self) -> Vec<GuideHost> {
        GUIDE_HOSTS.into_iter().filter(|host| self.keeper(host).is_ok()).collect()
    }

    /// Returns a command that runs on a host of a guide, in an empty home directory.
    pub fn guide_command(&self, host: &GuideHost, program: impl AsRef<OsStr>) -> Result<Command> {
        let path = env::var("PATH").context("cannot read PATH")?;
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.keeper(host)?.pid.to_string(), "--net", "--mount", "--uts"]);
        command.args(["env", "--chdir=/run/home"]).arg(program);
        command.env_clear().env("PATH", format!("/run/bin:{path}")).env("HOME", "/run/home");
        Ok(command)
    }

    /// Returns a fault with the lab's names for the hosts of the guides.
    pub(super) fn with_lab_names(&self, mut fault: Fault) -> Fault {
        for GuideHost { name, lab_host, .. } in self.guide_hosts() {
            fault.target = fault.target.replace(name, lab_host);
            fault.argument = fault.argument.map(|hosts| hosts.replace(name, lab_host));
        }
        fault
    }

    /// Returns the name that the guides have for a host, or else the lab's own.
    pub(super) fn guide_name(&self, lab_host: &str) -> String {
        self.guide_hosts().iter().find(|host| host.lab_host == lab_host).map_or(lab_host, |host| host.name).to_owned()
    }

    /// Switches a node of a guide off: it is unreachable, and loses its processes and maps. Its files stay.
    pub(super) fn switch_off(&self, host: &GuideHost) -> Result<Instant> {
        let died = Fault::new(FaultKind::Cut, host.lab_host).inject(self)?;
        let keeper = self.keeper(host)?;
        let processes = processes_in(&namespace(&self.topology.name, host.lab_host))?;
        processes.iter().filter(|process| process.pid != keeper.pid).try_for_each(Process::kill)?;
        step::read(self.guide_command(host, "rm")?.args(["-rf", "/sys/fs/bpf/redirector", "/run/redirector"]))?;
        Ok(died)
    }

    /// Finds the agent that a reader has started on a host.
    pub(super) fn readers_agent(&self, lab_host: &str) -> Option<Process> {
        processes_in(&namespace(&self.topology.name, lab_host)).ok()?.into_iter().find(|process| {
            fs::read_to_string(format!("/proc/{}/cmdline", process.pid))
                .is_ok_and(|line| line.contains("redirector\0run\0"))
        })
    }

    /// Does the work of systemd: lets the agent run on each host that `init` or `join` has set up.
    pub(super) fn restart_guide_agents(&self) -> Result<()> {
        for host in self.guide_hosts() {
            if let Some(agent) = self.readers_agent(host.lab_host) {
                agent.signal(libc::SIGCONT);
                continue;
            }
            let mut unit = self.guide_command(&host, "sh")?;
            unit.args(["-c", "test -e /etc/redirector/node.toml && exec redirector run"]);
            self.spawn(host.lab_host, "unit", unit)?;
        }
        Ok(())
    }

    /// Returns the process that keeps a host's mounts and name.
    fn keeper(&self, host: &GuideHost) -> Result<Process> {
        self.process(&format!("{}-{}", host.lab_host, host.name))
    }
}
