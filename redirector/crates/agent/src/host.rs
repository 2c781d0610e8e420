//! Samples this host's load, metrics and links as input for the [`Node`]. Also holds the agent's circuit breakers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use redirector_base::breaker::{Breaker, BreakerState, Breakers};
use redirector_base::clock::TimeExt as _;
use redirector_config::Config;
use redirector_health::host::interface_stats::InterfaceStats;
use redirector_health::host::interfaces::InterfaceStates;
use redirector_health::host::{HostCollector, HostFacts};
use redirector_health::link_watch::LinkWatch;
use redirector_health::shedding::shedder::KernelShedder;
use redirector_node::shedding::load::Sample;
use redirector_node::shedding::metric::MetricValue;
use redirector_node::{DueMeasurements, Measurement, Node, TICK_INTERVAL};
use redirector_status::rates::RateHistory;
use redirector_types::time::Time;

use super::member::connections::PeerMessaging;
use super::reconcile::installer::DataPlane;
use super::request::HealthStatus;
use crate::logging;

/// Measures the condition of this host.
pub(super) struct HostHealth {
    pub(crate) breakers: Breakers,
    /// Circuit breaker for writes to the data directory.
    pub(super) disk: Arc<Breaker>,
    pub(super) load_shedder: KernelShedder,
    pub(super) rates: RateHistory,
    /// Whether XDP is attached to all interfaces, as far as the agent knows.
    pub(super) is_attached: bool,
    /// State of the interfaces. `None` if the kernel does not list them.
    pub(super) links: Option<InterfaceStates>,
    pub(super) link_watch: LinkWatch,
    collector: HostCollector,
    /// Measurements that other parts of the agent provide.
    facts: HostFacts,
    interface_stats: InterfaceStats,
    /// A second reader, since [`Self::frames`] and the metrics must each see every update.
    frame_stats: InterfaceStats,
    ticked_at: Time,
}

impl HostHealth {
    /// Starts the measurements. Needs a tokio runtime.
    pub(crate) fn start(config: &Config, breakers: Breakers, disk: Arc<Breaker>) -> Result<Self> {
        let interface_stats = InterfaceStats::start();
        let collector = HostCollector::start(&config.node.data_dir, &breakers);
        Ok(Self {
            collector: collector.context("cannot monitor the data directory")?,
            breakers,
            disk,
            load_shedder: KernelShedder::new(config),
            rates: RateHistory::default(),
            is_attached: true,
            links: None,
            link_watch: LinkWatch::default(),
            facts: HostFacts::default(),
            frame_stats: interface_stats.clone(),
            interface_stats,
            ticked_at: Time::ZERO,
        })
    }

    /// Sets the number of configured interfaces, the ifindexes of those that exist, and their state.
    pub(super) fn set_interfaces(&mut self, configured: usize, indices: Vec<u32>, links: Option<InterfaceStates>) {
        self.is_attached = links.as_ref().is_none_or(|links| links.is_attached);
        self.facts.links = links.as_ref().map(|links| (links.carried, links.attached));
        self.links = links;
        self.facts.interfaces = configured;
        self.interface_stats.set_interfaces(indices);
    }

    /// Returns the number of received frames by interface index, if the counters were read since the last call.
    pub(super) fn frames(&mut self) -> Option<BTreeMap<u32, u64>> {
        let received = self.frame_stats.take_update()?;
        Some(received.into_iter().map(|(index, received)| (index, received.packets)).collect())
    }

    /// Measures what is due.
    /// `preferred_link_replies` counts the peers that reply on their preferred link, and all that reply.
    pub(super) fn measure(
        &mut self,
        due: DueMeasurements,
        config: &Config,
        data_plane: &mut DataPlane,
        messaging: Option<&PeerMessaging>,
        preferred_link_replies: impl Fn() -> (usize, usize),
    ) -> Measurement {
        let now = Time::now();
        if self.ticked_at != Time::ZERO {
            let delay = (now - self.ticked_at).saturating_sub(TICK_INTERVAL);
            self.facts.delay = self.facts.delay.max(delay);
        }
        self.ticked_at = now;

        if due.metrics {
            self.facts.preferred_link_replies = preferred_link_replies();
        }
        Measurement {
            load: if due.load { self.sample_load(data_plane, messaging, now) } else { None },
            capacity: self.load_shedder.capacity(&config.shedding),
            metrics: due.metrics.then(|| self.read_metrics(now)),
            ping_replies: due.pings.then(|| self.link_watch.replies()),
            may_have_receive_drops: self.collector.has_receive_drops().unwrap_or(true),
            lacks_carrier: self.link_watch.lacks_carrier || self.link_watch.host_fault().is_some(),
            vips_without_carrier: self.link_watch.vips_without_carrier.clone(),
            is_attached: self.is_attached,
            ..Measurement::default()
        }
    }

    fn sample_load(&mut self, data_plane: &DataPlane, messaging: Option<&PeerMessaging>, now: Time) -> Option<Sample> {
        let queue = messaging.and_then(PeerMessaging::queue).unwrap_or_default();
        let has_receive_drops = self.collector.has_receive_drops().unwrap_or(false);
        self.load_shedder.sample(&data_plane.maps, queue, has_receive_drops, now)
    }

    fn read_metrics(&mut self, now: Time) -> Vec<MetricValue> {
        self.facts.received = self.interface_stats.take_update();
        self.facts.xdp_packets = self.load_shedder.xdp_packets();
        let values = self.collector.read(&self.facts, now);
        self.facts.delay = Duration::ZERO;
        values
    }

    /// Returns why the data directory is not writable, or `None` if it is.
    pub(super) fn disk_problem(&self) -> Option<String> {
        let disk = self.disk.status();
        let failed_write = disk.counters.last_failure.filter(|_| disk.state != BreakerState::Closed);
        let failure = failed_write.or_else(|| self.collector.storage_failure())?;
        Some(format!("it cannot write to its data directory: {failure}"))
    }

    /// Returns health and load for `get health`.
    pub(crate) fn status(&self, config: &Config, node: &Node) -> HealthStatus {
        let now = Time::now();
        HealthStatus {
            score: node.metrics().score(),
            areas: node.metrics().areas(),
            metrics: node.metrics().statuses(now),
            slot_share: node.slot_share(config),
            is_draining: node.record().is_impaired(),
            storage_failure: self.collector.storage_failure(),
            dropped_log_lines: logging::dropped_lines(),
            load: self.load_shedder.status(node.shedder(), config, now),
        }
    }
}
