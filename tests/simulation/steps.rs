//! The order of a node's steps and their retries, on a host that only records them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use fixtures::cluster::{ForwardMode, configuration};
use redirector_config::{Config, ConfigVersion};
use redirector_node::configuration::confirm::RunningVersion;
use redirector_node::heartbeats::controller::LivenessController;
use redirector_node::ownership::reconciler::Reconciler;
use redirector_node::{CommittedState, Context, Input, Installed, Node, Output};
use redirector_policy::state::{ClusterState, LogIndex};
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;
use simulation::agent::SimulatedChecks;
use simulation::data_plane::Plane;
use simulation::injected_bugs::InjectedBug;

struct Recorder {
    node: Node,
    config: Config,
    desired: DesiredTables,
    plane: Plane,
    now: Time,
    state: Arc<ClusterState>,
    has_new_keys: bool,
    is_disk_slow: bool,
    is_busy: bool,
    do_checks_fail: bool,
    steps: Vec<&'static str>,
}

impl Recorder {
    /// Returns a node that runs version 1 of the configuration. The cluster has committed `version`.
    fn with_committed(version: u64) -> Self {
        let config = configuration(1, 2, ForwardMode::Mac);
        let me = config.node.id;
        let desired = DesiredTables::default();
        let now = Time::from_secs(1000);
        let mut state = ClusterState { index: LogIndex(9), ..ClusterState::default() };
        state.config.version = ConfigVersion(version);
        let reconciler = Reconciler::new(me, 1, Some(&state), LogIndex(8), ConfigVersion(1));
        Self {
            node: Node::new(LivenessController::new(me), reconciler, &desired, now),
            plane: Plane::new(&config, InjectedBug::None),
            config,
            desired,
            now,
            state: Arc::new(state),
            has_new_keys: false,
            is_disk_slow: false,
            is_busy: false,
            do_checks_fail: false,
            steps: Vec::new(),
        }
    }

    /// Passes an event to the node, and returns the steps that follow.
    fn handle(&mut self, input: Input) -> String {
        self.node.handle(input, self.now);
        while let Some(output) = self.poll_output() {
            if let Some(result) = self.execute(&output) {
                self.node.handle(result, self.now);
            }
        }
        std::mem::take(&mut self.steps).join(", ")
    }

    fn repair(&mut self) -> String {
        self.now += Duration::from_secs(5);
        self.handle(Input::Timeout)
    }

    fn poll_output(&mut self) -> Option<Output> {
        let mut context = Context::<Plane> {
            config: &self.config,
            running: RunningVersion::default(),
            desired: &mut self.desired,
            tables: &mut self.plane.tables,
            liveness: &self.plane.board,
            paths: &mut SimulatedChecks::new(self.plane.paths.clone(), 0).states,
            flow_sync: None,
            raft: None,
            is_busy: self.is_busy,
        };
        self.node.poll_output(&mut context, self.now)
    }

    fn execute(&mut self, output: &Output) -> Option<Input> {
        match output {
            Output::ReadState => {
                let state = self.state.clone();
                return Some(Input::State(CommittedState {
                    state,
                    lacks_running_version: false,
                    has_new_additions: false,
                }));
            }
            Output::ApplyMembers(_) => return std::mem::take(&mut self.has_new_keys).then_some(Input::TablesChanged),
            Output::Install(_) if std::mem::take(&mut self.is_disk_slow) => {
                self.is_busy = true;
                return Some(Input::Installed(Ok(Installed::Later)));
            }
            Output::Install(_) => {
                self.steps.push("maps");
                return Some(Input::Installed(Ok(Installed::Changed)));
            }
            Output::ConfigureChecks => {
                self.steps.push("checks");
                return Some(Input::ChecksConfigured(if self.do_checks_fail {
                    Err(anyhow!("no device"))
                } else {
                    Ok(())
                }));
            }
            Output::StateApplied(None) => self.steps.push("slots"),
            Output::StateApplied(Some(_)) => self.steps.push("slots of an incomplete state"),
            Output::ConfigureAddresses => self.steps.push("VIPs"),
            Output::Measure(_) => self.steps.push("tick"),
            _ => {}
        }
        None
    }
}

#[test]
fn failed_step_after_the_maps_is_reported_and_retried_until_it_works() {
    let mut host = Recorder { do_checks_fail: true, ..Recorder::with_committed(2) };
    assert_eq!(host.handle(Input::Started), "maps, checks, slots of an incomplete state, VIPs, tick");
    for _ in 0..3 {
        assert_eq!(host.repair(), "checks, slots of an incomplete state, VIPs, tick");
        assert_eq!(host.node.problem().unwrap(), "no device");
    }
    host.do_checks_fail = false;
    assert_eq!(host.repair(), "checks, slots, VIPs, tick");
    assert_eq!(host.node.problem(), None);
}

#[test]
fn failed_change_of_the_heartbeat_key_is_retried() {
    let mut host = Recorder { do_checks_fail: true, has_new_keys: true, ..Recorder::with_committed(1) };
    assert_eq!(host.handle(Input::Started), "checks, slots of an incomplete state, VIPs, tick");
    assert_eq!(host.handle(Input::Committed), "slots of an incomplete state");
    // The leader takes the next step of a rotation when all nodes have applied the state completely.
    assert_eq!(host.node.reconciler().installed(), LogIndex(8));
    host.do_checks_fail = false;
    assert_eq!(host.repair(), "checks, slots, VIPs, tick");
    assert_eq!(host.node.reconciler().installed(), LogIndex(9));
}

#[test]
fn ticks_continue_while_a_change_waits_for_the_disk() {
    let mut host = Recorder { is_disk_slow: true, ..Recorder::with_committed(2) };
    assert_eq!(host.handle(Input::Started), "");
    assert_eq!(host.handle(Input::PeersChanged), "tick");
    assert_eq!(host.repair(), "tick");
    host.is_busy = false;
    assert_eq!(host.handle(Input::JobFinished), "maps, checks, slots, VIPs, tick");
}

#[test]
fn node_does_not_tick_before_it_can_hold_vips() {
    let mut host = Recorder::with_committed(2);
    assert_eq!(host.repair(), "maps, checks, slots, VIPs");
    assert_eq!(host.handle(Input::Started), "VIPs, tick");
}
