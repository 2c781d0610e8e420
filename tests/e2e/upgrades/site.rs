//! A cluster whose hosts have an installed binary that a test can replace, and its clients.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use lab::testbed::{Config, Lab, Process, Topology, binary};
use lab::traffic::{HTTP_PORT, Pattern};
use lab::workload::Workload;
use redirector::api::Client;
use redirector_object::OBJECT;
use redirector_status::upgrade::{MemberStep, UpgradeStatus};
use xtask::step;

use crate::harness::traffic::ensure_unbroken;
use crate::harness::{Cluster, output_text, wait_at_most, wait_until};

/// What the scripts of [`Site::script`] do instead of running an agent.
pub(super) const CRASH: &str = "ulimit -c 0; kill -SEGV $$";
pub(super) const HANG: &str = "exec sleep 600";

/// Time limit for a whole upgrade, on a busy machine too.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(600);

const IDLE_CONNECTIONS: usize = 64;

pub(super) struct Site {
    pub(super) cluster: Cluster,
    /// The binary with which it was started.
    pub(super) old: PathBuf,
    /// The hosts of nodes and witness, with the process that was started on each.
    members: Vec<(String, Process)>,
}

impl Site {
    /// Starts a cluster whose nodes hold the VIPs.
    pub(super) fn up(topology: &Topology, config: Config) -> Result<Self> {
        let cluster = Cluster::without_agents(topology, config.with_holders())?;
        cluster.lab.route_vips_on_link()?;
        Self::of(cluster)
    }

    /// Installs the program under test, and starts the agents. It is stripped as in a package, since agents copy it.
    pub(super) fn of(cluster: Cluster) -> Result<Self> {
        let lab = &cluster.lab;
        let has_witness = cluster.config.has_witness;
        let old = lab.directory().join("redirector-old");
        step::run(Command::new("strip").arg("-o").arg(&old).arg(binary()?))?;
        let hosts: Vec<String> = lab.nodes().into_iter().chain(has_witness.then(|| Lab::WITNESS_HOST.into())).collect();
        hosts.iter().try_for_each(|host| lab.install(host, &old))?;
        if has_witness {
            lab.start_witness()?;
        }
        lab.start_agents()?;
        let member = |host: String| lab.process(&format!("{host}-agent")).map(|process| (host, process));
        let members = hosts.into_iter().map(member).collect::<Result<_>>()?;
        Ok(Self { cluster, old, members })
    }

    /// Returns a copy of the old binary whose BPF object differs in an unused byte, so that it replaces all programs.
    pub(super) fn copy_of_old(&self) -> Result<PathBuf> {
        /// The last byte of the padding in an ELF header's identification.
        const PADDING: usize = 15;
        let mut content = fs::read(&self.old)?;
        let object = memchr::memmem::find(&content, &OBJECT[..64]).context("the binary has another BPF object")?;
        content[object + PADDING] ^= 1;
        let copy = self.old.with_file_name("redirector-copy");
        fs::write(&copy, content)?;
        fs::set_permissions(&copy, Permissions::from_mode(0o755))?;
        Ok(copy)
    }

    /// Returns a program that is `good` for all commands, and so passes its check. Only its agent does `fault`.
    pub(super) fn script(&self, name: &str, good: &Path, fault: &str) -> Result<PathBuf> {
        self.wrapper(name, good, &format!("if [ \"$1\" = run ]; then {fault}; fi"))
    }

    /// Returns a program that runs a line of the shell, and then `good`.
    pub(super) fn wrapper(&self, name: &str, good: &Path, line: &str) -> Result<PathBuf> {
        let text = format!("#!/bin/sh\n{line}\nexec '{}' \"$@\"\n", good.display());
        let script = self.cluster.lab.write_file(&format!("redirector-{name}"), &text)?;
        fs::set_permissions(&script, Permissions::from_mode(0o755))?;
        Ok(script)
    }

    pub(super) fn install(&self, program: &Path) -> Result<()> {
        self.members.iter().try_for_each(|(host, _)| self.cluster.lab.install(host, program))
    }

    /// Runs an upgrade that must succeed, and returns its output.
    pub(super) fn upgrade(&self, at: &str, flags: &[&str]) -> Result<String> {
        let output = self.cluster.run_ok(at, &upgrade_with(flags))?;
        println!("{output}");
        Ok(output)
    }

    /// Installs a program, and checks that the upgrade stops for this reason. No member may keep it.
    pub(super) fn ensure_caught(&self, program: &Path, flags: &[&str], reason: &str) -> Result<()> {
        self.install(program)?;
        let output = self.cluster.run("n1", &upgrade_with(flags))?;
        let text = output_text(&output);
        println!("{text}\n");
        ensure!(output.status.code() == Some(1) && text.contains(reason), "{text}");
        // A busy agent responds with an older state.
        let status = self.wait_for("n1", "the status has the failure", |status| {
            !status.is_active && status.failure.as_ref().is_some_and(|failure| failure.contains(reason))
        })?;
        ensure!(status.done() == 0, "{status:?}");
        self.ensure_all_run(&self.old)
    }

