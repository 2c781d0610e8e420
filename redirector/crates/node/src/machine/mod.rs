//! [`Node`], the agent's control loop without I/O. Inputs schedule [`steps`]; polling runs them in their fixed order.
//!
//! ```text
//! a commit ─► ReadState ─► Configuration ─► Checks ─► Backends ─► Slots ─► Planner, Addresses ─┐
//! the tick timer, a changed alive bit ─────────────────────────────────────────────────────────┴─► Tick ─► View
//! ```

mod audit;
mod backends;
mod committed;
pub(crate) mod context;
pub(crate) mod events;
pub(crate) mod input;
mod measurements;
pub(crate) mod output;
mod steps;
mod tick;
pub(crate) mod timers;

use std::collections::{BTreeSet, VecDeque};

use anyhow::Result;
use redirector_config::{Config, Key, Prefix};
use redirector_policy::planner::NodeReport;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables;
use redirector_tables::scan_result::ScanResult;
use redirector_types::time::Time;

use self::audit::AuditSchedule;
use self::context::{Context, MapTypes};
use self::events::Published;
use self::input::{CommittedState, Input, Measurement};
use self::measurements::MeasurementSchedule;
use self::output::Output;
use self::steps::{Step, Steps};
use self::tick::Quiet;
use self::timers::{Timer, Timers};
use crate::addresses::liveness::ClusterLiveness;
use crate::addresses::rejoin::Rejoin;
use crate::configuration::confirm::Confirmation;
use crate::eligibility::links::LinkHealth;
use crate::heartbeats::controller::{Host, LivenessController};
use crate::heartbeats::incarnation::Incarnation;
use crate::heartbeats::schedule::HeartbeatPlan;
use crate::ownership::audit::Audit;
use crate::ownership::reconciler::Reconciler;
use crate::path_health::backends::Backends;
use crate::record::NodeRecord;
use crate::shedding::metric::Metrics;
use crate::shedding::shedder::LoadShedder;
use crate::shedding::slot_share::{RECOVERY_STEP, SlotShare};

/// One node, without sockets, threads, clock or disk. Its caller repeats this:
///
/// 1. Pass an event to [`Node::handle`].
/// 2. Call [`Node::poll_output`] until it returns `None`. Carry out each output, and pass its result to [`Node::handle`],
///    before polling the next one.
/// 3. Wait for the next event, at most until [`Node::poll_timeout`].
pub struct Node {
    controller: LivenessController,
    reconciler: Reconciler,
    backends: Backends,
    shedder: LoadShedder,
    metrics: Metrics,
    slot_share: SlotShare,
    links: LinkHealth,
    confirmation: Confirmation,
    audit: Audit,
    audit_schedule: AuditSchedule,

    steps: Steps,
    timers: Timers,
    measurement_schedule: MeasurementSchedule,
    outputs: VecDeque<Output>,

    has_started: bool,
    /// The committed state that is being applied.
    target: Option<CommittedState>,
    scan: Option<Box<ScanResult>>,
    measurement: Measurement,
    /// Whether the committed configuration lacks this node.
    is_unlisted: bool,
    /// Whether this node has failed to install the committed configuration, ever since it returned to the cluster.
    cannot_catch_up: bool,
    /// Whether the members reject this node's connections.
    is_refused: bool,
    /// Set while all nodes serve and nothing changes. `None`: the next tick checks the peers.
    quiet: Option<Quiet>,
    /// When a tick last checked the peers.
    checked_peers_at: Option<Time>,

    /// The last report to the leader, and when it was sent.
    reported: Option<(NodeReport, Time)>,
    /// The last view and unserved addresses that were sent to the [address holder](crate::addresses::holder).
    view: ClusterLiveness,
    unserved: BTreeSet<Prefix>,
    rejoin: Rejoin,
    published: Published,
}

impl Node {
    /// Creates a node whose maps hold the `desired` tables. It begins by applying the committed state.
    pub fn new(controller: LivenessController, reconciler: Reconciler, desired: &DesiredTables, now: Time) -> Self {
        let mut steps = Steps::default();
        steps.schedule(Step::ReadState);
        Self {
            controller,
            reconciler,
            backends: Backends::new(desired, now),
            shedder: LoadShedder::default(),
            metrics: Metrics::default(),
            slot_share: SlotShare::full(RECOVERY_STEP),
            links: LinkHealth::default(),
            confirmation: Confirmation::default(),
            audit: Audit::default(),
            audit_schedule: AuditSchedule::default(),
            steps,
            timers: Timers::default(),
            measurement_schedule: MeasurementSchedule::default(),
            outputs: VecDeque::new(),
            has_started: false,
            target: None,
            scan: None,
            measurement: Measurement::default(),
            is_unlisted: false,
            cannot_catch_up: false,
            is_refused: false,
            quiet: None,
            checked_peers_at: None,
            reported: None,
            view: ClusterLiveness::default(),
            unserved: BTreeSet::new(),
            rejoin: Rejoin::default(),
            published: Published::new(now),
        }
    }

    /// Starts with another slot share, such as one that recovers faster in tests.
    #[must_use]
    pub fn with_slot_share(self, slot_share: SlotShare) -> Self {
        Self { slot_share, ..self }
    }

