//! Ordinary failures need no operator, and the advice for the others is right.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{GROUP, GroupOptions, GroupSite};

use crate::harness::wait_until;
use crate::standby::copies::{set_aside, status, wait_for_role};
use crate::standby::files::{ensure_equal_copies, mount, plain, shell, start, write_synced};
use crate::standby::{BOTH, heal, run_ok, stop, wait_for_problem, with_site};

/// Adds a row, and ends without a checkpoint. So the row is only in the WAL.
const INSERT: &str = "sqlite3 db '.dbconfig no_ckpt_on_close on' 'insert into t values (1)'";

fn odd_files_and_unfinished_writes_need_no_operator(site: &GroupSite) -> Result<()> {
    let (active, _) = site.wait_until_redundant()?;
    let here = mount(site, &active);
    shell(&here, &format!("mkdir -p deep/{}; echo old >linked; sync linked", format!("{:040}/", 0).repeat(120)))?;
    BOTH.iter().try_for_each(|node| shell(&site.storage(node), "cp -al files/linked backup").map(drop))?;
    write_synced(&here.join("linked"), b"new")?;
    write_synced(&here.join("table"), &[1; 100_000])?;
    File::options().write(true).open(here.join("table"))?.write_all_at(b"unfinished", 0)?;
    // Only one disk has this write.
    File::open(plain(site, &active).join("table"))?.sync_all()?;

    site.lab.cut_all_power()?;
    let (active, _) = heal(site, |node| start(site, node))?;
    wait_until("all is well", || Ok(status(site, &active)?.contains("all is well")))?;
    ensure!(shell(&mount(site, &active), "cat linked; find deep | wc -l")?.trim() == "new121");
    ensure_equal_copies(site)
}

fn file_in_the_mount_point_is_reported_and_kept(site: &GroupSite) -> Result<()> {
    let (active, _) = site.wait_until_redundant()?;
    let standby = GroupSite::other(&active);
    let stray = mount(site, standby).join("linked");
    stop(site, standby)?;
    fs::write(&stray, "stray")?;
    start(site, standby)?;
    wait_for_role(site, standby, "standby")?;
    wait_for_problem(site, &active, &["the mount hides other files"])?;
    ensure!(fs::read(&stray)? == b"new");

    stop(site, standby)?;
    ensure!(fs::read(&stray)? == b"stray");
    fs::remove_file(stray)?;
    heal(site, |node| start(site, node)).map(drop)
}

fn removed_group_comes_back_with_its_data(site: &GroupSite) -> Result<()> {
    site.wait_until_redundant()?;
    let older = site.lab.write_file("older.toml", "[shedding]\ncount_softirq = false\n")?.display().to_string();
    let refusal = run_ok(site, "n1", &["apply", &older]).err().context("the older file is applied")?.to_string();
    ensure!(refusal.contains(&format!("standby group {GROUP} stops")), "{refusal}");
    run_ok(site, "n1", &["apply", &older, "--force"])?;
    wait_until("no instance is active", || {
        Ok(BOTH.iter().all(|node| fs::write(mount(site, node).join("late"), "").is_err()))
    })?;

    run_ok(site, "n1", &["rollback"])?;
    let (active, _) = site.wait_until_redundant()?;
    ensure!(fs::read(mount(site, &active).join("linked"))? == b"new");
    Ok(())
}

fn supervisor_ends_without_its_mount(site: &GroupSite) -> Result<()> {
    let (active, token) = site.wait_until_redundant()?;
    let here = mount(site, &active);
    shell(&here, &format!("touch -d @{} linked; umount --lazy {}", i64::MIN, here.display()))?;
    site.wait_until_active(GroupSite::other(&active), token)?;
    wait_until("the supervisor ends", || Ok(!site.supervisor(&active)?.alive()))?;
    heal(site, |node| start(site, node)).map(drop)
}

fn damaged_journal_is_reported_and_a_wrong_choice_keeps_the_database(site: &GroupSite) -> Result<()> {
    let (newer, _) = site.wait_until_redundant()?;
    let stale = GroupSite::other(&newer);
    shell(&mount(site, &newer), "sqlite3 db 'pragma journal_mode = wal; create table t (x)'")?;
    stop(site, stale)?;
    (0..3).try_for_each(|_| shell(&mount(site, &newer), INSERT).map(drop))?;
    stop(site, &newer)?;
    shell(&site.storage(&newer), "truncate --size 300 manifest/journal")?;

    for node in BOTH {
        let flags = ["--checkpoints", "--directory", &mount(site, node).display().to_string()];
        site.supervise(node, &flags, &["sleep", "1000"])?;
    }
    let loss = format!("{stale} --force` loses the checkpoints");
    wait_for_problem(site, stale, &[&format!("{newer} had all changes"), "journal", &loss, "while it was stale"])?;
    let advice = status(site, stale)?;
    ensure!(!advice.contains("no synced file") && !advice.contains("has the newest"), "{advice}");

    run_ok(site, stale, &["move", GROUP, stale, "--force"])?;
    wait_for_role(site, &newer, "standby")?;
    let rows = shell(&set_aside(site, &newer)?[0], "sqlite3 db 'select count(*) from t'")?;
    ensure!(rows.trim() == "3", "{rows} rows were set aside");
    ensure_equal_copies(site)
}

#[test]
fn group_comes_back_and_no_advice_destroys_data() -> Result<()> {
    with_site("recovery", GroupOptions::default(), |site| {
        heal(site, |node| start(site, node))?;
        odd_files_and_unfinished_writes_need_no_operator(site).context("a power cut")?;
        file_in_the_mount_point_is_reported_and_kept(site).context("a stray file")?;
        removed_group_comes_back_with_its_data(site).context("a rollback")?;
        supervisor_ends_without_its_mount(site).context("a lost mount")?;
        damaged_journal_is_reported_and_a_wrong_choice_keeps_the_database(site).context("a damaged journal")
    })
}

#[test]
fn failover_does_not_wait_for_a_writer_on_a_dead_disk() -> Result<()> {
    with_site("hungwriter", GroupOptions::default(), |site| {
        let (active, token) = heal(site, |node| {
            let directory = mount(site, node).display().to_string();
            let script = format!("for _ in $(seq 10000); do echo line >>{directory}/log; sleep 0.05; done");
            site.supervise(node, &["--directory", &directory, "--timeout-stop", "10m"], &["sh", "-c", &script])
                .map(drop)
        })?;
        site.lab.freeze(&active)?;
        let promoted = site.wait_until_active(GroupSite::other(&active), token);
        site.lab.thaw(&active)?;
        promoted.and_then(|_| site.wait_until_redundant()).map(drop)
    })
}
