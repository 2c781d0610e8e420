//! Signals during the start of a program, and programs that end too early.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Lab, Process, Topology};
use lab::traffic::{HTTP_PORT, fetch};

use crate::harness::{Cluster, REPLY_TIMEOUT, wait_until};

/// Starts `redirector ARGS` on a host. Returns when it has started to load its BPF programs, which takes a while.
fn start(cluster: &Cluster, host: &str, name: &str, args: &[&str], pins: &str) -> Result<Process> {
    let process = cluster.lab.spawn(host, name, cluster.lab.redirector(host, args)?)?;
    wait_until(&format!("{host}-{name} loads its programs"), || {
        ensure!(process.alive(), "{host}-{name} has ended: {}", process.log_tail());
        let entries = Path::new("/sys/fs/bpf").read_dir()?;
        Ok(entries.flatten().any(|entry| entry.file_name().to_string_lossy().starts_with(pins)))
    })?;
    Ok(process)
}

#[test]
fn signals_are_handled_while_a_program_starts() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("early") };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    let pins = cluster.lab.host("n1")?.namespace().to_owned();

    let agent = start(&cluster, "n1", "agent", &["run"], &pins)?;
    agent.signal(libc::SIGHUP);
    let file = cluster.file("n1");
    wait_until("the agent runs after SIGHUP", || {
        ensure!(agent.alive(), "the agent ended after SIGHUP: {}", agent.log_tail());
        Ok(cluster.run("n1", &["apply", "--dry-run", &file])?.status.success())
    })?;
    wait_until("the agent rereads its file", || Ok(agent.log_tail().contains("configuration reloaded")))?;
    agent.stop()?;
    cluster.run_ok("n1", &["unload"])?;

    let agent = start(&cluster, "n1", "agent", &["run"], &pins)?;
    let written = cluster.log("n1-agent")?.len();
    agent.signal(libc::SIGTERM);
    wait_until("the agent ends", || Ok(!agent.alive()))?;
    let log = cluster.log("n1-agent")?.split_off(written);
    ensure!(log.contains("SIGTERM") && log.contains("the data plane keeps forwarding"), "{log}");
    // The data plane must be complete: its program is attached, and the next agent adopts it.
    let program = cluster.program("n1")?.context("no program is attached")?;
    cluster.lab.start_agent("n1")?;
    ensure!(cluster.program("n1")? == Some(program), "the program was not adopted");
    let vip = cluster.config.targets(HTTP_PORT)[0];
    cluster.lab.client().run(|| fetch(vip, "/", None, REPLY_TIMEOUT))??;
    decap_that_ends_while_starting_leaves_nothing(&cluster)
}

fn decap_that_ends_while_starting_leaves_nothing(cluster: &Cluster) -> Result<()> {
    cluster.lab.process("b1-decap")?.stop()?;
    let host = cluster.lab.host("b1")?;
    let pins = format!("redirector-decap-{}-", fs::metadata(Path::new("/run/netns").join(host.namespace()))?.ino());
    for signal in [libc::SIGTERM, libc::SIGINT] {
        let decap = start(cluster, "b1", "decap", &["run", "--decap"], &pins)?;
        decap.signal(signal);
        wait_until("the decapsulator ends", || Ok(!decap.alive()))?;
        let log = decap.log_tail();
        ensure!(log.ends_with("its program is detached"), "{log}");
        ensure!(cluster.program("b1")?.is_none(), "its program is still attached");
        let left: Vec<_> = Path::new("/sys/fs/bpf").read_dir()?.flatten().map(|entry| entry.file_name()).collect();
        ensure!(!left.iter().any(|name| name.to_string_lossy().starts_with(&pins)), "pins remain: {left:?}");
    }
    Ok(())
}

mod long {
    use super::*;

    /// If a program ends while the lab waits for the cluster, the error must show its end, not that another one is not
    /// ready.
    #[test]
    fn error_names_the_program_that_ended_and_why() -> Result<()> {
        let topology = Topology { nodes: 2, backends: 1, ..Topology::for_test("ended") };
        let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
        let file = cluster.lab.config_file("n2");
        let good = fs::read_to_string(&file)?;
        fs::write(&file, format!("{good}\n[nonsense]\n"))?;
        let error = format!("{:#}", cluster.lab.start_agents().err().context("an agent accepted an invalid file")?);
        ensure!(error.contains("n2-agent has ended (exit status 1)") && error.contains("nonsense"), "{error}");
        fs::write(&file, good)?;

        cluster.lab.process("n1-agent")?.stop()?;
        cluster.lab.start_agents()?;
        cluster.lab.process("n2-agent")?.signal(libc::SIGKILL);
        wait_until("n1 sees n2 without agent", || is_n2_not_alive(&cluster.lab))?;
        let error =
            format!("{:#}", cluster.lab.wait_until_healthy().err().context("a cluster without an agent is healthy")?);
        ensure!(error.contains("n2-agent has ended (killed by signal 9)"), "{error}");
        Ok(())
    }

    fn is_n2_not_alive(lab: &Lab) -> Result<bool> {
        Ok(lab.node_views("n1")?.iter().any(|node| node.name == "n2" && node.state != "alive"))
    }
}
