//! Test cluster in a lab, with functions that many tests need.

pub(crate) mod agents;
pub(crate) mod backends;
pub(crate) mod bird;
pub(crate) mod chaos;
pub(crate) mod clients;
pub(crate) mod consensus;
pub(crate) mod examples;
pub(crate) mod flows;
pub(crate) mod programs;
pub(crate) mod raw_frames;
pub(crate) mod requests;
pub(crate) mod servers;
pub(crate) mod traffic;
pub(crate) mod views;
pub(crate) mod vips;
pub(crate) mod wall_clock;

use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use lab::testbed::{Config, Lab, Pool, Ports, Service, Topology, VIPS4, VIPS6, Vip, vip4, vip6};
use lab::traffic::{ECHO_PORT, HTTP_PORT, LoadReport};
use redirector_dataplane::maps::Maps;
use redirector_dataplane::program::load;
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::MaglevEntry;
use redirector_ebpf::tables::names::kind;
use redirector_tables::committed::ClusterTables as _;
use xtask::step;

/// Time limit for any expected event, on a busy machine too.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for a node that is healthy again to get its full share of the slots. That is four steps of 6 s.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for a reply.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A lab with a redirector cluster.
pub(crate) struct Cluster {
    pub(crate) lab: Lab,
    pub(crate) config: Config,
}

impl Cluster {
    /// Starts a lab with servers, agents and any decapsulators, and waits until all are ready.
    pub(crate) fn up(topology: &Topology, config: Config) -> Result<Self> {
        let cluster = Self::without_agents(topology, config)?;
        cluster.lab.start_agents()?;
        Ok(cluster)
    }

    /// As [`Cluster::up`], but starts no agents.
    pub(crate) fn without_agents(topology: &Topology, config: Config) -> Result<Self> {
        let mut lab = Lab::up(topology)?;
        lab.serve()?;
        lab.configure(&config)?;
        if config.needs_decapsulators() {
            lab.start_decaps()?;
        }
        Ok(Self { lab, config })
    }

    /// As [`Cluster::up`], but nodes hold all VIPs, and the client finds them by ARP and ND.
    pub(crate) fn with_holders(topology: &Topology, config: Config) -> Result<Self> {
        let cluster = Self::without_agents(topology, config.with_holders())?;
        cluster.lab.route_vips_on_link()?;
        cluster.lab.start_agents()?;
        Ok(cluster)
    }

    /// Returns the path of a host's configuration, as an argument for a command.
    pub(crate) fn file(&self, host: &str) -> String {
        self.lab.config_file(host).display().to_string()
    }

    /// Replaces a text in a host's configuration.
    pub(crate) fn edit_file(&self, host: &str, old: &str, new: &str) -> Result<()> {
        let file = self.file(host);
        Ok(fs::write(&file, fs::read_to_string(&file)?.replace(old, new))?)
    }

    pub(crate) fn data_dir(&self, host: &str) -> PathBuf {
        self.lab.config_file(host).with_file_name("data")
    }

    /// Returns all that the processes with this label have printed, such as `n1-agent`.
    pub(crate) fn log(&self, label: &str) -> Result<String> {
        Ok(fs::read_to_string(self.lab.directory().join(format!("{label}.log")))?)
    }

    /// Kills an agent, and starts it again.
    pub(crate) fn restart_agent(&self, node: &str) -> Result<()> {
        self.lab.kill_agent(node)?;
        self.lab.start_agent(node).map(drop)
    }

    /// Ends a node's agent and data plane, and removes its data directory.
    pub(crate) fn lose_data(&self, node: &str) -> Result<()> {
        self.lab.kill_agent(node)?;
        self.run_ok(node, &["unload"])?;
        Ok(fs::remove_dir_all(self.data_dir(node))?)
    }

    /// Returns the directory of a node's pins.
    pub(crate) fn pins(&self, node: &str) -> Result<PathBuf> {
        Ok(Path::new("/sys/fs/bpf").join(self.lab.host(node)?.namespace()))
    }

