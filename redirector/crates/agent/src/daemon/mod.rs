//! The running agent. Only this module knows all parts; each part gets what it needs as arguments.
//!
//! | file | subject |
//! |---|---|
//! | `start.rs` | starts the parts in their order |
//! | `event_loop.rs` | waits for events, and passes them to the node |
//! | `outputs.rs`, `install.rs`, `periodic.rs`, `flow_scan.rs` | carry out the node's outputs |
//! | `respond.rs`, `snapshot.rs` | respond to clients and peers |

mod alarm;
mod event_loop;
mod flow_scan;
mod install;
mod outputs;
mod periodic;
mod respond;
mod snapshot;
mod start;

pub use event_loop::run;
pub use start::{Loaded, load_alone};

use redirector_base::clock::TimeExt as _;
use redirector_base::netlink;
use redirector_config::ConfigVersion;
use redirector_dataplane::maps::route_ranges::RangeWatch;
use redirector_dataplane::network::unsent_replies::ReplySender;
use redirector_health::diagnosis::HostWatch;
use redirector_health::host::interfaces::InterfaceStates;
use redirector_health::next_hop_verifier::NextHopVerifier;
use redirector_health::port_usage::PortUsageWatch;
use redirector_node::Input;
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_policy::event::Event;
use redirector_status::consensus::ConsensusStatus;
use redirector_status::redundancy::MemberReport;
use redirector_types::time::Time;
use tokio::task::JoinSet;

use self::flow_scan::FlowScans;
use self::install::{Finished, Prepared};
use crate::change::Proposer;
use crate::change::canary::LastAbort;
use crate::config::active::ActiveConfig;
use crate::dns::DnsWatch;
use crate::drill::{DrillStarter, Drills};
use crate::event_log::EventLog;
use crate::event_log::counters::CounterWatch;
use crate::history::HistoryRecorder;
use crate::host::HostHealth;
use crate::member::Cluster;
use crate::reconcile::host_repair::HostRepair;
use crate::reconcile::installer::DataPlane;
use crate::request::StatusCache;
use crate::request::config::ConfigResponse;
use crate::request::floating::FloatingStatus;
use crate::upgrade::{Ending, Upgrade};
use crate::vip;
use crate::vip::floating::LocalGroup;

/// Most addresses of an interface that a node reports to its peers. It may hold thousands of floating VIPs.
const ADDRESSES_MAX: usize = 16;

struct Agent {
    config: ActiveConfig,
    data_plane: DataPlane,
    host: HostHealth,
    cluster: Cluster,
    last_abort: LastAbort,
    drills: Drills,
    host_watch: HostWatch,
    flow_scans: FlowScans,
    dns: DnsWatch,
    /// When the last heartbeat of a controller came, or the agent started.
    controller_seen_at: Time,
    port_usage: PortUsageWatch,
    reply_sender: ReplySender,
    next_hop_verifier: NextHopVerifier,
    _route_ranges: RangeWatch,
    event_log: EventLog,
    counters: CounterWatch,
    history: HistoryRecorder,
    upgrade: Upgrade,
    /// `None` until the maps have the committed state that this node knows at its start.
    vips: Option<vip::Vips>,
    host_repair: HostRepair,
    /// The status that the API returns while the agent is busy, and when it is refreshed next.
    status_cache: StatusCache,
    status_cache_due: Time,
    /// Background jobs of a configuration change: disk writes, program loads, next-hop resolution.
    jobs: JoinSet<Finished>,
    /// The committed configuration, between the end of its slow work and its installation.
    prepared: Option<Box<Prepared>>,
    /// Set while the health checks lag behind the maps: the last version that both had. It is reported to peers.
    unchecked_since: Option<ConfigVersion>,
    /// Whether saving new heartbeat keys has failed, and must be retried.
    is_unsaved: bool,
    /// Set when the agent must stop, or start again.
    ending: Option<Ending>,
}

