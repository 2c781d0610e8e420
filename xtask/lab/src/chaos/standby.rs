//! `--site standby`: PostgreSQL in the replicated directory of a standby group, on two nodes with a witness.
//!
//! After each episode the group must become redundant without an operator, and have every acknowledged write.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use fastrand::Rng;
use xtask::step;

use super::results::{Origin, Results};
use super::verdict::Verdict;
use crate::testbed::{Fault, FaultKind, GROUP, GroupOptions, GroupSite, HostProfile, Lab, postgres, retry};
use crate::traffic::writers::Writers;
use crate::traffic::{POSTGRES_PORT, PostgresSession};

const WRITERS: usize = 4;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Writes that must be acknowledged before the faults, and after them. So a saved image lacks some.
const PROGRESS_WRITES: usize = 50;

pub(super) fn run_round(seed: u64, round: u64, results: &mut Results) -> Result<()> {
    let mut random = Rng::with_seed(seed << 32 ^ round);
    println!("round {round}: PostgreSQL on 2 nodes and a witness");
    let site = GroupSite::up("chaos", GroupOptions { tcp_port: Some(POSTGRES_PORT), ..GroupOptions::default() })?;
    site.lab.apply_profiles(&HostProfile::draw(!random.get_seed()), &[POSTGRES_PORT])?;
    site.lab.reload_network_managers()?;
    create_database(&site, "n1")?;
    start_supervisors(&site)?;
    site.wait_until_redundant()?;
    let writers = retry(|| site.lab.client().run(|| Writers::start(site.target, WRITERS))?)?;

    let replay = format!("chaos --site standby --seed {seed} --round {round}");
    let origin = Origin { lab: &site.lab, logs: format!("chaos/standby-{seed}-{round}"), replay };
    for faults in draw(&mut random) {
        let names = faults.iter().map(ToString::to_string).collect::<Vec<_>>().join(" + ");
        let outcome = run_episode(&site, &writers, &faults, &mut random);
        let has_failed = outcome.is_err();
        results.record(&origin, names, outcome.map(|line| Verdict { summary: vec![line], ..Verdict::default() }))?;
        // Later episodes would report the same loss again.
        if has_failed {
            break;
        }
    }
    Ok(())
}

/// Returns the faults of each episode. All leave one copy with every acknowledged write.
fn draw(random: &mut Rng) -> Vec<Vec<Fault>> {
    let mut on_node = |kind| Fault::new(kind, if random.bool() { "n1" } else { "n2" });
    let blackout = Fault::new(FaultKind::Blackout, "all");
    let witness = Fault::new(FaultKind::KillWitness, Lab::WITNESS_HOST);
    let isolation = on_node(FaultKind::Partition);
    let others = format!("{},{}", GroupSite::other(&isolation.target), Lab::WITNESS_HOST);
    let mut episodes = vec![
        vec![Fault::new(FaultKind::Switchover, GROUP)],
        vec![on_node(FaultKind::PartitionFromOne)],
        vec![isolation.with(others)],
        vec![on_node(FaultKind::PowerCut)],
        vec![on_node(FaultKind::OlderDisk)],
        vec![blackout.clone(), witness],
        vec![blackout, on_node(FaultKind::OlderDisk)],
    ];
    random.shuffle(&mut episodes);
    episodes
}

/// Injects faults and heals them. Returns what they have cost, in one line.
fn run_episode(site: &GroupSite, writers: &Writers, faults: &[Fault], random: &mut Rng) -> Result<String> {
    let lab = &site.lab;
    let older = faults.iter().find(|fault| fault.kind == FaultKind::OlderDisk).map(|fault| &fault.target);
    if let Some(node) = older {
        lab.save_disk(node)?;
    }
    wait_for_writes(writers)?;
    thread::sleep(Duration::from_millis(random.u64(..1_000)));
    site.wait_until_redundant()?;
    // With SIGTERM as its stop signal, PostgreSQL would wait for this client.
    let _idle = retry(|| lab.client().run(|| PostgresSession::open(site.target, CONNECT_TIMEOUT))?)?;

    for fault in faults {
        fault.inject(lab).with_context(|| format!("cannot inject `{fault}`"))?;
    }
    // With the witness, this node has a quorum while the good copy is still off.
    if let Some(node) = older {
        lab.boot(node)?;
        supervise(site, node)?;
    }
    thread::sleep(Duration::from_millis(random.u64(2_000..6_000)));

    let healing = Instant::now();
    lab.heal()?;
    faults.iter().try_for_each(|fault| fault.undo(lab))?;
    start_supervisors(site)?;
    site.wait_until_redundant()?;
    let recovery = healing.elapsed();
    let untidy = lab.nodes().into_iter().find(|node| site.storage(node).join("set-aside").exists());
    ensure!(untidy.is_none(), "{untidy:?} has set files aside, which an operator must delete");

    wait_for_writes(writers)?;
    let report = retry(|| lab.client().run(|| writers.check())?)?;
    let lost = report.lost.len();
    let all = report.acknowledged;
    ensure!(lost == 0, "{lost} of {all} acknowledged writes are lost; the first has the id {}", report.lost[0]);
    Ok(format!(
        "all {all} writes kept, longest gap {:.1} s, redundant {:.0} s after healing",
        report.longest_gap.as_secs_f64(),
        recovery.as_secs_f64()
    ))
}

fn wait_for_writes(writers: &Writers) -> Result<()> {
    let goal = writers.acknowledged() + PROGRESS_WRITES;
    retry(|| {
        ensure!(writers.acknowledged() >= goal, "the database takes no writes");
        Ok(())
    })
}

/// Puts a new database among the plain files of a node, as an operator does with existing data.
fn create_database(site: &GroupSite, node: &str) -> Result<()> {
    // The user may not enter the storage.
    let new = site.lab.create_database(node)?;
    let files = site.storage(node).join("files");
    step::run(Command::new("install").arg("-d").arg(&files))?;
    step::run(Command::new("mv").arg(&new).arg(files.join("db")))?;
    step::run(Command::new("sync").arg("--file-system").arg(&files))
}

/// Starts the supervisors that do not run, as systemd would.
fn start_supervisors(site: &GroupSite) -> Result<()> {
    let has_ended = |node: &String| !site.supervisor(node).is_ok_and(|supervisor| supervisor.alive());
    site.lab.nodes().into_iter().filter(has_ended).try_for_each(|node| supervise(site, &node))
}

fn supervise(site: &GroupSite, node: &str) -> Result<()> {
    let directory = site.path(node, "mount").display().to_string();
    let postgres = postgres::server_command_line(&site.path(node, "mount").join("db"))?;
    let command: Vec<&str> = postgres.iter().map(String::as_str).collect();
    site.supervise(node, &["--directory", &directory, "--kill-signal", "SIGINT"], &command).map(drop)
}
