//! Jumps of the wall clock by years must not affect a cluster, since decisions use only monotonic time.

use std::path::Path;
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};
use lab::testbed::Topology;

use crate::harness::consensus::{consensus_status, slot_tables_match};
use crate::harness::flows::wait_until_in_sync;
use crate::harness::traffic::{ensure_no_suspicions, finish_lossless};
use crate::harness::wall_clock::WallClock;
use crate::harness::{Cluster, all_service_kinds, wait_until};

/// Only these parts may read the wall clock: output for users such as the times in the history and of files,
/// validation of certificates, detection of clock steps, and the first incarnation of a node without a saved one.
#[test]
fn no_decision_reads_the_wall_clock() -> Result<()> {
    let for_users = [
        "crates/transport/src/pki/",
        "src/cli/",
        "src/api/trace/",
        "crates/base/src/wall_clock.rs",
        "crates/standby/src/files/calls.rs",
        "crates/cluster/src/raft/commands.rs",
    ];
    let for_the_agent = [
        "crates/transport/src/quic/clock.rs",
        "crates/transport/src/quic/identity.rs",
        "crates/health/src/host/collector.rs",
        "crates/agent/src/config/store.rs",
    ];
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("redirector");
    let mut folders = vec![root.clone()];
    let mut read = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            if path.extension().is_none_or(|ending| ending != "rs") {
                continue;
            }
            let text = fs::read_to_string(&path)?;
            let name = path.strip_prefix(&root)?.display().to_string();
            let reads = ["SystemTime::now", "EPOCH.elapsed", "CLOCK_REALTIME", "gettimeofday", "Utc::now", "now_utc"];
            let mut allowed = for_users.iter().chain(&for_the_agent);
            if reads.iter().any(|read| text.contains(read)) && !allowed.any(|allowed| name.starts_with(allowed)) {
                read.push(name);
            }
        }
    }
    ensure!(read.is_empty(), "the wall clock is read in {read:?}");
    Ok(())
}

mod long {
    use super::*;

    /// Returns whether the last line of an agent's log is from another year than `from`.
    fn has_jumped(cluster: &Cluster, node: &str, from: &str) -> Result<bool> {
        let log = cluster.lab.process(&format!("{node}-agent"))?.log_tail();
        Ok(log.lines().last().is_some_and(|line| !line.contains(from)))
    }

    #[test]
    fn jumps_of_the_wall_clock_affect_nothing() -> Result<()> {
        let topology = Topology::for_test("clock");
        let mut cluster = Cluster::without_agents(&topology, all_service_kinds(&topology, &["l2"]))?;
        let clock = WallClock::of(&cluster)?;
        cluster.lab.start_agents()?;
        let nodes = cluster.lab.nodes();
        let log = cluster.lab.process("n1-agent")?.log_tail();
        let year = log.lines().last().and_then(|line| line.find("20").map(|at| line[at..at + 5].to_owned()));
        let year = year.context("a line of the log with its time")?;
        let traffic = cluster.start_workload()?;
        for (round, years) in [30, -40].into_iter().enumerate() {
            clock.jump(years)?;
            // Interrupt the agents' connections, so that they verify certificates again.
            let group = ["n1", "n2"];
            cluster.lab.partition(&group, &["n3"], lab::testbed::Cut::Agents)?;
            thread::sleep(Duration::from_secs(7));
            ensure_no_suspicions(&cluster)?;
            cluster.lab.heal()?;
            wait_until_in_sync(&cluster)?;
            cluster.config.flow_timeouts.insert("udp".into(), format!("{}s", 60 + round));
            cluster.apply()?;
            wait_until("all nodes have applied the change", || slot_tables_match(&cluster))?;
            for node in &nodes {
                ensure!(has_jumped(&cluster, node, &year)?, "{node}'s clock did not jump by {years} years");
            }
        }
        ensure_no_suspicions(&cluster)?;
        finish_lossless(traffic)?;

        // A host without a clock battery starts in the past, and must join all the same. Its time for a confirmation goes on.
        cluster.run_ok("n1", &["apply", &cluster.file("n1"), "--revert-after", "10m"])?;
        let seconds_left = |node| consensus_status(&cluster, node)?["unconfirmed_s"].as_u64().context("no time runs");
        wait_until("some time has passed", || Ok(seconds_left("n2")? <= 597))?;
        clock.jump(-41)?;
        cluster.restart_agent("n2")?;
        wait_until_in_sync(&cluster)?;
        ensure!(seconds_left("n1")? + 2 >= seconds_left("n2")?, "the time has started again");
        cluster.run_ok("n1", &["apply", "--confirm"])?;
        cluster.lab.wait_until_healthy()
    }
}
