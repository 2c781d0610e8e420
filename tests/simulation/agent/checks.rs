//! Runs the product's L4 checks, probes and path heartbeats, as the threads of the health crate do. Packets of checks are
//! not built: the [`Responders`] say what comes back.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use fixtures::random::Random;
use redirector_config::{Config, L4CheckTiming};
use redirector_node::path_health::host_check::{HostCheck, HostResults, OwnLoss, ResponseKind};
use redirector_node::path_health::l4_plan::{L4Plan, is_neighbour, own_address, replace_checks};
use redirector_node::path_health::monitor_plan::PathMonitorPlan;
use redirector_node::path_health::path_set::{PathSet, RunningChecks};
use redirector_node::path_health::rise_fall::{ProbeStateMachine, Rules};
use redirector_node::path_health::shared_probe::SharedProbe;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_policy::backend::check_result::CheckResult;
use redirector_policy::backend::verdict::BackendVerdict;
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::checks::{CheckedHost, CheckedService, Target};
use redirector_tables::paths::PathTables as _;
use redirector_types::time::Time;

use crate::path_table::PathTable;

/// How often the product's thread sends L4 checks and reads their responses.
const ROUND: Duration = Duration::from_millis(50);

/// The hosts that a node checks, as that node reaches them.
pub(crate) trait Responders {
    /// Returns whether a host responds to a ping, or to ARP or ND.
    fn ping(&mut self, host: IpAddr) -> bool;

    /// Returns the responses of a host to an L4 check.
    fn check_service(&mut self, host: IpAddr, service: &CheckedService) -> &'static [ResponseKind];

    /// Probes a host. [`BackendVerdict::Down`] is a timeout.
    fn probe(&mut self, host: IpAddr) -> Result<(), BackendVerdict>;
}

/// The state of one check.
pub struct Probe {
    machine: RefCell<ProbeStateMachine>,
    /// Counts the changes of all results of this agent.
    changes: Rc<Cell<u64>>,
}

impl SharedProbe for Probe {
    fn machine(&self) -> impl Deref<Target = ProbeStateMachine> {
        self.machine.borrow()
    }

    fn update(&self, change: impl FnOnce(&mut ProbeStateMachine)) {
        let mut machine = self.machine.borrow_mut();
        let before = (machine.check_result, machine.verdict(), machine.is_flapping);
        change(&mut machine);
        let after = (machine.check_result, machine.verdict(), machine.is_flapping);
        self.changes.set(self.changes.get() + u64::from(before != after));
    }

    fn check_result(&self) -> CheckResult {
        self.machine.borrow().check_result
    }
}

/// The L4 checks of one host.
struct L4Host {
    host: CheckedHost,
    state: HostCheck<Probe>,
    /// The responses that the next round reads.
    responses: Vec<((IpAddr, u16), ResponseKind)>,
    has_arp_response: bool,
}

impl L4Host {
    fn new(host: &CheckedHost) -> Self {
        let state = HostCheck::new(host.timing, is_neighbour(host));
        Self { host: host.clone(), state, responses: Vec::new(), has_arp_response: false }
    }

    fn run_round(&mut self, responders: &mut impl Responders, own_loss: OwnLoss, now: Time) {
        for (from, kind) in self.responses.drain(..) {
            self.state.answered(now, from, kind);
        }
        if std::mem::take(&mut self.has_arp_response) {
            self.state.neighbour_answered(now);
        }

        while let Some(due) = self.state.next(now, own_loss) {
            let address = own_address(&self.host);
            let from = (due.service.vip, due.service.port);
            self.responses.extend(responders.check_service(address, &due.service).iter().map(|kind| (from, *kind)));
            self.has_arp_response |= due.asks_neighbour && responders.ping(address);
        }
    }
}

/// The probe of one target.
struct RunningProbe {
    target: Target,
    results: Arc<Probe>,
    /// When the probe ends that waits for a response in vain.
    times_out_at: Option<Time>,
}

impl RunningProbe {
    fn run(&mut self, responders: &mut impl Responders, random: &mut Random, now: Time) {
        if self.times_out_at.take_if(|at| now >= *at).is_some() {
            self.results.update(|machine| machine.record_result(now, Err(CheckFailure::timed_out("no response"))));
        }
        if self.times_out_at.is_some() || now < self.results.machine().due {
            return;
        }

        self.results.update(|machine| machine.record_start(now, random.number()));
        match responders.probe(self.target.address) {
            Err(BackendVerdict::Down) => self.times_out_at = Some(now + self.target.probe.timeout),
            result => {
                let result = result.map(|()| None).map_err(|verdict| CheckFailure::new(verdict, "it fails"));
                self.results.update(|machine| machine.record_result(now, result));
            }
        }
    }
}