    /// Handles an event, or the result of an output.
    pub fn handle(&mut self, input: Input, now: Time) {
        match input {
            Input::Timeout => self.handle_timeout(now),
            Input::Started => {
                self.has_started = true;
                self.steps.schedule(Step::Addresses);
            }
            Input::Committed | Input::JobFinished => self.steps.schedule(Step::ReadState),
            Input::PeersChanged => self.schedule_full_tick(),
            Input::InterfacesChanged => self.steps.schedule(Step::Interfaces),
            Input::NextHopsStale => self.steps.schedule(Step::NextHops),
            Input::AddressesStale => self.steps.schedule(Step::Addresses),
            Input::TablesChanged => self.steps.schedule(Step::Checks),
            Input::FlowsScanned(scan) => {
                self.scan = Some(scan);
                self.steps.schedule(Step::FlowScan);
            }
            Input::Refused(is_refused) => {
                self.is_refused = is_refused;
                self.update_membership();
            }
            Input::Reverted(version) => self.reconciler.set_reverted_version(version),
            Input::Resumed(version, age) => self.confirmation = Confirmation::resume(version, age, now),
            Input::LogLost => self.reconciler.forget(),
            Input::Restored => self.backends.drains.note_lost_flows(Some(now)),
            Input::State(committed) => self.handle_state(committed),
            Input::Installed(result) => self.handle_installed(result),
            Input::ChecksConfigured(result) => self.handle_checks_configured(result),
            Input::Measured(measurement) => self.handle_measurement(*measurement),
            Input::PingsSent(sent) => self.handle_sent_pings(&sent, now),
            Input::ReportFailed => self.reported = None,
        }
    }

    /// Runs pending steps until one has an output. Returns `None` if no step can run.
    pub fn poll_output(&mut self, context: &mut Context<'_, impl MapTypes>, now: Time) -> Option<Output> {
        while self.outputs.is_empty() {
            let step = self.steps.take_next(context.is_busy)?;
            self.run(step, context, now);
        }
        self.outputs.pop_front()
    }

    /// Returns when [`Input::Timeout`] is due next.
    pub fn poll_timeout(&self) -> Time {
        self.timers.next_due()
    }

    /// Applies a configuration to the heartbeats, as part of [`Output::ConfigureChecks`].
    pub fn configure_heartbeats(
        &mut self,
        maps: &mut impl LivenessTables,
        config: &Config,
        keys: &[Key],
        desired: &DesiredTables,
        host: Host<impl FnOnce() -> Result<Incarnation>>,
    ) -> Result<HeartbeatPlan> {
        self.controller.configure(maps, config, keys, desired, host)
    }

    /// Returns the record that says whether this node may serve.
    pub fn record(&self) -> &NodeRecord {
        self.controller.record()
    }

    /// Returns the liveness of the peers.
    pub fn controller(&self) -> &LivenessController {
        &self.controller
    }

    /// Returns how far the maps follow the committed state.
    pub fn reconciler(&self) -> &Reconciler {
        &self.reconciler
    }

    /// Returns the states of the backends.
    pub fn backends(&self) -> &Backends {
        &self.backends
    }

    /// Returns the timer of an unconfirmed configuration.
    pub fn confirmation(&self) -> &Confirmation {
        &self.confirmation
    }

    /// Returns why this node has not applied the committed state completely.
    pub fn problem(&self) -> Option<&String> {
        self.steps.problem()
    }

    fn handle_timeout(&mut self, now: Time) {
        for timer in Timer::ALL {
            if !self.timers.expire(timer, now) {
                continue;
            }
            self.steps.schedule(Step::Timer(timer));
            match timer {
                Timer::Tick => {
                    self.steps.schedule(Step::Measure);
                    if self.backends.drains.awaits_first_counts(now) {
                        self.steps.schedule(Step::Drains);
                    }
                }
                Timer::Check => {
                    self.steps.schedule(Step::Quorum);
                    self.steps.schedule(Step::Events);
                    self.steps.schedule(Step::Audit);
                    self.steps.schedule(Step::Drains);
                    self.steps.schedule(Step::Confirmation);
                }
                Timer::Repair => self.steps.schedule_repair(),
                Timer::Verify | Timer::Refresh => {}
            }
        }
    }

    fn run(&mut self, step: Step, context: &mut Context<'_, impl MapTypes>, now: Time) {
        match step {
            Step::FlowScan => self.use_flow_scan(context, now),
            Step::ReadState => self.read_state(),
            Step::Configuration => self.apply_configuration(context, now),
            Step::RemovedBackends => self.restore_removed_backends(),
            Step::Checks => self.outputs.push_back(Output::ConfigureChecks),
            Step::Backends => self.update_backends(context, now),
            Step::Slots => self.write_slots(context),
            Step::Interfaces => self.outputs.push_back(Output::UpdateInterfaces),
            Step::NextHops => self.outputs.push_back(Output::ReadNextHops),
            Step::Planner => self.outputs.push_back(Output::ConfigurePlanner),
            Step::Addresses => {
                self.links.configure(context.config);
                self.outputs.push_back(Output::ConfigureAddresses);
                self.schedule_full_tick();
            }
            Step::Evaluate => self.evaluate_measurement(context.config, now),
            Step::Measure if self.has_started => {
                self.outputs.push_back(Output::Measure(self.measurement_schedule.take_due(now)))
            }
            // No tick before `Input::Started`: it would tell the peers that this node can take VIPs over.
            Step::Measure => self.outputs.push_back(Output::PublishStates),
            Step::Tick => self.tick(context, now),
            Step::Unserved => self.update_unserved(context.config),
            Step::View => self.update_view(context, now),
            Step::Quorum => self.sample_quorum(context, now),
            Step::Events => self.emit_events(context, now),
            Step::Audit => self.audit(context, now),
            Step::Drains => self.update_drains(context, now),
            Step::Confirmation => self.check_confirmation(context, now),
            Step::Timer(timer) => self.outputs.push_back(Output::Timer(timer)),
        }
    }
}