    pub(crate) fn maps(&self, node: &str) -> Result<Maps> {
        Ok(Maps::open(&load::directory(&self.pins(node)?))?)
    }

    /// Runs `redirector ARGS --config FILE` on a host, with any exit status.
    pub(crate) fn run(&self, host: &str, args: &[&str]) -> Result<Output> {
        Ok(self.lab.redirector(host, args)?.output()?)
    }

    /// As [`Cluster::run`], but must succeed. Returns the standard output.
    pub(crate) fn run_ok(&self, host: &str, args: &[&str]) -> Result<String> {
        let output = self.run(host, args)?;
        ensure!(output.status.success(), "{args:?} on {host}: {}", output_text(&output));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// As [`Cluster::run`], but must fail with status 1. Returns the output.
    pub(crate) fn run_err(&self, host: &str, args: &[&str]) -> Result<String> {
        let output = self.run(host, args)?;
        ensure!(
            output.status.code() == Some(1),
            "{args:?} on {host} did not fail with status 1: {}",
            output_text(&output)
        );
        Ok(output_text(&output))
    }

    /// Runs a command that must succeed, and print these words.
    pub(crate) fn ensure_prints(&self, host: &str, args: &[&str], words: &str) -> Result<()> {
        let output = self.run_ok(host, args)?;
        ensure!(output.contains(words), "{args:?} on {host} does not print `{words}`: {output}");
        Ok(())
    }

    /// Runs a command that must fail for this reason.
    pub(crate) fn ensure_fails(&self, host: &str, args: &[&str], reason: &str) -> Result<()> {
        let output = self.run_err(host, args)?;
        ensure!(output.contains(reason), "{args:?} on {host} does not fail with `{reason}`: {output}");
        Ok(())
    }

    /// Repeats a command until it succeeds.
    pub(crate) fn wait_for_success(&self, host: &str, args: &[&str]) -> Result<()> {
        wait_for(&format!("{args:?} succeeds on {host}"), || self.run(host, args), |it| it.status.success()).map(drop)
    }

    /// Repeats a command until it prints these words, with any exit status.
    pub(crate) fn wait_for_output(&self, host: &str, args: &[&str], words: &str) -> Result<()> {
        let what = format!("{args:?} on {host} prints `{words}`");
        wait_for(&what, || self.run(host, args), |output| output_text(output).contains(words)).map(drop)
    }

    /// Routes all VIPs to these nodes.
    pub(crate) fn steer_to(&self, nodes: &[&str]) -> Result<()> {
        [VIPS4, VIPS6].iter().try_for_each(|vips| self.lab.steer(vips, nodes))
    }

    /// Sets the state of a backend in all pools of `config`.
    pub(crate) fn set_state(&mut self, name: &str, state: &str) {
        let backends = self.config.pool.iter_mut().flat_map(|pool| &mut pool.backend);
        backends.filter(|backend| backend.name == name).for_each(|backend| backend.state = state.into());
    }

    /// Applies `config` on one node, and returns the output.
    pub(crate) fn apply_on(&self, node: &str) -> Result<String> {
        self.lab.configure(&self.config)?;
        self.run_ok(node, &["apply", &self.file(node)])
    }

    /// Applies `config`, also if that stops what is served.
    pub(crate) fn apply_by_force(&self) -> Result<()> {
        self.lab.configure(&self.config)?;
        self.run_ok("n1", &["apply", "--force", &self.file("n1")]).map(drop)
    }

    /// Applies `config` on all nodes, one after the other.
    pub(crate) fn apply(&self) -> Result<()> {
        self.lab.configure(&self.config)?;
        self.lab.nodes().iter().try_for_each(|node| self.run_ok(node, &["apply", &self.file(node)]).map(drop))
    }

    /// Returns the Maglev entries of a node's pools, by the pool's name.
    pub(crate) fn maglev_entries(&self, node: &str) -> Result<Vec<(String, Vec<MaglevEntry>)>> {
        let maps = self.maps(node)?;
        let registry = maps.registry()?;
        let pools = registry.of(kind::POOL).into_iter();
        pools.map(|(id, name)| Ok((name.to_owned(), maps.maglev_entries(&maps.pools.get(id))?))).collect()
    }

    /// Returns the id of the XDP program on a node's eth0.
    pub(crate) fn program(&self, node: &str) -> Result<Option<u32>> {
        let link = shell(&self.lab, node, "ip link show eth0")?;
        let id = link.split_whitespace().skip_while(|word| *word != "prog/xdp").nth(2).map(str::parse);
        Ok(id.transpose()?)
    }

    /// Returns a node's packet counter for a reason.
    pub(crate) fn count(&self, node: &str, reason: Reason) -> Result<u64> {
        Ok(self.maps(node)?.counters.reason(reason))
    }

    /// Returns the sum of that counter over all nodes.
    pub(crate) fn count_on_all(&self, reason: Reason) -> Result<u64> {
        self.lab.nodes().iter().map(|node| self.count(node, reason)).sum()
    }

    /// Returns how many packets the nodes have passed on to each other.
    pub(crate) fn count_hops(&self) -> Result<u64> {
        Ok(self.count_on_all(Reason::Forwarded)? + self.count_on_all(Reason::ForwardedFinal)?)
    }

    /// Checks that no node has dropped a packet. Clients retransmit lost packets, which would hide drops.
    ///
    /// Heartbeats count as dropped when XDP has handled them. Some arrive before a starting node knows their sender, or
    /// reply to an agent that has ended.
    pub(crate) fn ensure_no_drops(&self) -> Result<()> {
        let heartbeats = [Reason::HeartbeatAccepted, Reason::HeartbeatUnknownSender, Reason::HeartbeatReplayed];
        let drops = |reason: &&Reason| matches!(reason.action(), XdpAction::Drop) && !heartbeats.contains(reason);
        for node in self.lab.nodes() {
            for reason in Reason::ALL.iter().filter(drops) {
                let count = self.count(&node, *reason)?;
                ensure!(count == 0, "{node} dropped {count} packets: {}", reason.name());
            }
        }
        Ok(())
    }
}

impl Drop for Cluster {
    /// The test runner shows this output only if the test has failed.
    fn drop(&mut self) {
        print!("{}", log_tails(&self.lab));
    }
}

/// Returns the last lines of all processes of a lab.
fn log_tails(lab: &Lab) -> String {
    let processes = lab.processes().unwrap_or_default();
    processes.iter().map(|process| format!("--- {}\n{}\n", process.label, process.log_tail())).collect()
}

/// Returns a configuration with an IPv4 and an IPv6 VIP for each mode, stateless and stateful. Each VIP has TCP port 80
/// and UDP port 7 of all backends.
pub(crate) fn all_service_kinds(topology: &Topology, modes: &[&str]) -> Config {
    let mut config = Config::default();
    let kinds = modes.iter().flat_map(|mode| ["stateless", "stateful"].map(|kind| (*mode, kind)));
    for (number, (mode, kind)) in (1..).zip(kinds) {
        for vip in [IpAddr::from(vip4(number)), vip6(number).into()] {
            let name = format!("{mode}-{kind}-{}", if vip.is_ipv4() { "v4" } else { "v6" });
            config.vip.push(Vip::new(vip));
            for (protocol, port) in [("tcp", HTTP_PORT), ("udp", ECHO_PORT)] {
                config.service.push(Service {
                    name: format!("{name}-{protocol}"),
                    vip: vip.to_string(),
                    protocol: protocol.into(),
                    ports: Ports::One(port),
                    priority: "normal".into(),
                    stateful: kind == "stateful",
                    pool: name.clone(),
                });
            }
            config.pool.push(Pool::of_all(topology, &name, mode, vip.is_ipv6()));
        }
    }
    config
}

/// Returns a configuration with one stateless service and its pool, both called `web`.
pub(crate) fn one_service(topology: &Topology) -> Config {
    let mut config = Config::standard(topology);
    config.vip.truncate(1);
    config.service.truncate(1);
    config.service[0].name = "web".to_owned();
    config.service[0].pool = "web".to_owned();
    config.pool = vec![Pool::of_all(topology, "web", "l2", false)];
    config
}

/// Moves a backend from each pool to a backup of that pool.
pub(crate) fn add_backups(config: &mut Config, backend: &str) {
    let mut backups = config.pool.clone();
    for (pool, backup) in config.pool.iter_mut().zip(&mut backups) {
        backup.name += "-backup";
        backup.backend.retain(|other| other.name == backend);
        pool.backend.retain(|other| other.name != backend);
        pool.backup = Some(backup.name.clone());
    }
    config.pool.extend(backups);
}

/// Returns the name of a VIP's pool, which contains mode and kind: `l2-stateful-v4`.
pub(crate) fn pool_of(config: &Config, vip: IpAddr) -> &str {
    let of_vip = |service: &&Service| service.vip == vip.to_string();
    config.service.iter().find(of_vip).map_or("", |service| &service.pool)
}

/// Returns a port of the IPv4 and of the IPv6 VIP with this number.
pub(crate) fn dual_stack(vip: u8, port: u16) -> [SocketAddr; 2] {
    [(vip4(vip), port).into(), (vip6(vip), port).into()]
}

/// Runs a script on a host, and returns its output.
pub(crate) fn shell(lab: &Lab, host: &str, script: &str) -> Result<String> {
    step::read(lab.host(host)?.command("sh").args(["-ec", script]))
}

/// Returns a command's standard output and standard error.
pub(crate) fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).trim().to_owned()
}

