//! The hosts of the guides, with the files and the clock of a stored state.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use lab::testbed::{GUIDE_HOSTS, GuideHost, Lab, Topology};
use serde_json::Value;
use tempfile::TempDir;

use crate::harness::wall_clock::WallClock;
use crate::harness::{WAIT_TIMEOUT, output_text, wait_at_most, wait_until};

/// 2020-01-02, shortly after the states were stored. Their certificates are valid then, and their history is recent.
pub(super) const DAY_AFTER: i64 = 1_577_923_200;

/// Defines `api`, as `api.md` does.
const API: &str =
    r#"api() { curl -sS --fail-with-body --unix-socket /run/redirector/"$(uname -n)".sock "http://localhost/v1/$@"; }"#;

pub(super) struct Hosts {
    pub(super) lab: Lab,
    clock_library: PathBuf,
    /// The hosts have their own `/run`, which hides the directory of the lab.
    _clock_directory: TempDir,
}

impl Hosts {
    /// Boots the nodes, both web servers and the client. The web servers have the VIPs with DSR.
    pub(super) fn boot(name: &str, nodes: u8) -> Result<Self> {
        let mut lab = Lab::up(&Topology { nodes, backends: 2, mtu: 1500, ..Topology::for_test(name) })?;
        for host in GUIDE_HOSTS.iter().filter(|host| lab.host(host.lab_host).is_ok()) {
            lab.boot_guide_host(host)?;
        }
        lab.serve()?;
        let clock_directory = tempfile::tempdir()?;
        let (clock, clock_library) = WallClock::build(clock_directory.path())?;
        clock.set(DAY_AFTER)?;

        let hosts = Self { lab, clock_library, _clock_directory: clock_directory };
        for server in ["web1", "web2"] {
            hosts.run(server, "redirector prepare-backend 192.0.2.10 192.0.2.14")?;
        }
        Ok(hosts)
    }

    /// Gives a host the files that are below `root`.
    pub(super) fn install(&self, host: &str, root: &Path) -> Result<()> {
        let copy = "cp etc/hosts /etc; cp -a etc/redirector /etc; cp -a var/lib/redirector /var/lib";
        self.run(host, &format!("cd '{}'; {copy}", root.display())).map(drop)
    }

    fn shell(&self, host: &str, script: &str) -> Result<Command> {
        let mut shell = self.lab.guide_command(guide_host(host)?, "sh")?;
        shell.env("LD_PRELOAD", &self.clock_library).args(["-ec", &format!("{API}\n{script}")]);
        Ok(shell)
    }

    /// Runs a script that must succeed, and returns its standard output.
    pub(super) fn run(&self, host: &str, script: &str) -> Result<String> {
        let output = self.shell(host, script)?.output()?;
        ensure!(output.status.success(), "`{script}` fails on {host}: {}", output_text(&output));
        Ok(String::from_utf8(output.stdout)?)
    }

    pub(super) fn json(&self, host: &str, script: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(host, script)?)?)
    }

    /// Runs a script that must fail, and returns all its output.
    pub(super) fn refusal(&self, host: &str, script: &str) -> Result<String> {
        let output = self.shell(host, script)?.output()?;
        ensure!(output.status.code() == Some(1), "`{script}` does not fail on {host}: {}", output_text(&output));
        Ok(output_text(&output))
    }

    /// Repeats a script until it succeeds. The limit allows for agents that start on a busy machine.
    pub(super) fn wait_for(&self, host: &str, script: &str) -> Result<()> {
        let mut last = Ok(String::new());
        let waited = wait_at_most(4 * WAIT_TIMEOUT, script, || {
            last = self.run(host, script);
            Ok(last.is_ok())
        });
        last.and(waited)
    }

    /// Waits until a VIP has led to each of these web servers, by their names in the lab.
    pub(super) fn wait_for_servers(&self, vip: &str, servers: &[&str]) -> Result<()> {
        let mut responses = String::new();
        wait_until(&format!("{vip} leads to {servers:?}"), || {
            responses += &output_text(&self.shell("client", &format!("curl -s --max-time 2 http://{vip}/"))?.output()?);
            Ok(servers.iter().all(|server| responses.contains(&format!("backend: {server}"))))
        })
    }

    /// Does what `systemctl start` would, but does not wait. These hosts have no systemd.
    pub(super) fn start(&self, host: &str, unit: &str) -> Result<()> {
        let script = match unit {
            "redirector" => "exec redirector run",
            "redirector-supervise@notes" => {
                self.wait_for(host, "api version")?;
                "exec redirector supervise --group notes --directory /run/notes -- sleep infinity"
            }
            _ => bail!("there is no unit {unit}"),
        };
        self.lab.spawn(guide_host(host)?.lab_host, label(unit), self.shell(host, script)?).map(drop)
    }

    /// Does what `systemctl stop` would. A supervisor may take seconds to hand over and to sync its files.
    pub(super) fn stop(&self, host: &str, unit: &str) -> Result<()> {
        let process = self.lab.process(&format!("{}-{}", guide_host(host)?.lab_host, label(unit)))?;
        process.signal(libc::SIGTERM);
        wait_at_most(4 * WAIT_TIMEOUT, &format!("{unit} ends on {host}"), || Ok(!process.alive()))
    }
}

fn guide_host(name: &str) -> Result<&'static GuideHost> {
    GUIDE_HOSTS.iter().find(|host| host.name == name).with_context(|| format!("there is no host {name}"))
}

fn label(unit: &str) -> &str {
    unit.split_once('@').map_or("agent", |(_, group)| group)
}
