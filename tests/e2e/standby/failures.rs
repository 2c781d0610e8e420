//! What leads to a failover of an unmodified program, and what does not.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Cut, Disks, GROUP, GroupOptions, GroupSite, Lab, binary};
use lab::traffic::HTTP_PORT;
use rustix::process::{Pid, Signal, kill_process};
use xtask::step;

use super::checkpoints::commit;
use super::{BOTH, heal, nft, run, run_ok, wait_for_problem, with_site};
use crate::harness::agents::throttle;
use crate::harness::examples::{nginx, wait_for_hosts};
use crate::harness::{output_text, wait_until};

const OPTIONS: GroupOptions =
    GroupOptions { tcp_port: Some(HTTP_PORT), heartbeat: None, lease: None, disks: Disks::Large };

fn start(site: &GroupSite, node: &str) -> Result<()> {
    start_with(site, node, &[])
}

/// Starts nginx. A process that has left its group appends the token to a file of the lab, all the time.
fn start_with(site: &GroupSite, node: &str, flags: &[&str]) -> Result<()> {
    let log = site.lab.directory().join("tokens");
    let nginx = nginx(&site.lab, node, HTTP_PORT)?;
    let config = nginx.get_args().last().context("nginx has no file")?.display();
    let script = format!(
        "setsid sh -c 'trap \"\" TERM; while echo $REDIRECTOR_TOKEN >>{}; do sleep 0.1; done' & \
         exec nginx -e stderr -g 'master_process off;' -c {config}",
        log.display()
    );
    let probe = "{ kind = 'http', port = 80, interval = '200ms' }";
    site.supervise(node, &[&["--probe", probe], flags].concat(), &["sh", "-c", &script]).map(drop)
}

/// Checks that no old instance has written after a newer one.
fn ensure_no_overlap(site: &GroupSite, promotions: usize) -> Result<()> {
    let text = fs::read_to_string(site.lab.directory().join("tokens"))?;
    let mut tokens = text.lines().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
    tokens.dedup();
    ensure!(tokens.is_sorted() && tokens.len() == promotions, "the instances have written {tokens:?}");
    Ok(())
}

fn signal_application(site: &GroupSite, node: &str, signal: Signal) -> Result<()> {
    let pid = fs::read_dir("/proc")?.flatten().find_map(|entry| {
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let (pid, rest) = stat.split_once(" (nginx) ")?;
        (rest.split(' ').nth(1)?.parse() == Ok(site.supervisor(node).ok()?.pid))
            .then(|| Pid::from_raw(pid.parse().ok()?))?
    });
    Ok(kill_process(pid.context("the supervisor has no nginx")?, signal)?)
}

/// A name, and a function that harms a host.
type Case<'a> = (&'a str, &'a dyn Fn(&str) -> Result<()>);