/// The health checks of a node, and the states of its paths.
pub struct SimulatedChecks {
    pub states: PathSet<Probe, PathTable>,
    table: PathTable,
    heartbeats: PathMonitorPlan,
    plan: L4Plan<Probe>,
    /// Both lists are in the order of their first paths, so that equal seeds give equal runs.
    hosts: Vec<L4Host>,
    probes: Vec<RunningProbe>,
    pub(super) result_changes: Rc<Cell<u64>>,
    pub(super) is_link_lossy: bool,
    random: Random,
    due: Time,
}

impl SimulatedChecks {
    /// Starts without paths. The seed decides when probes start.
    pub fn new(table: PathTable, seed: u64) -> Self {
        Self {
            states: PathSet::new(table.clone(), 0),
            table,
            heartbeats: PathMonitorPlan::default(),
            plan: L4Plan::new(),
            hosts: Vec::new(),
            probes: Vec::new(),
            result_changes: Rc::default(),
            is_link_lossy: false,
            random: Random::new(seed),
            due: Time::ZERO,
        }
    }

    /// Applies a configuration. Checks and paths that stay keep their states.
    pub(super) fn configure(&mut self, config: &Config, desired: &DesiredTables, now: Time) {
        let checks = desired.watched.iter().filter_map(|(&id, watched)| Some((id, watched.services.as_ref()?)));
        let share = |machine| Probe { machine: RefCell::new(machine), changes: self.result_changes.clone() };
        let services = replace_checks(&mut self.plan, checks, share, now);
        self.configure_hosts(desired, now);
        let checks = RunningChecks { services, probes: self.configure_probes(desired, now) };
        self.heartbeats =
            self.states.configure(config, desired, checks, now).expect("the maps have room for all paths");
    }

    fn configure_hosts(&mut self, desired: &DesiredTables, now: Time) {
        let mut known: HashMap<_, _> = self.hosts.drain(..).map(|one| (one.host.clone(), one)).collect();
        let mut plan = self.plan.clone();
        let least = L4CheckTiming::least_interval(plan.values().map(HostResults::len).sum());
        for checks in desired.watched.values().filter_map(|watched| watched.services.as_ref()) {
            let Some(services) = plan.remove(&checks.host) else { continue };
            let mut host = known.remove(&checks.host).unwrap_or_else(|| L4Host::new(&checks.host));
            host.state.configure(services, least, self.random.below(100) as f64 / 100.0, now);
            self.hosts.push(host);
        }
    }

    /// Returns the results of the probes by path id.
    fn configure_probes(&mut self, desired: &DesiredTables, now: Time) -> BTreeMap<u16, Arc<Probe>> {
        let mut known: HashMap<_, _> = self.probes.drain(..).map(|one| (one.target.clone(), one)).collect();
        let mut shared: HashMap<&Target, Arc<Probe>> = HashMap::new();
        let mut paths = BTreeMap::new();
        for (&id, watched) in desired.watched.iter() {
            let Some(target) = &watched.probe else { continue };
            let results = shared.entry(target).or_insert_with(|| {
                let probe = known.remove(target).unwrap_or_else(|| self.start_probe(target, now));
                let results = probe.results.clone();
                self.probes.push(probe);
                results
            });
            paths.insert(id, results.clone());
        }
        paths
    }

    fn start_probe(&mut self, target: &Target, now: Time) -> RunningProbe {
        let machine = ProbeStateMachine::new(Rules::of(target), now, self.random.number());
        let results = Probe { machine: RefCell::new(machine), changes: self.result_changes.clone() };
        RunningProbe { target: target.clone(), results: results.into(), times_out_at: None }
    }

    /// Runs a round of checks and probes, if it is due.
    pub(super) fn run(&mut self, responders: &mut impl Responders, now: Time) {
        self.send_heartbeats(responders, now.as_nanos());
        if now < self.due {
            return;
        }
        // As in the product, rounds are exactly one interval apart, or a repeated check would often miss its round.
        let now = if now - self.due < ROUND / 2 { self.due } else { now };
        self.due = now + ROUND;

        let own_loss = OwnLoss { dropped_at: None, is_link_lossy: self.is_link_lossy };
        self.hosts.iter_mut().for_each(|host| host.run_round(responders, own_loss, now));
        self.probes.iter_mut().for_each(|probe| probe.run(responders, &mut self.random, now));
    }

    fn send_heartbeats(&self, responders: &mut impl Responders, now: u64) {
        for end in &self.heartbeats.ends {
            let tx = self.table.monitor_tx(end.number);
            if now / end.interval == tx.time(tx.sequence.load()) / end.interval {
                continue;
            }
            self.heartbeats.next_request(end.number, tx, 0, now);
            if responders.ping(end.monitor.target) {
                self.table.record_reply(end.number, now);
            }
        }
    }
}
