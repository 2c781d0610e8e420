//! Checkpoints by the Rust client and by curl, below a program that stands by hot with hooks.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use lab::testbed::{Cut, GROUP, GroupOptions, GroupSite};
use redirector_client::{Change, Client, Error, Event, Mode};
use xtask::step;

use super::{heal, run, run_ok, wait_for_problem, with_site};
use crate::harness::{output_text, wait_until};

/// The hooks write to a file of the lab. The fence hook fails until another file exists.
fn start(site: &GroupSite, node: &str) -> Result<()> {
    let lab = site.lab.directory().display();
    let [promote, demote] =
        ["promote $REDIRECTOR_TOKEN", "demote"].map(|what| format!("echo {node} {what} >>{lab}/hooks"));
    let fence = format!("test -e {lab}/is-fenced && echo {node} fence $REDIRECTOR_FENCE >>{lab}/hooks");
    let flags = ["--checkpoints", "--promote", &promote, "--demote", &demote, "--fence", &fence];
    site.supervise(node, &flags, &["sleep", "1000"]).map(drop)
}

fn curl(site: &GroupSite, node: &str, path: &str, args: &[&str]) -> Result<String> {
    let mut curl = Command::new("curl");
    step::read(
        curl.args(["-sS", "--max-time", "60", "--unix-socket"])
            .arg(site.socket(node))
            .args(args)
            .arg(format!("http://localhost{path}")),
    )
}

fn is_refused<T>(result: Result<T, Error>, expected: u16, words: &str) -> bool {
    matches!(result, Err(Error::Refused { status, reason }) if status == expected && reason.contains(words))
}

#[test]
fn commits_survive_and_a_stale_standby_needs_force() -> Result<()> {
    with_site("commits", GroupOptions::default(), |site| {
        let (first, token) = heal(site, |node| start(site, node))?;
        let second = GroupSite::other(&first);
        let first = &*first;
        commits_reach_the_standby(site, first, second)?;

        let mut one = Client::new(site.socket(first));
        let mut other = Client::new(site.socket(second));
        one.put("timed", b"last", Mode::Timed)?;
        run_ok(site, second, &["move", GROUP])?;
        let (_, second_token) = site.wait_until_redundant()?;
        ensure!(other.get("timed")?.is_some_and(|data| data == b"last"), "the switchover has lost a timed commit");

        // Both still reach the witness. The commit returns when the cluster knows that the standby is stale.
        site.lab.partition(&[first], &[second], Cut::BothWays)?;
        commit(site, second, "missed")?;
        site.lab.cut_power(second)?;
        wait_for_problem(site, first, &["group-down: app", &format!("{first} may have missed changes")])?;
        let refusal = output_text(&run(site, first, &["move", GROUP, first])?);
        ensure!(refusal.contains("nothing was changed"), "{refusal}");
        site.lab.heal()?;
        start(site, second)?;
        let both = [first, second].map(|node| format!("{node} may have missed changes"));
        wait_for_problem(site, first, &["group-down: app", &both[0], &both[1]])?;
        ensure!(site.group(first)?.0 == second_token, "a stale instance was promoted");

        site.lab.spawn(first, "force", site.lab.redirector(first, &["move", GROUP, first, "--force"])?)?;
        wait_for_problem(site, first, &["the hook --fence has failed"])?;
        site.lab.write_file("is-fenced", "")?;
        let forced = site.wait_until_active(first, second_token)?;
        site.wait_until_redundant()?;
        ensure!(Client::new(site.socket(second)).sections()?.keys().eq(["call/2", "timed"]), "{:?}", one.sections());
        let hooks = fs::read_to_string(site.lab.directory().join("hooks"))?;
        let expected = format!(
            "{first} promote {token}\n{first} demote\n{second} promote {second_token}\n{second} demote\n{first} fence {second}\n{first} promote {forced}\n"
        );
        ensure!(hooks == expected, "{hooks}");
        Ok(())
    })
}

/// Makes a synchronous commit, with a time limit.
pub(super) fn commit(site: &GroupSite, node: &str, name: &str) -> Result<()> {
    curl(site, node, &format!("/sections/{name}"), &["--fail-with-body", "-X", "PUT", "-d", "x"]).map(drop)
}

fn commits_reach_the_standby(site: &GroupSite, active: &str, standby: &str) -> Result<()> {
    let mut writer = Client::new(site.socket(active));
    let mut reader = Client::new(site.socket(standby));
    let mut events = reader.watch()?;
    ensure!(events.next().transpose()? == Some(Event::State { sections: Vec::new() }));
    curl(site, active, "/sections/call/1", &["-X", "PUT", "--data-binary", "ringing"])?;
    ensure!(curl(site, standby, "/sections/call/1", &[])? == "ringing", "the standby lacks a synchronous commit");
    ensure!(events.next().transpose()? == Some(Event::Changes { changes: vec![Change::put("call/1", b"ringing")] }));
    curl(
        site,
        active,
        "/commit",
        &["-d", r#"[{"name": "call/1", "data": null}, {"name": "call/2", "data": "dXA="}]"#],
    )?;
    let changes = vec![Change::delete("call/1"), Change::put("call/2", b"up")];
    ensure!(events.next().transpose()? == Some(Event::Changes { changes }));
    writer.put("timed", b"first", Mode::Timed)?;
    wait_until("the timed commit arrives", || Ok(reader.get("timed")?.is_some()))?;
    ensure!(reader.get("call/1")?.is_none() && reader.sections()? == writer.sections()?);
    ensure!(is_refused(reader.put("a", b"", Mode::Sync), 409, "not active"));
    ensure!(is_refused(writer.put("a", &vec![0; (1 << 20) + 1], Mode::Sync), 413, "the limit is 1048576"));
    // This is more than the HTTP library accepts by default. Only a request that was read can get status 409.
    let large = ["a", "b"].map(|name| Change::put(name, &vec![0; 1 << 20]));
    ensure!(is_refused(reader.commit(&large, Mode::Sync), 409, "not active"));
    let damaged = curl(site, active, "/sections/a", &["-X", "PUT", "-H", "crc32c: 1", "-d", "x"])?;
    ensure!(damaged.contains("does not match the checksum"), "{damaged}");
    Ok(())
}
