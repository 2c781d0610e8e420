//! Runs the commands of `getting-started.md`, `source-nat.md`, `haproxy.md` and `two-servers.md` as they are written, on
//! hosts with the guides' names and addresses.
//!
//! These hosts have neither a package manager nor systemd: the tests in `packages` cover the steps that need them. Here
//! the binary is in `PATH` instead of `apt install`, and the test starts the agent when `init` or `join` asks for that.

use std::process::{Command, Output};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{GUIDE_HOSTS, GuideHost, Lab, Topology};
use lab::traffic::Server;

use crate::harness::examples::with_logs;
use crate::harness::{output_text, wait_until};

const GETTING_STARTED: &str = include_str!("../../../redirector/docs/getting-started.md");
const SOURCE_NAT: &str = include_str!("../../../redirector/docs/source-nat.md");
const HAPROXY: &str = include_str!("../../../redirector/docs/haproxy.md");
const TWO_SERVERS: &str = include_str!("../../../redirector/docs/two-servers.md");

const TWO_SERVERS_HOSTS: [GuideHost; 3] = [
    GuideHost { name: "web1", lab_host: "n1", address: "192.0.2.21" },
    GuideHost { name: "web2", lab_host: "n2", address: "192.0.2.22" },
    GuideHost { name: "client", lab_host: "c1", address: "192.0.2.100" },
];

/// The hosts that run a web server, in all guides.
const WEB_SERVERS: [&str; 2] = ["web1", "web2"];

/// A block of the guide, and one of the hosts that its first line names.
struct Step<'a> {
    host: &'a str,
    script: &'a str,
}

fn steps(guide: &str) -> Result<Vec<Step<'_>>> {
    let mut steps = Vec::new();
    for block in guide.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()) {
        let parts = block.strip_prefix("# on ").and_then(|block| block.split_once('\n'));
        let (hosts, script) = parts.with_context(|| format!("this block does not start with `# on HOST`:\n{block}"))?;
        steps.extend(hosts.split(", ").map(|host| Step { host, script: script.trim() }));
    }
    Ok(steps)
}

/// The hosts of a guide.
pub(super) struct Site {
    hosts: Vec<GuideHost>,
    web_servers: Vec<Server>,
    pub(super) lab: Lab,
}

impl Site {
    /// Boots those of `hosts` that the topology has.
    pub(super) fn boot(hosts: &[GuideHost], topology: Topology) -> Result<Self> {
        let lab = Lab::up(&Topology { mtu: 1500, ..topology })?;
        let hosts: Vec<GuideHost> = hosts.iter().copied().filter(|host| lab.host(host.lab_host).is_ok()).collect();
        hosts.iter().try_for_each(|host| lab.boot_guide_host(host))?;
        let mut site = Self { hosts, web_servers: Vec::new(), lab };
        for name in WEB_SERVERS {
            let server = site.lab.host(site.host(name)?.lab_host)?.run(|| Server::start(name))??;
            site.web_servers.push(server);
        }
        Ok(site)
    }

    pub(super) fn host(&self, name: &str) -> Result<&GuideHost> {
        self.hosts.iter().find(|host| host.name == name).with_context(|| format!("there is no host {name}"))
    }

    /// Returns a shell on a host, which ends at the first command that fails.
    pub(super) fn shell(&self, name: &str, script: &str) -> Result<Command> {
        let mut shell = self.lab.guide_command(self.host(name)?, "sh")?;
        shell.args(["-ec", script]);
        Ok(shell)
    }

    /// Runs a script that must succeed, and returns its output. A reader repeats `status` until all is well, and so does this.
    pub(super) fn run(&self, host: &str, script: &str) -> Result<String> {
        let is_early = |output: &Output| !output.status.success() && script == "redirector status";
        let mut output = self.shell(host, script)?.output()?;
        if is_early(&output) {
            let waited = wait_until("the cluster has settled", || {
                output = self.shell(host, script)?.output()?;
                Ok(!is_early(&output))
            });
            waited.with_context(|| output_text(&output))?;
        }
        let text = output_text(&output);
        println!("{host}# {script}\n{text}\n");
        ensure!(output.status.success(), "`{script}` fails on {host}: {text}");
        Ok(text)
    }

    /// Does what the unit would do.
    fn start_agent(&self, host: &str, command: &str) -> Result<()> {
        let agent =
            self.lab.spawn(self.host(host)?.lab_host, "agent", self.shell(host, &format!("exec {command}"))?)?;
        let is_ready = || Ok(self.shell(host, "curl -sf http://127.0.0.1:4202/readyz")?.output()?.status.success());
        agent.wait_until("it is ready", is_ready)
    }

