//! The episodes of [`Kind::Cluster`]: faults of nodes overlap, while an operator changes the pool about once a second.

mod faults;
mod guarantees;
mod split_brain;

use clap::ValueEnum as _;
pub use faults::Fault;
use fixtures::random::Random;
pub(super) use guarantees::Guarantees;
use promises::{OUTAGE_OF_SEVERAL, RECOVERY_TIME};
use redirector_config::Protocol;
use redirector_types::node::NodeId;

use super::layout::Timing;
use super::responders::CHECK_STEP;
use super::{Habit, Kind, Layout, Site};
use crate::world::World;
use crate::{Failure, HOSTS, MS, SECOND, Summary, nanos};

const EPISODES: usize = 3;

/// Number of simultaneous connections.
const CONNECTIONS: usize = 24;

/// Average interval of the operator's changes.
const CHANGE_INTERVAL: u64 = 900 * MS;

/// The indices of the services.
const STATELESS: usize = 0;
const STATEFUL: usize = 1;

/// A site, and its operator.
struct Cluster {
    site: Site,
    /// Number of proposed changes.
    changes: u64,
    /// Time of the next one. `None` while the operator waits.
    change_at: Option<u64>,
}

/// Draws the timing. Migrations and flows are short, so that they end within a run.
pub(super) fn draw_layout(random: &mut Random) -> Layout {
    let (heartbeat, timeout) = random.pick(&[("fast", 30 * MS), ("25ms x 4", 100 * MS), ("standard", 300 * MS)]);
    let down_after = random.pick(&["1s", "2s", "10s"]);
    let mut layout = Layout {
        timing: Timing { heartbeat, timeout, down_after, drift_ppm_max: random.pick(&[50, 200, 20_000]) },
        flows: 1024,
        has_probes: false,
        settings: "[flow_timeouts]\ntcp_established = '20s'\n",
        ..Layout::new(Kind::Cluster, HOSTS, 3)
    };
    layout.pools[0].settings = "min_migration_time = '1s'";
    layout.add_service(0, Protocol::Tcp);
    layout.services[STATEFUL].is_stateful = true;
    layout
}

pub(super) fn run(layout: Layout, seed: u64) -> Result<Summary, Failure> {
    let mut site = Site::start(layout, seed)?;
    site.world.log(format_args!("{:?}", site.layout.timing));
    site.checks_problems = true;
    let mut cluster = Cluster { site, changes: 0, change_at: Some(0) };
    cluster.advance(1_500 * MS)?;
    for _ in 0..EPISODES {
        cluster.run_faults()?;
        cluster.recover()?;
    }
    if cluster.site.world.script.once_in(4) {
        cluster.run_split_brain()?;
    }
    cluster.run_lasting_faults()?;
    cluster.recover()?;
    Ok(cluster.site.finish())
}

impl Cluster {
    /// Runs one fault or two. Some of the failed hosts restart while the other faults last.
    fn run_faults(&mut self) -> Result<(), Failure> {
        self.advance_between(200 * MS, 800 * MS)?;
        self.inject_any_fault();
        if self.site.world.script.once_in(2) {
            self.advance_between(20 * MS, 4 * SECOND)?;
            self.inject_any_fault();
        }
        self.advance_between(100 * MS, 4 * SECOND)?;
        for node in 1..=HOSTS {
            if self.site.world.script.once_in(2) {
                self.site.start_node(node);
            }
        }
        self.advance_between(100 * MS, 1_600 * MS)
    }

    /// Runs two faults until clients must be served again, and for some more seconds.
    fn run_lasting_faults(&mut self) -> Result<(), Failure> {
        self.advance(2 * SECOND)?;
        self.inject_any_fault();
        self.advance_between(20 * MS, 4 * SECOND)?;
        self.inject_any_fault();
        self.advance(nanos(OUTAGE_OF_SEVERAL) + 2 * SECOND)
    }

    fn inject_any_fault(&mut self) {
        let fault = self.site.world.script.pick(Fault::value_variants());
        let node = 1 + self.site.world.script.below(HOSTS.into()) as u8;
        self.site.inject(fault, node);
    }

    /// Ends all faults. The cluster must soon commit a change, and then say that it has recovered.
    fn recover(&mut self) -> Result<(), Failure> {
        self.advance_until("all hosts can start", 2, |world| {
            world.hosts.iter().all(|host| host.has_booted(world.now))
        })?;
        self.site.world.heal();

        let changes = self.site.world.summary.changes;
        self.change_at = Some(self.site.world.now);
        self.advance_until("one leader, one table, two owners each, and a new change", 10, |world| {
            world.is_stable() && world.summary.changes > changes
        })?;
        self.change_at = None;
        self.advance_until(
            "all nodes say that the cluster has recovered",
            RECOVERY_TIME.as_secs(),
            World::reports_recovery,
        )?;
        // The next fault counts as one that comes alone.
        self.site.world.timeline = self.site.layout.timeline();
        self.change_at = Some(self.site.world.now + self.site.world.random.number() % CHANGE_INTERVAL);
        Ok(())
    }

    fn advance_until(&mut self, what: &str, within_s: u64, holds: impl Fn(&World) -> bool) -> Result<(), Failure> {
        let end = self.site.world.now + within_s * SECOND;
        while !holds(&self.site.world) {
            if self.site.world.now >= end {
                return Err(self.site.world.cluster_failure(format!("not within {within_s} s: {what}")));
            }
            self.advance(2 * CHECK_STEP)?;
        }
        Ok(())
    }

    fn advance_between(&mut self, shortest: u64, longest: u64) -> Result<(), Failure> {
        let time = shortest + self.site.world.script.number() % (longest - shortest);
        self.advance(time)
    }

    /// Lets time pass. The steps are shorter than on other sites, since a failover may take only 30 ms here.
    fn advance(&mut self, time: u64) -> Result<(), Failure> {
        for _ in 0..time / CHECK_STEP {
            self.site.review_guarantees();
            self.site.note_open_clients();
            self.site.advance_cluster(CHECK_STEP)?;
            let now = self.site.world.now;
            if self.change_at.is_some_and(|at| at <= now) {
                let random = &mut self.site.world.random;
                self.change_at = Some(now + CHANGE_INTERVAL / 2 + random.number() % CHANGE_INTERVAL);
                let at = random.below(HOSTS.into());
                self.propose_change(at);
            }
            self.run_clients();
        }
        Ok(())
    }

    /// Proposes to drain the next backend, and to activate the last one again. Each fourth change drains none.
    fn propose_change(&mut self, at: usize) {
        self.changes += 1;
        let Site { world, layout, .. } = &mut self.site;
        layout.pools[0].draining = [(self.changes % 4) as u8].into();
        world.propose(at, format!("# change {}\n{}", self.changes, layout.text(NodeId(1))));
    }

    /// A client sends about twice a second, and vanishes after 15 s on average.
    fn run_clients(&mut self) {
        let site = &mut self.site;
        if site.connections.len() == CONNECTIONS && site.world.random.once_in(60) {
            site.connections.swap_remove(site.world.random.below(CONNECTIONS));
        }
        if site.connections.len() < CONNECTIONS && site.world.random.once_in(2) {
            let service = site.world.random.pick(&[STATELESS, STATEFUL, STATEFUL]);
            site.connect(service, 1, Habit::Busy);
        }
        let now = site.world.now;
        site.use_connections(|one| now - one.sent_at >= 200 * MS + one.opened_at % (700 * MS));
    }
}
