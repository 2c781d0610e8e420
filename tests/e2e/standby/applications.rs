//! Applications and hooks that fail, start slowly or stop reluctantly: never two active hosts, and never stuck.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Disks, GROUP, GroupOptions, GroupSite, Lab, Topology, binary};
use lab::traffic::HTTP_PORT;
use xtask::step;

use super::files::{mount, plain};
use super::{BOTH, heal, run_ok, wait_for_problem, with_site};
use crate::harness::examples::{nginx, with_logs};
use crate::harness::{ensure_for, wait_until};

#[test]
fn supervisor_without_a_group_has_the_same_options() -> Result<()> {
    let lab = Lab::up(&Topology { nodes: 0, backends: 1, ..Topology::for_test("nogroup") })?;
    let users = lab.write_file("passwd", "root:x:0:0::/root:/bin/sh\nalice:x:4001:4002::/home/alice:/bin/sh\n")?;
    let groups = lab.write_file("group", "alice:x:4002:\nkeys:x:4003:alice\n")?;
    // The supervisor gets its own users, and its own /run.
    let prepare = format!(
        "mount --bind {} /etc/passwd && mount --bind {} /etc/group && mount -t tmpfs run /run && exec \"$@\"",
        users.display(),
        groups.display()
    );
    let supervise = |label: &str, flags: &[&str], script: &str| {
        let mut command = lab.host("b1")?.command("unshare");
        command.args(["--mount", "sh", "-c", &prepare, "sh"]).arg(binary()?);
        command.args(["supervise", "--health-listen", "[::]:0"]).args(flags).args(["--", "sh", "-c", script]);
        lab.spawn("b1", label, command)
    };
    let test = || {
        let script = "trap 'echo goes on' USR1; test -w \"$NOTIFY_SOCKET\" && test -w \"$KEEPALIVE_SOCKET\" && \
                      echo $(id -u) $(id -G) $HOME; while :; do sleep 1; done";
        let reluctant =
            supervise("user", &["--user", "alice", "--kill-signal", "USR1", "--timeout-stop", "3s"], script)?;
        wait_until("it runs as its user", || Ok(reluctant.log_tail().contains("4001 4002 4003 /home/alice")))?;
        reluctant.signal(libc::SIGTERM);
        let daemon = supervise("daemon", &[], "setsid sleep 1000 &")?;
        let unresponsive = supervise("silent", &["--timeout", "1h", "--timeout-start", "200ms"], "exec sleep 1000")?;

        wait_until("the log names the daemon", || Ok(daemon.log_tail().contains("it daemonizes")))?;
        wait_until("the start is too slow", || Ok(unresponsive.log_tail().contains("a longer --timeout-start")))?;
        wait_until("the reluctant program is killed", || Ok(!reluctant.alive()))?;
        ensure!(reluctant.log_tail().contains("goes on"), "the program has not got its signal");
        daemon.stop().and(unresponsive.stop())
    };
    with_logs(&lab, test())
}

mod long {
    use super::*;

    /// What the hook `--promote` adds to its host.
    const ADDRESS: &str = "192.0.2.77/32";

    /// Returns a script that runs until the lab has the file `NODE-crash`.
    fn crashing(site: &GroupSite, node: &str) -> String {
        format!("until rm {}/{node}-crash 2>/dev/null; do sleep 0.1; done; exit 1", site.lab.directory().display())
    }

    /// The hook `--demote` fails while the lab has the file `NODE-stuck`. The hook `--promote` notes if the other host still
    /// has the address.
    fn start_with_hooks(site: &GroupSite, node: &str, has_fence: bool) -> Result<()> {
        let lab = site.lab.directory().display();
        let other = site.lab.host(GroupSite::other(node))?;
        let there = format!("ip -n {} address", other.namespace());
        let promote = format!("{there} show to {ADDRESS} >>{lab}/overlaps && ip address add {ADDRESS} dev lo");
        let demote = format!("test ! -e {lab}/{node}-stuck && ip address flush to {ADDRESS}");
        let fence = format!("echo $REDIRECTOR_FENCE >>{lab}/fenced && {there} flush to {ADDRESS}");
        let mut flags = vec!["--promote", &promote, "--demote", &demote];
        if has_fence {
            flags.extend(["--fence", &fence]);
        }
        site.supervise(node, &flags, &["sh", "-c", &crashing(site, node)]).map(drop)
    }