/// Harms the active host in each way. The other one must take over with its traffic, and keep it when the first is back.
fn ensure_failovers(site: &GroupSite, faults: &[Case<'_>]) -> Result<()> {
    let (mut active, mut token) = heal(site, |node| start(site, node))?;
    for (name, fault) in faults {
        let standby = GroupSite::other(&active);
        let began = Instant::now();
        fault(&active).context(name.to_string())?;
        token = site.wait_until_active(standby, token).context(name.to_string())?;
        print!("{name}: ");
        wait_for_hosts(&site.lab, &[site.target], &[standby], began).context(name.to_string())?;
        let after = heal(site, |node| start(site, node))?;
        ensure!(after == (standby.to_owned(), token), "{name}: {after:?} has preempted {standby} with token {token}");
        active = after.0;
    }
    ensure_no_overlap(site, faults.len() + 1)
}

#[test]
fn failures_of_application_supervisor_and_host_lead_to_a_failover() -> Result<()> {
    with_site("faults", OPTIONS, |site| {
        let stop = |node: &str| {
            let supervisor = site.supervisor(node)?;
            supervisor.signal(libc::SIGSTOP);
            wait_until("the kernel has killed the supervisor", || Ok(!supervisor.alive()))
        };
        let isolate =
            |node: &str| site.lab.partition(&[node], &[GroupSite::other(node), Lab::WITNESS_HOST], Cut::BothWays);
        let cut_power = |node: &str| site.lab.cut_power(node).map(drop);
        ensure_failovers(
            site,
            &[
                ("a crash", &|node| signal_application(site, node, Signal::KILL)),
                ("a hang", &|node| signal_application(site, node, Signal::STOP)),
                ("a dead disk", &|node| site.lab.freeze(node)),
                ("a stopped supervisor", &stop),
                ("a partition", &isolate),
                ("a power cut", &cut_power),
            ],
        )
    })
}

#[test]
fn upgrade_switches_over_before_it_restarts_a_node() -> Result<()> {
    with_site("upgraded", OPTIONS, |site| {
        heal(site, |node| start(site, node))?;
        let new = site.lab.directory().join("redirector-new");
        step::run(Command::new("strip").arg("-o").arg(&new).arg(binary()?))?;
        let output = run_ok(site, "n1", &["upgrade", "--watch", "1s", "--binary", &new.display().to_string()])?;
        ensure!(output.matches("is upgraded").count() == 3, "{output}");
        let (active, _) = site.wait_until_redundant()?;
        wait_for_hosts(&site.lab, &[site.target], &[&active], Instant::now())?;
        let logs = site.output("n1")? + &site.output("n2")?;
        let handovers = logs.matches("lease handed over").count();
        ensure!((1..=2).contains(&handovers) && !logs.contains("lease lost"), "{handovers} handovers");
        ensure_no_overlap(site, handovers + 1)
    })
}

mod long {
    use super::*;

    #[test]
    fn active_instance_goes_on_while_it_is_isolated_from_the_leader() -> Result<()> {
        with_site("cutleader", OPTIONS, |site| {
            let lab = &site.lab;
            let (mut active, _) = heal(site, |node| start_with(site, node, &["--checkpoints"]))?;
            // One of the two also holds the VIP.
            for _ in BOTH {
                if active == lab.leader()? {
                    run_ok(site, &active, &["move", GROUP])?;
                }
                let before = site.wait_until_redundant()?;
                active.clone_from(&before.0);
                let standby = GroupSite::other(&active);
                lab.partition(&[&active], &[standby], Cut::BothWays)?;
                commit(site, &active, "alone")?;
                wait_until("the standby's node has given up", || {
                    Ok(run_ok(site, standby, &["get", "backends", "-o", "json"])?.contains("this node has no quorum"))
                })?;
                wait_for_hosts(lab, &[site.target], &[&active], Instant::now())?;
                lab.heal()?;
                ensure!(site.wait_until_redundant()? == before, "the cut has caused a failover");
                wait_until("all is well", || Ok(run(site, standby, &["status"])?.status.success()))?;
            }
            Ok(())
        })
    }

    /// Switches over while the leader's agent runs for only a tenth of the time. Returns the new fencing token.
    fn switch_over_with_a_slow_leader(site: &GroupSite) -> Result<u64> {
        let leader = site.lab.leader()?;
        let agent = site.lab.process(&format!("{leader}-agent"))?;
        let slow = throttle(agent, Duration::from_millis(90), Duration::from_millis(10));
        run_ok(site, GroupSite::other(&leader), &["move", GROUP])?;
        drop(slow);
        Ok(site.wait_until_redundant()?.1)
    }

    #[test]
    fn agents_come_and_go_and_only_an_operator_moves_the_instance() -> Result<()> {
        with_site("planned", OPTIONS, |site| {
            let lab = &site.lab;
            wait_for_problem(site, "n1", &["group-down: app", "no supervisor responds on n2"])?;
            let before = heal(site, |node| start(site, node))?;
            let second =
                output_text(&lab.redirector("n1", &["supervise", "--group", GROUP])?.args(["--", "true"]).output()?);
            ensure!(second.contains("another supervisor"), "{second}");
            // Only agents send from their own port, so this cuts just the supervisors off from the witness.
            let cut = "add table inet cut; add chain inet cut in { type filter hook input priority 0; }; \
                   add rule inet cut in udp dport 4201 udp sport != 4201 drop";
            nft(site, Lab::WITNESS_HOST, cut)?;
            wait_for_problem(
                site,
                "n1",
                &["group-degraded: app", &format!("does not renew the lease of {}", before.0)],
            )?;
            nft(site, Lab::WITNESS_HOST, "delete table inet cut")?;
            wait_until("all is well", || Ok(run(site, "n1", &["status"])?.status.success()))?;

            // One of them is the leader.
            for node in BOTH {
                lab.kill_agent(node)?;
                let others = GroupSite::other(node);
                wait_until("the other node leads", || Ok(lab.leader().is_ok_and(|leader| leader == others)))?;
                lab.start_agent(node)?;
                ensure!(site.wait_until_redundant()? == before, "the restart of {node} has caused a failover");
                wait_until("all is well", || Ok(run(site, node, &["status"])?.status.success()))?;
            }

            let first = &*before.0;
            let other = GroupSite::other(&before.0);
            let refusal = output_text(&run(site, other, &["drill", first, "--dry-run"])?);
            ensure!(refusal.contains("no drill"), "{refusal}");
            let output = run_ok(site, first, &["move", GROUP])?;
            ensure!(output.contains(&format!("app is active on {other}")), "{output}");
            wait_for_hosts(lab, &[site.target], &[other], Instant::now())?;
            let (_, first_token) = site.wait_until_redundant()?;
            let token = switch_over_with_a_slow_leader(site).and_then(|_| switch_over_with_a_slow_leader(site))?;
            // A fencing token is a log index.
            ensure!(token - first_token < 60, "two switchovers have grown the log from {first_token} to {token}");
            lab.drain(other)?;
            let (moved, instances) = site.group(first)?;
            ensure!(moved > token, "the drain has ended before the switchover: {instances:?}");
            wait_for_hosts(lab, &[site.target], &[first], Instant::now())?;
            run_ok(site, first, &["undrain", other])?;
            let (active, token) = site.wait_until_redundant()?;
            ensure!(active == first, "{active} has preempted");
            site.supervisor(first)?.signal(libc::SIGTERM);
            site.wait_until_active(other, token)?;
            wait_for_hosts(lab, &[site.target], &[other], Instant::now())?;
            wait_for_problem(site, other, &["group-degraded: app", &format!("no supervisor responds on {first}")])?;
            ensure_no_overlap(site, 6)
        })
    }
}
