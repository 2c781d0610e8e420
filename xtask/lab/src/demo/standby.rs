//! `cargo xtask demo standby`: the host of a call server dies under the calls of `sipp`.
//!
//! ```text
//! sipp ─ INVITE ─► VIP ─► active server ─ checkpoint ─► standby
//! sipp ─ BYE ────► VIP ───────────────────────────────► the standby, which is active by then
//! ```

use anyhow::{Context as _, Result, ensure};

use crate::testbed::{Disks, GroupOptions, GroupSite, Role};

const CALLS: usize = 100;

/// Length of a call. The host dies when the last one has begun.
const CALL_MS: u32 = 5_000;

/// What became of the calls.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    /// By the statistics of `sipp`.
    successful: usize,
    failed: usize,
    /// By the output of the server that was the standby.
    ended_on_standby: usize,
}

/// Runs the calls with checkpoints and without, with default settings.
pub fn run() -> Result<()> {
    let site = GroupSite::up("calls", GroupOptions { disks: Disks::None, ..GroupOptions::default() })?;
    println!("with checkpoints:");
    let outcome = kill_under_calls(&site, &[])?;
    ensure!(
        outcome == Outcome { successful: CALLS, failed: 0, ended_on_standby: CALLS },
        "calls were lost: {outcome:?}"
    );
    site.lab.heal()?;
    site.lab.wait_for_voters()?;
    println!("without checkpoints:");
    let outcome = kill_under_calls(&site, &["--no-checkpoints"])?;
    ensure!(
        outcome == Outcome { successful: 0, failed: CALLS, ended_on_standby: 0 },
        "calls have survived: {outcome:?}"
    );
    site.lab.down()
}

fn kill_under_calls(site: &GroupSite, arguments: &[&str]) -> Result<Outcome> {
    let (active, token) = restart_servers(site, arguments)?;
    let standby = GroupSite::other(&active);
    let count = |node: &str, state: &str| anyhow::Ok(site.output(node)?.matches(&format!(" is {state}\n")).count());
    let begun = count(&active, "talking")?;
    let ended = count(standby, "ended")?;
    println!("   {active} is active with token {token}, and {standby} stands by");

    let statistics = site.lab.directory().join(format!("sipp-{token}.csv"));
    let mut sipp = site.lab.client().command("sipp");
    sipp.args([
        &site.target.to_string(),
        "-sn",
        "uac",
        "-i",
        &Role::Client.v4().to_string(),
        "-d",
        &CALL_MS.to_string(),
    ]);
    let calls = &CALLS.to_string();
    sipp.args(["-m", calls, "-l", calls, "-r", calls]);
    sipp.args(["-nostdin", "-timeout", "60", "-trace_stat", "-stf"]).arg(&statistics);
    let sipp = site.lab.spawn("c1", "sipp", sipp)?;
    sipp.wait_until("all calls have begun", || Ok(count(&active, "talking")? - begun >= CALLS))?;
    site.lab.kill(&active)?;
    println!("   {CALLS} calls are up: {active} dies");
    println!("   {standby} is active with token {}", site.wait_until_active(standby, token)?);
    site.supervisor(standby)?.wait_until("all calls have ended", || Ok(!sipp.alive()))?;

    let statistics = std::fs::read_to_string(statistics).context("sipp has written no statistics")?;
    let successful = total(&statistics, "SuccessfulCall(C)")?;
    let failed = total(&statistics, "FailedCall(C)")?;
    let ended_on_standby = count(standby, "ended")? - ended;
    println!("   sipp: {successful} calls successful, {failed} failed; {ended_on_standby} have ended on {standby}");
    Ok(Outcome { successful, failed, ended_on_standby })
}

/// Gives both nodes a new call server, one after the other. Returns the active node and its fencing token.
fn restart_servers(site: &GroupSite, arguments: &[&str]) -> Result<(String, u64)> {
    let (running, others): (Vec<_>, Vec<_>) =
        site.lab.nodes().into_iter().partition(|node| site.supervisor(node).is_ok_and(|it| it.alive()));
    others.iter().try_for_each(|node| site.supervise_calls(node, &[], arguments).map(drop))?;
    for node in &running {
        let (_, token) = site.wait_until_redundant()?;
        site.supervisor(node)?.stop()?;
        site.wait_until_active(GroupSite::other(node), token)?;
        site.supervise_calls(node, &[], arguments)?;
    }
    site.wait_until_redundant()
}

/// Returns a column of the last line of the statistics.
fn total(statistics: &str, column: &str) -> Result<usize> {
    let [header, last] =
        [statistics.lines().next(), statistics.lines().last()].map(|line| line.unwrap_or_default().split(';'));
    let value = header.zip(last).find(|(name, _)| *name == column).and_then(|(_, value)| value.parse().ok());
    value.with_context(|| format!("the statistics of sipp have no {column}"))
}
