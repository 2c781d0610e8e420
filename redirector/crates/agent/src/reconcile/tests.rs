//! The order of steps and their retries, on a node that only records them.

use anyhow::ensure;
use redirector_config::ConfigVersion;
use redirector_policy::state::{HeartbeatKeys, KeySeed, LogIndex};
use redirector_types::node::NodeId;

use super::*;

struct Recorder {
    parts: Parts,
    reconciler: Reconciler,
    state: ClusterState,
    /// The keys that the node knows, and those that its heartbeats use.
    keys: HeartbeatKeys,
    keys_in_use: HeartbeatKeys,
    is_disk_slow: bool,
    is_waiting: bool,
    do_checks_fail: bool,
    steps: Vec<&'static str>,
}

impl Recorder {
    /// Returns a node that runs version 1 of the configuration. The cluster has committed `version`.
    fn with_committed(version: u64) -> Self {
        let mut state = ClusterState { index: LogIndex(9), ..ClusterState::default() };
        state.config.version = ConfigVersion(version);
        Self {
            parts: Parts::default(),
            reconciler: Reconciler::new(NodeId(1), 1, Some(&state), LogIndex(8), ConfigVersion(1)),
            state,
            keys: HeartbeatKeys::default(),
            keys_in_use: HeartbeatKeys::default(),
            is_disk_slow: false,
            is_waiting: false,
            do_checks_fail: false,
            steps: Vec::new(),
        }
    }

    /// Marks a part, and returns the steps that follow.
    async fn update(&mut self, part: Part) -> String {
        self.parts.mark(part);
        reconcile(self).await;
        std::mem::take(&mut self.steps).join(", ")
    }

    async fn repair(&mut self) -> String {
        self.parts.mark_for_repair();
        self.update(Part::Peers).await
    }
}

impl Node for Recorder {
    fn parts(&mut self) -> &mut Parts {
        &mut self.parts
    }

    fn reconciler(&mut self) -> Option<&mut Reconciler> {
        Some(&mut self.reconciler)
    }

    fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    fn committed(&mut self) -> Option<Arc<ClusterState>> {
        Some(Arc::new(self.state.clone()))
    }

    fn use_members(&mut self, state: &ClusterState) -> bool {
        std::mem::replace(&mut self.keys, state.heartbeat_keys) != state.heartbeat_keys
    }

    fn should_defer(&mut self, _: &Arc<ClusterState>) -> bool {
        false
    }

    fn has_lost_version(&mut self, _: &ClusterState) -> bool {
        false
    }

    async fn install(&mut self, _: &ClusterState) -> Result<Installed> {
        if std::mem::take(&mut self.is_disk_slow) {
            self.is_waiting = true;
            return Ok(Installed::Later);
        }
        self.steps.push("maps");
        Ok(Installed::Changed)
    }

    fn configure_checks(&mut self) -> Result<()> {
        self.steps.push("checks");
        ensure!(!self.do_checks_fail, "no device");
        self.keys_in_use = self.keys;
        Ok(())
    }

    fn write_slots(&mut self, _: &Arc<ClusterState>, is_complete: bool) -> Result<()> {
        self.steps.push(if is_complete { "slots" } else { "slots of an incomplete state" });
        Ok(())
    }

    async fn update_interfaces(&mut self) -> bool {
        false
    }

    async fn read_next_hops(&mut self) {}

    fn configure_planner(&mut self) {}

    async fn configure_vips(&mut self) {
        self.steps.push("VIPs");
    }

    fn update_peers(&mut self) {
        self.steps.push("peers");
    }

    async fn update_vip_view(&mut self) {}
}

#[tokio::test]
async fn failed_step_after_the_maps_is_reported_and_retried_until_it_works() {
    let mut node = Recorder { do_checks_fail: true, ..Recorder::with_committed(2) };
    assert_eq!(node.update(Part::Configuration).await, "maps, checks, slots of an incomplete state, VIPs, peers");
    for _ in 0..3 {
        assert_eq!(node.repair().await, "checks, slots of an incomplete state, VIPs, peers");
        assert_eq!(node.parts.problem().unwrap(), "no device");
    }
    node.do_checks_fail = false;
    assert_eq!(node.repair().await, "checks, slots, VIPs, peers");
    assert_eq!(node.parts.problem(), None);
}

#[tokio::test]
async fn failed_change_of_the_heartbeat_key_is_retried() {
    let mut node = Recorder { do_checks_fail: true, ..Recorder::with_committed(1) };
    node.state.heartbeat_keys.next = Some(KeySeed { salt: 7, ca: None });
    // The leader takes the next step of a rotation when all nodes have applied the state completely.
    assert_eq!(node.update(Part::Configuration).await, "checks, slots of an incomplete state, VIPs, peers");
    assert_eq!(node.update(Part::Configuration).await, "slots of an incomplete state, VIPs, peers");
    assert_eq!((node.keys_in_use.next, node.parts.problem().is_some()), (None, true));
    node.do_checks_fail = false;
    assert_eq!(node.repair().await, "checks, slots, VIPs, peers");
    assert_eq!((node.keys_in_use.next, node.parts.problem()), (Some(KeySeed { salt: 7, ca: None }), None));
}

#[tokio::test]
async fn ticks_continue_while_a_change_waits_for_the_disk() {
    let mut node = Recorder { is_disk_slow: true, ..Recorder::with_committed(2) };
    assert_eq!(node.update(Part::Configuration).await, "");
    assert_eq!(node.update(Part::Peers).await, "peers");
    assert_eq!(node.repair().await, "peers");
    node.is_waiting = false;
    assert_eq!(node.update(Part::Configuration).await, "maps, checks, slots, VIPs, peers");
}