    fn ensure_only_address_on(site: &GroupSite, expected: &str) -> Result<()> {
        for node in BOTH {
            let found = step::read(site.lab.host(node)?.command("ip").args(["address", "show", "to", ADDRESS]))?;
            ensure!(
                found.is_empty() != (node == expected),
                "only {expected} should have the address; {node} has {found:?}"
            );
        }
        let overlaps = fs::read_to_string(site.lab.directory().join("overlaps"))?;
        ensure!(overlaps.is_empty(), "both hosts had the address: {overlaps}");
        Ok(())
    }

    #[test]
    fn address_of_a_hook_is_never_on_two_hosts() -> Result<()> {
        // Without a fence, a host that loses its lease on a busy machine would keep the address for a moment.
        with_site("demotes", GroupOptions { lease: Some("2s"), ..GroupOptions::default() }, |site| {
            let lab = &site.lab;
            let file = |node: &str, what: &str| site.lab.write_file(&format!("{node}-{what}"), "");
            let (first, token) = heal(site, |node| start_with_hooks(site, node, false))?;
            let second = GroupSite::other(&first);
            let first = &*first;
            file(first, "crash")?;
            let token = site.wait_until_active(second, token)?;
            ensure_only_address_on(site, second).context("after a crash")?;

            site.wait_until_redundant()?;
            let stuck = file(second, "stuck")?;
            let ending = site.supervisor(second)?;
            ending.signal(libc::SIGTERM);
            wait_for_problem(
                site,
                first,
                &["group-down: app", "the hook --demote has failed", "no instance is promoted"],
            )?;
            ensure_for(Duration::from_secs(3), || {
                ensure!(site.group(first)?.0 == token && ending.alive(), "the lease has moved on without a demotion");
                Ok(())
            })?;
            fs::remove_file(stuck)?;
            let token = site.wait_until_active(first, token)?;
            ensure_only_address_on(site, first).context("after a demotion that has failed at first")?;
            wait_until("the demoted supervisor ends", || Ok(!ending.alive()))?;

            site.supervisor(first)?.kill()?;
            wait_for_problem(site, second, &["service-down: app"]).context("all supervisors have ended")?;

            // The new supervisor must demote what the killed one has promoted. Otherwise its hook finds the address, and fails.
            start_with_hooks(site, first, true)?;
            site.wait_until_active(first, token)?;
            let (_, token) = heal(site, |node| start_with_hooks(site, node, true))?;
            file(first, "stuck")?;
            file(first, "crash")?;
            site.wait_until_active(second, token)?;
            let fenced = fs::read_to_string(lab.directory().join("fenced"))?;
            ensure!(fenced.trim() == first, "{fenced:?} was fenced");
            ensure_only_address_on(site, second).context("after a fence")
        })
    }

