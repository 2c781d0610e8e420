//! The agent: one task that owns a node's state and writes its maps. Forwarding does not depend on it.
//!
//! ```text
//! netlink (next hops, links) ─┐
//! control socket (apply) ─────┼─► agent ─► maps
//! timers (peers, GC) ──────────┘
//! ```
//!
//! When the agent stops, the data plane keeps forwarding. The next agent adopts it.
#![deny(missing_docs, unsafe_code)]

pub mod backends;
pub mod change;
mod credentials;
mod data_dir;
pub mod diagnosis;
mod dns;
pub mod drill;
mod event_loop;
mod events;
mod floating;
mod handle;
pub mod history;
pub mod hooks;
mod host;
mod join;
mod link_watch;
pub mod logging;
pub mod member;
mod port_usage;
pub mod rates;
pub mod reconcile;
mod reply_next_hops;
pub mod request;
mod start;
mod unsent_replies;
pub mod upgrade;
pub mod vip;
pub mod witness;

use std::time::Duration;

pub use backends::BackendStatus;
use change::active::ActiveConfig;
pub use change::applied::{Applied, Durability, LaggingNode};
use change::canary::LastAbort;
pub use change::error::ApplyError;
pub(crate) use change::summary::summary;
use diagnosis::{DropWatch, PolicyWatch, ReplyWatch, VethWatch};
use dns::DnsWatch;
use drill::Drills;
pub use event_loop::run;
use events::EventRecorder;
use history::{Observer, services_of_node};
use host::HostHealth;
use member::Cluster;
pub use member::invalid_input::InvalidInputStats;
pub use member::liveness_status::{LinkStatus, LivenessStatus, PeerStatus};
use member::raft_client::ConsensusClient;
pub use member::status::{ConsensusStatus, LogStatus, MemberStatus, Tolerance};
use port_usage::PortUsageWatch;
use reconcile::configuration::{Finished, Prepared};
use reconcile::installer::DataPlane;
use reconcile::{Part, Parts};
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_base::netlink;
use redirector_config::ConfigVersion;
use redirector_dataplane::maps::route_ranges::RangeWatch;
use redirector_ebpf::tables::NodeSet;
pub use redirector_health::backend::checker::status::PathStatus;
pub use redirector_health::backend::passive::PassiveCheckStatus;
pub use redirector_health::shedding::shedder::LoadStatus;
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_node::path_health::backends::Backends;
pub use redirector_policy::backend::drain::DrainStatus;
use redirector_policy::planner::NodeReport;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::time::Time;
use reply_next_hops::NextHopVerifier;
use request::config::ConfigResponse;
pub use request::drill::DrillOptions;
pub use request::{Handle, HealthStatus, PeerResponse, Status};
pub use start::{Loaded, load_alone};
use tokio::task::JoinSet;
use unsent_replies::ReplySender;
use upgrade::Upgrade;

/// Interval of the agent tick: sends the keepalive to XDP, and checks peers and backends. The peers are also checked as
/// soon as their alive bit or incarnation changes, and less often while all of them serve.
const TICK_INTERVAL: Duration = Duration::from_millis(40);

/// How often to check the peers while all nodes serve. Changes of alive bits and of the peers' states wake the agent at
/// once.
const PEERS_INTERVAL: Duration = Duration::from_millis(200);

/// A running agent.
struct Agent {
    config: ActiveConfig,
    data_plane: DataPlane,
    host: HostHealth,
    cluster: Cluster,
    backends: Backends,
    last_abort: LastAbort,
    drills: Drills,
    drops: DropWatch,
    host_policy: PolicyWatch,
    dns: DnsWatch,
    replies: ReplyWatch,
    port_usage: PortUsageWatch,
    reply_sender: ReplySender,
    reply_next_hops: NextHopVerifier,
    _route_ranges: RangeWatch,
    veths: VethWatch,
    events: EventRecorder,
    observer: Observer,
    upgrade: Upgrade,
    /// `None`: the next tick checks the peers.
    quiet: Option<Quiet>,
    /// `None` until the maps have the committed state that this node knows at its start.
    vips: Option<vip::Vips>,
    parts: Parts,
    /// Slow work that a change waits for.
    jobs: JoinSet<Finished>,
    /// The committed configuration, between the end of its slow work and the next [`reconcile::reconcile`].
    prepared: Option<Box<Prepared>>,
    /// The last version that all parts had, while the checks lack a change of the maps.
    unchecked_since: Option<ConfigVersion>,
    /// Whether the disk lacks a change of the heartbeat keys.
    is_unsaved: bool,
    /// Whether a client has asked the agent to start again.
    must_restart: bool,
}