    fn follow_guide(&self, guide: &str) -> Result<()> {
        let mut token = String::new();
        for Step { host, script } in steps(guide)? {
            if script.starts_with("apt install ") && script.lines().count() == 1 {
                continue;
            }
            let output = self.run(host, &script.replace("TOKEN", &token))?;
            for line in output.lines().map(str::trim) {
                match line.split(' ').collect::<Vec<_>>()[..] {
                    ["redirector", "run"] => self.start_agent(host, line)?,
                    ["redirector", "join", _, "--token", printed] => {
                        ensure!(guide.contains(&line.replace(printed, "TOKEN")), "the guide differs from `{line}`");
                        printed.clone_into(&mut token);
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn wait_for_both_web_servers(&self) -> Result<()> {
        let mut responses = String::new();
        wait_until("both web servers have answered", || {
            responses += &output_text(&self.shell("client", "curl -s --max-time 5 http://192.0.2.10/")?.output()?);
            Ok(WEB_SERVERS.iter().all(|host| responses.contains(&format!("backend: {host}"))))
        })
    }

    /// Follows a guide. Then both web servers must answer, and `status` on `host` must print each of `expected`.
    fn check(&self, guide: &str, host: &str, expected: &[&str]) -> Result<()> {
        let start = Instant::now();
        let followed = self.follow_guide(guide).and_then(|()| self.wait_for_both_web_servers());
        // The first health checks of new backends are spread over one interval.
        let are_checked = || Ok(!self.run(host, "redirector status")?.contains("unwatched"));
        let followed = followed.and_then(|()| wait_until("each backend has had a health check", are_checked));
        let status = with_logs(&self.lab, followed.and_then(|()| self.run(host, "redirector status")))?;
        ensure!(expected.iter().all(|text| status.contains(text)), "{status}");
        println!("the guide took {:.1?}", start.elapsed());
        Ok(())
    }
}

#[test]
fn getting_started_leads_to_a_redundant_cluster_that_serves() -> Result<()> {
    let site = Site::boot(&GUIDE_HOSTS, Topology { backends: 2, ..Topology::for_test("guide") })?;
    site.check(GETTING_STARTED, "lb3", &[", redundant", "3 alive (lb1, lb2, lb3)"])?;

    // The reader goes on to source NAT. No connection of DSR is left that a drain would have to wait for.
    site.follow_guide(&SOURCE_NAT.replace("apply site.toml", "apply site.toml --force"))?;
    site.run("lb1", "redirector drain web/web1 --wait 1m").map(drop)
}

#[test]
fn example_for_haproxy_users_balances_by_weight() -> Result<()> {
    let (before, _) = GETTING_STARTED.split_once("\n## 3. ").context("there is no step 3")?;
    let site = Site::boot(&GUIDE_HOSTS, Topology { backends: 2, ..Topology::for_test("guideproxy") })?;
    site.check(&[before, HAPROXY].concat(), "lb3", &[", redundant", "2 alive (web/web1, web/web2)"])?;

    let responses = site.run("client", "for _ in $(seq 30); do curl -s http://192.0.2.10/; done")?;
    ensure!(responses.matches("backend: web1").count().abs_diff(20) <= 2, "{responses}");
    Ok(())
}

#[test]
fn guide_for_two_servers_leads_to_both_serving() -> Result<()> {
    let site = Site::boot(&TWO_SERVERS_HOSTS, Topology { nodes: 2, backends: 0, ..Topology::for_test("guide2") })?;
    site.check(TWO_SERVERS, "web2", &["2 alive (web1, web2)", "all is well"])
}

mod long {
    use super::*;

    /// The reader leaves Getting started at its choice, and returns at step 5.
    #[test]
    fn recipe_for_source_nat_serves_from_untouched_web_servers() -> Result<()> {
        let (before, rest) = GETTING_STARTED.split_once("\n## 3. ").context("there is no step 3")?;
        let (_, after) = rest.split_once("\n## 5. ").context("there is no step 5")?;
        let site = Site::boot(&GUIDE_HOSTS, Topology { backends: 2, ..Topology::for_test("guidesnat") })?;
        site.check(&[before, SOURCE_NAT, after].concat(), "lb3", &[", redundant", "2 alive (web/web1, web/web2)"])?;

        let response = site.run("client", "curl -s http://192.0.2.10/")?;
        let is_from = |source: &str| response.contains(&format!("client: [::ffff:{source}]"));
        ensure!(["192.0.2.101", "192.0.2.102", "192.0.2.103"].into_iter().any(is_from), "{response}");
        Ok(())
    }
}