    /// Starts a command in the background.
    pub(super) fn start(&self, at: &str, arguments: &[&str]) -> Result<Process> {
        let lab = &self.cluster.lab;
        lab.spawn(at, "upgrade", lab.redirector(at, arguments)?)
    }

    pub(super) fn status(&self, node: &str) -> Result<UpgradeStatus> {
        let socket = self.cluster.lab.directory().join(format!("{node}/run/{node}.sock"));
        Ok(Client::new(socket).get("/v1/upgrade")?)
    }

    /// Waits until a node shows a status that fits. Its agent may restart in that time.
    pub(super) fn wait_for(
        &self,
        by: &str,
        what: &str,
        fits: impl Fn(&UpgradeStatus) -> bool,
    ) -> Result<UpgradeStatus> {
        let mut last = None;
        let waited = wait_at_most(UPGRADE_TIMEOUT, what, || {
            last = self.status(by).ok();
            Ok(last.as_ref().is_some_and(&fits))
        });
        waited.with_context(|| format!("{by} shows {last:?}"))?;
        last.context("no status")
    }

    /// Waits until a member takes this step, and returns its name.
    pub(super) fn wait_for_step(&self, by: &str, step: MemberStep) -> Result<String> {
        let takes_it = |status: &UpgradeStatus| status.in_turn().is_some_and(|member| member.step == step);
        let status = self.wait_for(by, &format!("a member {}", step.describe()), takes_it)?;
        Ok(status.in_turn().context("no turn")?.name.clone())
    }

    pub(super) fn wait_for_end(&self, by: &str) -> Result<UpgradeStatus> {
        self.wait_for(by, "the upgrade ends", |status| !status.members.is_empty() && !status.is_active)
    }

    /// Checks that the processes of the start still run, now with this program.
    pub(super) fn ensure_all_run(&self, program: &Path) -> Result<()> {
        self.members.iter().try_for_each(|(_, process)| ensure_program(process, program))
    }

    /// Checks the program of the process that was last started on a host.
    pub(super) fn ensure_runs(&self, host: &str, program: &Path) -> Result<()> {
        ensure_program(&self.cluster.lab.process(&format!("{host}-agent"))?, program)
    }
}

/// Returns the arguments of an upgrade. Unless the flags differ, it watches briefly, and has time for a busy machine.
pub(super) fn upgrade_with<'a>(flags: &[&'a str]) -> Vec<&'a str> {
    let usual = [["--watch", "1s"], ["--timeout", "5m"]].into_iter().filter(|[flag, _]| !flags.contains(flag));
    ["upgrade"].into_iter().chain(usual.flatten()).chain(flags.iter().copied()).collect()
}

fn ensure_program(process: &Process, program: &Path) -> Result<()> {
    ensure!(process.alive(), "{} has ended", process.label);
    let is_same = fs::read(format!("/proc/{}/exe", process.pid))? == fs::read(program)?;
    ensure!(is_same, "{} does not run {}", process.label, program.display());
    Ok(())
}

/// Starts busy and idle connections to all services, and a stream of datagrams.
pub(super) fn start_clients(cluster: &Cluster) -> Result<Workload> {
    let mut clients = cluster.start_workload()?;
    clients.idle.start_flows(Pattern::Idle, &cluster.config.targets(HTTP_PORT), IDLE_CONNECTIONS)?;
    ensure_idle_on_all_backends(&mut clients)?;
    wait_until("the connections are busy", || Ok(clients.is_warmed_up()))?;
    Ok(clients)
}

fn ensure_idle_on_all_backends(clients: &mut Workload) -> Result<()> {
    let mut found = BTreeSet::new();
    for one in clients.idle.collect() {
        found.insert(one.result.map_err(|error| anyhow!("an idle connection to {} broke: {error}", one.target))?);
    }
    ensure!(found.iter().eq(["b1", "b2", "b3"]), "the connections are on {found:?}");
    Ok(())
}

/// Ends the clients, and checks that no connection broke and no flow changed its backend.
pub(super) fn ensure_undisturbed(mut clients: Workload) -> Result<()> {
    ensure_idle_on_all_backends(&mut clients)?;
    let (stream, long) = clients.finish()?;
    println!(
        "{} of {} busy and 0 of {IDLE_CONNECTIONS} idle connections broke; longest wait {} ms; {} of {} datagrams lost",
        long.broken,
        long.opened,
        long.wait_max_us / 1000,
        stream.lost,
        stream.sent
    );
    ensure_unbroken(&long)?;
    ensure!(stream.moved == 0 && stream.wrong == 0, "{stream:#?}");
    Ok(())
}