/// Set while nothing changes, so that ticks can skip the peers.
struct Quiet {
    since: Time,
    /// The count of path changes at that tick. A higher count ends the quiet period.
    path_changes: u64,
}

impl Agent {
    /// Runs one agent tick: measures this host, sends the keepalive to XDP, updates the alive bits, checks the backends,
    /// and reports to the leader. `announces` says whether this node may still announce routes to VIPs.
    fn run_tick(&mut self, announces: bool) {
        self.measure_host();
        let Cluster { liveness, messaging, consensus, .. } = &mut self.cluster;
        // If the maps cannot be read, a VIP may still be there.
        let holds_none = || vip::held(&self.data_plane.maps).is_ok_and(|held| held.is_empty());
        let has_withdrawn = liveness.controller.record().is_leaving() && !announces && holds_none();
        let reconciler = consensus.as_mut().map(|consensus| &mut consensus.reconciler);
        let report = liveness.tick(&self.data_plane.desired, messaging.as_mut(), reconciler);
        let mut is_quiet = liveness.controller.all_serve();
        self.expect_flows_of_late_peers();

        // Before the report, since the leader takes it as proof that a stopped backend is fenced here.
        self.update_backends();
        if let (Some(consensus), Some(report)) = (&mut self.cluster.consensus, report) {
            let is_syncing = report.resynced != report.installed;
            let report = NodeReport { has_withdrawn, turn: self.upgrade.report(), ..report };
            let was_due = consensus.send_report_if_due(self.backends.policy.complete_report(report));
            is_quiet = is_quiet && !is_syncing && !was_due;
        }
        self.quiet =
            is_quiet.then(|| Quiet { since: Time::now(), path_changes: self.cluster.liveness.paths.changes() });
    }

    /// Returns whether the next agent tick can skip the peers.
    fn is_quiet(&self) -> bool {
        let changes = self.cluster.liveness.paths.changes();
        self.quiet.as_ref().is_some_and(|quiet| quiet.since.elapsed() < PEERS_INTERVAL && quiet.path_changes == changes)
    }

    /// Runs one agent tick without the peers.
    fn run_quiet_tick(&mut self) {
        self.measure_host();
        self.cluster.liveness.update_paths();
        self.update_backends();
    }

    fn measure_host(&mut self) {
        // Peers compare their links with this node's, so its heartbeats must not lag.
        if self.host.link_watch.measure(&self.data_plane.desired, &self.backends.checks, Time::now()) {
            self.quiet = None;
        }
        let Self { config, data_plane, host, cluster, backends, .. } = self;
        let Cluster { liveness, messaging, .. } = cluster;
        liveness.paths.set_lossy_link(host.link_watch.suspects_loss());
        let of_host =
            host.measure(&config.running, data_plane, messaging.as_ref(), || liveness.preferred_link_replies());
        liveness.controller.set_self_report(backends.lower_report(of_host, &liveness.controller, Time::now()));
    }

    /// Returns what this node knows about the cluster, for VIP failover.
    fn view(&self) -> ClusterLiveness {
        self.cluster.liveness.view(&self.config.running, self.host.is_attached)
    }

    /// Returns the status of consensus. `own` is what this node reports about its configuration.
    fn consensus_status(&self, own: &ConfigResponse) -> Option<ConsensusStatus> {
        let status = self.cluster.consensus_status(self.config.running.node.id, own, &self.view())?;
        let unconfirmed_s = self.config.time_to_confirm().map(|left| left.as_secs());
        Some(ConsensusStatus { unconfirmed_s, is_unreplicated: !self.config.running.replication.enabled, ..status })
    }

    /// Describes what works only by rerouting or through a temporary VIP holder. The cluster is not redundant then.
    fn partial_failures(&self) -> Vec<String> {
        let mut failures = self.floating_partial_failures();
        if self.cluster.liveness.controller.record().verdict.is_link_fault() {
            failures.push("has a faulty link".to_owned());
        }
        let unreached = self.unreached_backends();
        if !unreached.is_empty() {
            failures.push(format!("does not reach {}", summary(&unreached)));
        }
        let view = self.view();
        let me = self.config.running.node.id;
        let held = vip::held(&self.data_plane.maps).unwrap_or_default();
        let mut held_temporarily = Vec::new();
        for (vip, ranks) in self.cluster.followed().iter().flat_map(|state| &state.vips) {
            let holder = ranks.iter().find(|node| view.can_take_over(**node));
            if holder.is_some_and(|holder| *holder != me) && vip.parse().is_ok_and(|vip| held.contains(&vip)) {
                held_temporarily.push(vip.clone());
            }
        }
        if !held_temporarily.is_empty() {
            failures.push(format!("holds {} until the planned holder answers", summary(&held_temporarily)));
        }
        failures
    }