impl Agent {
    /// Returns whether a background job prepares a change.
    fn is_busy(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Returns what this node knows about the cluster, for VIP failover.
    fn view(&self) -> ClusterLiveness {
        let maps = &self.cluster.liveness.maps;
        self.cluster.node.controller().view(maps, &self.config.running, self.host.is_attached, Time::now())
    }

    /// Returns the status of consensus. `own` is what this node reports about its configuration.
    fn consensus_status(&self, own: &ConfigResponse) -> Option<ConsensusStatus> {
        let status = self.cluster.consensus_status(self.config.running.node.id, own, &self.view())?;
        let running = self.config.running_version();
        let time_left =
            self.cluster.node.confirmation().time_left(running.version, running.confirm_within, Time::now());
        let unconfirmed_s = time_left.map(|left| left.as_secs());
        Some(ConsensusStatus { unconfirmed_s, is_unreplicated: !self.config.running.replication.enabled, ..status })
    }

    /// Returns what this node regularly reports to its peers.
    fn member_report(&self) -> MemberReport {
        let mut report = self.facts().report(&self.cluster.state().unwrap_or_default(), &self.cluster.sync_status());
        let disk = self.host.disk_problem();
        report.version = self.unchecked_since.unwrap_or(self.config.saved.running_version());
        report.cannot_vote = disk.is_some() || self.cluster.consensus.is_none();
        report.problem = report.problem.or(disk).or_else(|| self.cluster.problem.clone());
        report
    }

    /// Records the state of the configured interfaces.
    fn set_links(&mut self, links: Option<InterfaceStates>) {
        // Not the veth of local clients: its drops say nothing about this node's links.
        let nics = self.data_plane.desired.host_interfaces.values().filter(|link| link.vlan.is_none());
        let mut indices: Vec<u32> = nics.map(|link| link.index).collect();
        indices.sort_unstable();
        self.host.set_interfaces(self.config.running.interfaces.len(), indices, links);
    }

    /// Handles a change of an interface: records whether it has a carrier, and checks its XDP program soon.
    fn interface_changed(&mut self, index: u32, carrier: bool) {
        if let Some(interface) = self.data_plane.interface_changed(index) {
            self.cluster.set_carrier(interface, carrier);
            // A node without a carrier may hand over. A new MAC address is announced when the carrier is back.
            if !carrier || self.host.links.as_ref().is_some_and(|links| !links.without_carrier.is_empty()) {
                self.cluster.handle(Input::AddressesStale);
            }
        }
    }

    /// Handles the removal of an interface. Without its program, this node must not hold VIPs.
    fn interface_gone(&mut self, index: u32) {
        if let Some(interface) = self.data_plane.interface_gone(index) {
            self.cluster.set_carrier(interface, false);
            self.cluster.handle(Input::AddressesStale);
        }
    }

    /// Reads the state of all interfaces from the kernel.
    async fn read_interfaces(&mut self) {
        match netlink::interfaces().await {
            Ok(all) => all.iter().for_each(|interface| self.interface_changed(interface.index, interface.carrier)),
            Err(error) => tracing::error!(%error, "cannot read the kernel's list of interfaces"),
        }
    }

    /// Stops load shedding, consensus and the connections to peers.
    async fn end(&mut self) {
        self.host.load_shedder.restore_minimum(&self.config.running, &self.data_plane.maps);
        self.cluster.end().await;
    }

    /// Collects the events of XDP, Raft and the VIP thread, and logs them.
    fn log_events(&mut self) {
        self.data_plane.log.flush();
        self.data_plane.log_reroutes(&mut self.counters);
        self.counters.observe_paused_rounds(self.cluster.liveness.maps.timer_state().frozen.load());
        for event in self.cluster.consensus.iter_mut().flat_map(|consensus| consensus.events()) {
            self.event_log.record(Event::Raft(event));
        }
        self.update_history();
    }

    fn update_history(&mut self) {
        if let Some(vips) = &self.vips {
            self.history.update_vips(vips, &self.config.running, &self.cluster);
        }
        self.history.update(&self.config, &self.cluster.node, &self.data_plane.maps);
    }

    /// Returns which version this node uses, and why it could not use a newer one.
    fn config_response(&self) -> ConfigResponse {
        let interfaces = || self.data_plane.desired.host_interfaces.values();
        ConfigResponse {
            report: self.member_report(),
            macs: interfaces().map(|interface| interface.mac).collect(),
            addresses: interfaces()
                .flat_map(|interface| interface.addresses.iter().take(ADDRESSES_MAX))
                .copied()
                .collect(),
            clients: self.host.link_watch.clients().clone(),
            rates: self.host.rates.latest(self.cluster.peer_versions.interval(), Time::now()),
            history: self.history.progress(),
        }
    }

    fn proposer(&mut self) -> Proposer<'_> {
        Proposer { config: &mut self.config, cluster: &self.cluster, data_plane: &self.data_plane }
    }

    fn drill_starter(&mut self) -> DrillStarter<'_> {
        DrillStarter {
            consensus: self.consensus_status(&self.config_response()),
            floating: self.floating_status(),
            drills: &mut self.drills,
            config: &self.config,
            cluster: &self.cluster,
            desired: &self.data_plane.desired,
            event_log: &self.event_log,
        }
    }

    fn floating_groups(&self) -> &[LocalGroup] {
        self.vips.as_ref().map_or(&[], vip::Vips::floating_groups)
    }

    fn floating_status(&self) -> Vec<FloatingStatus> {
        vip::floating::statuses(self.floating_groups(), &self.data_plane.maps, self.view().eligibility)
    }
}