    #[test]
    fn group_comes_back_after_a_full_directory_and_after_a_boot() -> Result<()> {
        with_site("refill", GroupOptions { disks: Disks::Small, ..GroupOptions::default() }, |site| {
            let start = |node: &str| {
                let directory = mount(site, node).display().to_string();
                site.supervise(node, &["--directory", &directory], &["sh", "-c", &crashing(site, node)]).map(drop)
            };
            let (first, _) = heal(site, start)?;
            let filled = fs::write(mount(site, &first).join("filler"), vec![1; 64 << 20]);
            ensure!(filled.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::ENOSPC)), "{filled:?}");
            let starts =
                || anyhow::Ok((site.output("n1")? + &site.output("n2")?).matches("application is active").count());
            let before = starts()?;
            site.lab.write_file(&format!("{first}-crash"), "")?;
            wait_until("the application is started again", || Ok(starts()? > before))?;
            site.wait_for("n1", 0, |instance| instance.role == "active")?;
            let active = site.group("n1")?.1.into_iter().find(|it| it.role == "active").context("none is active")?;
            fs::remove_file(mount(site, &active.node).join("filler")).context("remove a file of a full directory")?;
            let before = site.wait_until_redundant()?;

            site.lab.kill(GroupSite::other(&before.0))?;
            ensure!(heal(site, start)? == before, "the return of the standby has moved the application");
            Ok(())
        })
    }

    fn mode(path: &Path) -> Result<u32> {
        Ok(fs::metadata(path)?.mode() & 0o7777)
    }

    /// Returns the scheduling policy of a process's first thread.
    fn policy(pid: i32) -> Result<i32> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        Ok(stat.rsplit(") ").next().and_then(|fields| fields.split(' ').nth(38)).context("stat is short")?.parse()?)
    }

    /// Starts a program that serves once the lab has the file `ready`, and that only SIGUSR1 stops.
    fn start_slowly(site: &GroupSite, node: &str) -> Result<()> {
        let lab = site.lab.directory().display();
        let nginx = nginx(&site.lab, node, HTTP_PORT)?;
        let config = nginx.get_args().last().context("nginx has no file")?.display();
        let script = format!(
        "trap '' TERM; trap 'echo {node} stops >>{lab}/runs; exit' USR1; echo {node} starts $(cut -d' ' -f41 /proc/$$/stat) >>{lab}/runs
         until test -e {lab}/ready; do sleep 0.1; done; nginx -e stderr -g 'master_process off;' -c {config} & wait"
    );
        let probe = "{ kind = 'http', port = 80, interval = '200ms' }";
        let directory = mount(site, node).display().to_string();
        let flags = ["--probe", probe, "--timeout-start", "5m", "--kill-signal", "SIGUSR1", "--directory", &directory];
        site.supervise(node, &flags, &["sh", "-c", &script]).map(drop)
    }

    #[test]
    fn slow_program_keeps_its_lease_its_signal_and_its_private_files() -> Result<()> {
        with_site("slowapp", GroupOptions { lease: Some("4s"), ..GroupOptions::default() }, |site| {
            let daemon = site.supervise("n1", &["--hot"], &["sh", "-c", "setsid sleep 1000 &"])?;
            wait_until("the log names the daemon", || Ok(daemon.log_tail().contains("it daemonizes")))?;
            daemon.stop()?;

            let storage = plain(site, "n1").parent().context("the files have a storage")?.to_owned();
            fs::set_permissions(&storage, Permissions::from_mode(0o755))?;
            fs::create_dir(mount(site, "n1"))?;
            fs::set_permissions(mount(site, "n1"), Permissions::from_mode(0o700))?;
            // Only a host with data starts without the other one. The first start names the place for it.
            fs::write(mount(site, "n1").join("data"), "first")?;
            start_slowly(site, "n1")?;
            wait_until("the supervisor has refused the mount point", || Ok(!site.supervisor("n1")?.alive()))?;
            fs::write(plain(site, "n1").join("data"), "first")?;
            fs::remove_file(mount(site, "n1").join("data"))?;
            start_slowly(site, "n1")?;
            let runs = || fs::read_to_string(site.lab.directory().join("runs")).unwrap_or_default();
            wait_until("the program starts", || Ok(!runs().is_empty()))?;
            start_slowly(site, "n2")?;
            // That is longer than a probe may fail. The 0 is the normal scheduling policy.
            ensure_for(Duration::from_secs(4), || {
                ensure!(runs() == "n1 starts 0\n", "{}", runs());
                Ok(())
            })?;
            site.lab.write_file("ready", "")?;
            site.wait_until_redundant()?;
            ensure!(
                policy(site.supervisor("n1")?.pid)? == libc::SCHED_FIFO,
                "the lease thread has no real-time priority"
            );

            let modes =
                [mode(&mount(site, "n1"))?, mode(&mount(site, "n2"))?, mode(&storage)?, mode(&storage.join("lock"))?];
            ensure!(modes == [0o700, 0o700, 0o700, 0o600], "the modes are {:?}", modes.map(|mode| format!("{mode:o}")));
            let flags = rustix::fs::statvfs(mount(site, "n1"))?.f_flag;
            ensure!(flags.contains(rustix::fs::StatVfsMountFlags::NOSUID), "the mount honours setuid bits");

            run_ok(site, "n1", &["move", GROUP])?;
            ensure!(runs() == "n1 starts 0\nn1 stops\nn2 starts 0\n", "{}", runs());
            Ok(())
        })
    }
}