    /// Lets the heartbeat thread notify the VIP thread directly.
    fn notify_vip_thread(&self, vips: vip::Handle) {
        let mut base = self.view();
        base.alive = NodeSet::default();
        base.alive.set(self.config.running.node.id.0, true);
        self.cluster.liveness.notify_vip_thread(vips, base);
    }

    /// Records the state of the configured interfaces.
    fn set_links(&mut self, links: Option<vip::Links>) {
        // Not the veth of local clients: its drops say nothing about this node's links.
        let nics = self.data_plane.desired.host_interfaces.values().filter(|link| link.vlan.is_none());
        let mut indices: Vec<u32> = nics.map(|link| link.index).collect();
        indices.sort_unstable();
        self.host.set_interfaces(self.config.running.interfaces.len(), indices, links);
    }

    /// Handles a change of an interface: records whether it has a carrier, and checks its XDP program soon.
    fn interface_changed(&mut self, index: u32, carrier: bool) {
        if let Some(interface) = self.data_plane.interface_changed(index) {
            self.cluster.liveness.set_carrier(interface, carrier);
            // A node without a carrier may hand over. A new MAC address is announced when the carrier is back.
            if !carrier || self.host.links.as_ref().is_some_and(|links| !links.without_carrier.is_empty()) {
                self.parts.mark(Part::Vips);
            }
        }
    }

    /// Handles the removal of an interface. Without its program, this node takes no VIPs.
    fn interface_gone(&mut self, index: u32) {
        if let Some(interface) = self.data_plane.interface_gone(index) {
            self.cluster.liveness.set_carrier(interface, false);
            self.parts.mark(Part::Vips);
        }
    }

    /// Reads the state of all interfaces from the kernel.
    async fn read_interfaces(&mut self) {
        match netlink::interfaces().await {
            Ok(all) => all.iter().for_each(|interface| self.interface_changed(interface.index, interface.carrier)),
            Err(error) => tracing::error!(%error, "cannot read the kernel's list of interfaces"),
        }
    }

    /// Checks whether changed interfaces still run their XDP programs.
    async fn check_programs(&mut self) {
        if let Some(frames) = self.host.frames() {
            self.data_plane.check_programs(&frames, &self.events.event_log).await;
        }
    }

    /// Compares the tables with the committed state, and with those of the peers.
    fn audit(&mut self) {
        if let Some(consensus) = &self.cluster.consensus {
            self.data_plane.audit(consensus, &self.cluster.liveness, &self.events.event_log);
        }
    }

    /// Uses the result of the last scan of the flow tables, and requests the next one.
    fn update_flow_scan(&mut self) {
        let draining = self.backends.drains.countable(Time::now()).map(|id| id.0).collect();
        let alive = self.cluster.liveness.maps.alive();
        let is_migrating = self.cluster.consensus.as_ref().is_some_and(ConsensusClient::is_migrating);
        let Some(scan) = self.data_plane.scan_flows(draining, is_migrating, &alive) else { return };
        self.quiet = None;
        if let Some(consensus) = &mut self.cluster.consensus
            && let Err(error) =
                consensus.reconciler.set_old_flows(&scan, &self.data_plane.maps, &self.data_plane.desired)
        {
            tracing::error!("cannot check migrating Maglev entries for old flows: {}", with_causes(&error));
        }
        self.backends.handle_scan(&scan, Time::now());
        if self.data_plane.collect_garbage(&scan) {
            // Removed backends need no checks after their last flow.
            self.parts.mark(Part::Checks);
        }
    }

    /// Writes changes to the event log, and logs errors of the BPF programs. `all` includes counters that need no check in
    /// each tick.
    fn log_events(&mut self, all: bool) {
        self.data_plane.log.flush();
        self.events
            .observe_states(&self.cluster.liveness, |node| services_of_node(&self.config.running, &self.cluster, node));
        self.log_link_fault();
        self.cluster.log_events(&mut self.events, all);
        self.data_plane.log_events(&mut self.events, all);
        self.observe(all);
    }

    /// Stops load shedding, BFD, consensus and the connections to peers.
    async fn end(&mut self) {
        if let Err(error) = self.host.load_shedder.restore_minimum(&self.config.running, &mut self.data_plane.maps) {
            tracing::error!("cannot reset the shed level, the kernel timer will do it: {}", with_causes(&error));
        }
        self.cluster.end().await;
    }
}
