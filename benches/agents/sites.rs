//! `sites`: how long a single node needs for its start and for changes with many services, and its CPU time when idle. Then
//! the same changes in a cluster of three, and a node that dies during one.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use lab::bench::machine::{Disturbance, DisturbanceMeter};
use lab::bench::rows::Rows;
use lab::testbed::{Config, Lab, Role, Topology, VIPS4, VIPS6, Vip};
use lab::traffic::{ECHO_PORT, Stream};
use redirector_config::{CLUSTER_FILE, text};
use serde::Serialize;
use serde_json::Value;
use xtask::step;

use crate::process::{Share, Usage};

/// Numbers of services, and of backends of each.
const SIZES: [(usize, usize); 5] = [(100, 10), (500, 20), (1, 2_000), (1_400, 14), LARGEST];

/// The same in a cluster of three.
const CLUSTER_SIZES: [(usize, usize); 2] = [(500, 20), LARGEST];

/// A little more than the largest site in a public report.
const LARGEST: (usize, usize) = (2_300, 16);

/// Number of weights in the larger change.
const MANY: usize = 500;

/// Flows of the traffic while a node dies. A third of them belong to that node.
const FLOWS: usize = 16;

/// Packets per second of all flows together. Each flow then sends every 4 ms, which limits the precision of a gap.
const PACKETS_PER_S: u32 = 4_000;

/// Time between the start of a change and the death: the nodes then apply it.
const DEATH_AFTER: Duration = Duration::from_millis(1_500);

/// Time between the start and the measurement of the idle agent.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// A timeout counts as certain after 5 s, and the agent then decides about each backend once more.
const DEAD_SETTLE_TIME: Duration = Duration::from_secs(8);
/// How long heartbeats are watched, with and without scrapes.
const SCRAPE_TIME: Duration = Duration::from_secs(5);

/// Measurement of a single node.
#[derive(Debug, Serialize)]
struct Measurement {
    nodes: u8,
    services: usize,
    backends_each: usize,
    /// From the start of the agent until it serves.
    start_s: f64,
    /// CPU time of the idle agent, in percent of one core.
    idle_cpu_pct: f64,
    /// The same after all backends have stopped responding.
    dead_cpu_pct: f64,
    /// Duration of `redirector set` for one weight.
    one_weight_s: f64,
    /// Duration of `redirector apply` for 500 weights.
    many_weights_s: f64,
    /// Duration of `redirector get backends`.
    list_s: f64,
    /// Duration of a scrape with all series.
    scrape_s: f64,
    /// The same without the series of each backend and path.
    short_scrape_s: f64,
    #[serde(flatten)]
    disturbance: Disturbance,
}

pub(crate) fn run(short: bool, rows: &mut Rows) -> Result<()> {
    for &(services, backends) in if short { &SIZES[..2] } else { &SIZES[..] } {
        rows.push(&Site::new(1, services, backends)?.measure(if short { 5 } else { 10 })?)?;
    }
    for &(services, backends) in if short { &SIZES[..1] } else { &CLUSTER_SIZES[..] } {
        rows.push(&Site::new(3, services, backends)?.measure_cluster()?)?;
    }
    Ok(())
}

/// Measurement of a cluster.
#[derive(Debug, Serialize)]
struct ClusterMeasurement {
    nodes: u8,
    services: usize,
    backends_each: usize,
    /// Duration of `redirector apply` for all services, until all nodes have applied them.
    all_services_s: f64,
    /// The same for 500 weights.
    many_weights_s: f64,
    /// Elections during that time.
    leader_changes: u64,
    /// Longest time without a reply when a node dies during such a change, with heartbeats `fast`.
    gap_at_death_ms: f64,
    /// Rounds of heartbeats that a node skipped while it was scraped without a pause. A round has 10 ms.
    skipped_by_scrapes: u64,
    /// The same during an equal time without scrapes.
    skipped_without_scrapes: u64,
    #[serde(flatten)]
    disturbance: Disturbance,
}

/// Returns the address of the backend with this number in each pool.
fn address(backend: usize) -> String {
    format!("198.19.{}.{}", backend / 250, backend % 250 + 1)
}

struct Site {
    lab: Lab,
    echo: Vec<SocketAddr>,
    services: usize,
    backends: usize,
}