pub(crate) fn ensure_all_ok(load: &LoadReport) -> Result<()> {
    ensure!(load.failed == 0 && load.ok == load.sent && load.sent > 0, "requests failed: {load:#?}");
    Ok(())
}

/// Waits until a condition holds. `what` describes it in the error.
pub(crate) fn wait_until(what: &str, holds: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_at_most(WAIT_TIMEOUT, what, holds)
}

/// Reads a value until it fulfils a condition, and returns it. The error has the last value.
pub(crate) fn wait_for<T: Debug>(what: &str, read: impl Fn() -> Result<T>, holds: impl Fn(&T) -> bool) -> Result<T> {
    let mut last = None;
    wait_until(what, || Ok(holds(last.insert(read()?)))).map_err(|error| anyhow!("{error:#}\n{last:#?}"))?;
    last.context("nothing was read")
}

/// As [`wait_until`], for events that the product delays.
pub(crate) fn wait_at_most(limit: Duration, what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + limit;
    loop {
        let poll_start = Instant::now();
        if holds()? {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("timeout after {limit:?}, waiting until {what}");
        }
        pause_after_poll(poll_start, Duration::from_millis(500));
    }
}

/// Repeats a check for a while, and once more at the end. Returns its first error.
pub(crate) fn ensure_for(duration: Duration, mut check: impl FnMut() -> Result<()>) -> Result<()> {
    let end = Instant::now() + duration;
    loop {
        let poll_start = Instant::now();
        check()?;
        if poll_start >= end {
            return Ok(());
        }
        // This pause is shorter than that of a wait, so that a brief violation shows.
        pause_after_poll(poll_start, Duration::from_millis(250));
    }
}

/// Polls run commands. Without a longer pause, they take most of the CPU from the cluster.
fn pause_after_poll(poll_start: Instant, longest: Duration) {
    thread::sleep((3 * poll_start.elapsed()).clamp(Duration::from_millis(50), longest));
}