impl Site {
    fn new(nodes: u8, services: usize, backends: usize) -> Result<Self> {
        let topology = Topology { nodes, backends: 1, ..Topology::for_test("sites") };
        let mut lab = Lab::up(&topology)?;
        let mut config = Config::standard(&topology);
        if nodes > 1 {
            config = Config { heartbeat: Some("fast".to_owned()), ..config.with_echo() };
        }
        // One host responds to the checks of all backends and VIPs.
        let all_vips = Vip { address: "198.18.0.0/16".to_owned(), ..config.vip[0].clone() };
        lab.configure(&Config { vip: [config.vip.clone(), vec![all_vips]].concat(), ..config.clone() })?;
        lab.serve()?;
        let add = |backend| format!("address add {} dev lo", address(backend));
        lab.host("b1")?.ip(&(0..backends).map(add).collect::<Vec<_>>())?;
        lab.start_decaps()?;
        lab.configure(&config)?;
        let sizes = "[map_sizes]\nservices = 4096\npools = 4096\nvips = 4096\nbackends = 65534\n";
        for node in lab.nodes() {
            let file = lab.config_file(&node);
            fs::write(&file, fs::read_to_string(&file)?.replacen("[map_sizes]\n", sizes, 1))?;
        }
        Ok(Self { lab, echo: config.targets(ECHO_PORT), services, backends })
    }

    /// Returns the services and pools. `changed` backends have another weight, in as many pools as possible.
    fn text(&self, changed: usize) -> String {
        let next_hop = Role::Backend(1).v4();
        let mut text = String::new();
        for service in 0..self.services {
            let vip = format!("198.18.{}.{}", service / 250, service % 250 + 1);
            text += &format!(
                "[[vip]]\naddress = \"{vip}\"\nadvertise = \"none\"\n\
                 [[service]]\nname = \"s{service}\"\nvip = \"{vip}\"\nprotocol = \"tcp\"\n\
                 ports = 80\npool = \"p{service}\"\n[[pool]]\nname = \"p{service}\"\nmode = \"ipip\"\n"
            );
            for backend in 0..self.backends {
                let weight = if backend * self.services + service < changed { 3 } else { 1 };
                let address = address(backend);
                text += &format!(
                    "[[pool.backend]]\nname = \"b{backend}\"\naddress = \"{address}\"\nweight = {weight}\n\
                     [[pool.backend.path]]\ninterface = \"eth0\"\nnext_hop = \"{next_hop}\"\n"
                );
            }
        }
        text
    }

    /// Starts a single node with all services, and waits until it is idle. Returns the seconds until it served.
    fn start(&self) -> Result<f64> {
        let file = self.lab.config_file("n1");
        fs::write(&file, text::with_shared(&fs::read_to_string(&file)?, "")?)?;
        fs::write(file.with_file_name(CLUSTER_FILE), self.text(0))?;
        let started = Instant::now();
        self.lab.start_agents()?;
        let start_s = started.elapsed().as_secs_f64();
        self.wait_for_checks()?;
        thread::sleep(SETTLE_TIME);
        Ok(start_s)
    }

    /// Returns the CPU time of that node's agent in the next seconds.
    fn cpu_time(&self, seconds: u64) -> Result<Share> {
        let pid = self.lab.process("n1-agent")?.pid;
        let before = Usage::of(pid)?;
        thread::sleep(Duration::from_secs(seconds));
        Ok(Usage::of(pid)?.since(&before))
    }

    fn measure(&self, seconds: u64) -> Result<Measurement> {
        let meter = DisturbanceMeter::start();
        let start_s = self.start()?;
        let idle_cpu_pct = self.cpu_time(seconds)?.all;
        let log = fs::read_to_string(self.lab.directory().join("n1-agent.log"))?;
        ensure!(!log.contains("panic mode on"), "the backends fail their checks, so the agent was not idle");
        let list_s = self.time(&["get", "backends", "-o", "json"])?;
        let scrape_s = self.scrape("/metrics")?;
        let short_scrape_s = self.scrape("/metrics?omit=backends")?;
        let one_weight_s = self.time(&["set", "backend", "p0/b0", "weight=2"])?;
        let many_weights_s = self.apply(&self.text(MANY))?;
        self.kill_backends()?;
        Ok(Measurement {
            nodes: 1,
            services: self.services,
            backends_each: self.backends,
            start_s,
            idle_cpu_pct,
            dead_cpu_pct: self.cpu_time(seconds)?.all,
            one_weight_s,
            many_weights_s,
            list_s,
            scrape_s,
            short_scrape_s,
            disturbance: meter.disturbance(),
        })
    }

    /// Returns the duration of a scrape in seconds, after a first one that counts the Maglev entries.
    fn scrape(&self, path: &str) -> Result<f64> {
        let first = Instant::now();
        self.lab.get_ok("n1", path)?;
        // The listener rests three times as long as it has computed, and reuses its response for half a second.
        thread::sleep(first.elapsed() * 3 + Duration::from_secs(1));
        let started = Instant::now();
        self.lab.get_ok("n1", path)?;
        Ok(started.elapsed().as_secs_f64())
    }

    /// Repeats a step for some time. Returns the rounds of heartbeats that n1 has skipped.
    fn skipped_during(&self, step: impl Fn() -> Result<()>) -> Result<u64> {
        let skipped = || {
            let nodes: Vec<Value> = self.lab.ask("n1", &["get", "nodes"])?;
            nodes.iter().find_map(|node| node["sender"]["skipped"].as_u64()).context("n1 does not show its sender")
        };
        let before = skipped()?;
        let started = Instant::now();
        while started.elapsed() < SCRAPE_TIME {
            step()?;
        }
        Ok(skipped()? - before)
    }

    /// Waits until every backend has responded to a check.
    fn wait_for_checks(&self) -> Result<()> {
        self.lab.process("n1-agent")?.wait_until("all backends are alive", || {
            let list = step::read(&mut self.lab.redirector("n1", &["get", "backends"])?)?;
            Ok(list.matches(" alive").count() >= self.services * self.backends)
        })
    }

    /// Lets the host of all backends drop every packet, and waits until the agent has taken them out.
    fn kill_backends(&self) -> Result<()> {
        self.lab.refuse("b1", "drop")?;
        self.lab.process("n1-agent")?.wait_until("no path is alive", || {
            Ok(self.lab.paths::<Value>("n1")?.iter().all(|path| path["alive"] == false))
        })?;
        thread::sleep(DEAD_SETTLE_TIME);
        Ok(())
    }

    fn measure_cluster(&self) -> Result<ClusterMeasurement> {
        let meter = DisturbanceMeter::start();
        self.lab.start_agents()?;
        let members = text::shared(&fs::read_to_string(self.lab.config_file("n1"))?)?;
        let before = self.term()?;
        let all_services_s = self.apply(&format!("{members}\n{}", self.text(0)))?;
        let many_weights_s = self.apply(&format!("{members}\n{}", self.text(MANY)))?;
        let leader_changes = self.term()? - before;
        let skipped_without_scrapes = self.skipped_during(|| {
            thread::sleep(SCRAPE_TIME);
            Ok(())
        })?;
        let skipped_by_scrapes = self.skipped_during(|| self.lab.get_ok("n1", "/metrics").map(drop))?;
        Ok(ClusterMeasurement {
            nodes: 3,
            services: self.services,
            backends_each: self.backends,
            all_services_s,
            many_weights_s,
            leader_changes,
            skipped_by_scrapes,
            skipped_without_scrapes,
            gap_at_death_ms: self.gap_at_death(&format!("{members}\n{}", self.text(0)))?,
            disturbance: meter.disturbance(),
        })
    }

    /// Lets n3 die while a change is on its way. Returns the longest time for which a flow got no reply, in ms.
    fn gap_at_death(&self, text: &str) -> Result<f64> {
        // The network still sends to a dead node. Its flows enter at another one.
        [VIPS4, VIPS6].iter().try_for_each(|vips| self.lab.steer(vips, &["n1"]))?;
        let stream = self.lab.client().run(|| Stream::new(PACKETS_PER_S, &self.echo, FLOWS).start())??;
        thread::sleep(SETTLE_TIME);
        let next = self.lab.write_file("n1/next.toml", text)?;
        let mut apply = self.lab.redirector("n1", &["apply", &next.display().to_string()])?;
        let mut apply = apply.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        thread::sleep(DEATH_AFTER);
        self.lab.kill("n3")?;
        // The dead node does not confirm the change.
        apply.wait()?;
        let report = stream.finish()?;
        ensure!(report.wrong == 0 && report.answered > 0, "{report:#?}");
        Ok(report.gap_max_us as f64 / 1_000.0)
    }

    fn term(&self) -> Result<u64> {
        let nodes: Vec<Value> = self.lab.ask("n1", &["get", "nodes"])?;
        let term = nodes.iter().find_map(|node| node["consensus"]["term"].as_u64());
        term.context("n1 does not show its term")
    }

    /// Applies a text, and returns how long it took until all nodes used it, in seconds.
    fn apply(&self, text: &str) -> Result<f64> {
        let next = self.lab.write_file("n1/next.toml", text)?;
        self.time(&["apply", &next.display().to_string()])
    }

    /// Runs a command on the node, and returns how long it took in seconds.
    fn time(&self, args: &[&str]) -> Result<f64> {
        let mut command = self.lab.redirector("n1", args)?;
        let started = Instant::now();
        step::read(command.stdout(Stdio::null()))?;
        Ok(started.elapsed().as_secs_f64())
    }
}
