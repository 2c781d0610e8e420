//! The condition of this host: its health, load and shed level, and the circuit breakers of what the agent depends on.
//! The agent measures it, and sends it in heartbeats. This node's share of slots follows from the health score.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use redirector_base::breaker::{Breaker, BreakerState, Breakers};
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_base::netlink::Received;
use redirector_config::{Config, HealthConfig};
use redirector_health::host::interface_stats::InterfaceStats;
use redirector_health::host::{Host, HostCollector};
use redirector_health::shedding::shedder::LoadShedder;
use redirector_node::TICK_INTERVAL;
use redirector_node::eligibility::meter::LinkReading;
use redirector_node::heartbeats::controller::SelfReport;
use redirector_node::shedding::metric::{Metrics, Severity};
use redirector_node::shedding::slot_share::SlotShare;
use redirector_policy::slots::FULL_SHARE;
use redirector_types::time::Time;
use tokio::sync::watch;

use super::link_watch::LinkWatch;
use super::member::connections::PeerMessaging;
use super::rates::RateHistory;
use super::reconcile::installer::DataPlane;
use super::request::HealthStatus;
use crate::{logging, vip};

/// Interval of the measurements.
const INTERVAL: Duration = Duration::from_millis(500);

/// Measures the condition of this host.
pub(super) struct HostHealth {
    pub(crate) breakers: Breakers,
    /// Circuit breaker for writes to the data directory.
    pub(super) disk: Arc<Breaker>,
    pub(super) load_shedder: LoadShedder,
    pub(super) rates: RateHistory,
    /// Whether XDP is attached to all interfaces, as far as the agent knows.
    pub(super) is_attached: bool,
    /// State of the interfaces. `None` if the kernel does not list them.
    pub(super) links: Option<vip::Links>,
    pub(super) link_watch: LinkWatch,
    probes: HostCollector,
    metrics: Metrics,
    slot_share: SlotShare,
    /// Measurements that other parts of the agent provide.
    host: Host,
    counts: InterfaceStats,
    received: watch::Receiver<BTreeMap<u32, Received>>,
    measured_at: Time,
    ticked_at: Time,
}

impl HostHealth {
    /// Starts the measurements. Needs a tokio runtime.
    ///
    /// # Errors
    /// Fails if the thread that tests the disk cannot start.
    pub(crate) fn start(config: &Config, breakers: Breakers, disk: Arc<Breaker>) -> Result<Self> {
        let counts = InterfaceStats::start();
        let probes = HostCollector::start(&config.node.data_dir, &breakers);
        Ok(Self {
            probes: probes.context("cannot monitor the data directory")?,
            breakers,
            disk,
            load_shedder: LoadShedder::new(config),
            rates: RateHistory::default(),
            is_attached: true,
            links: None,
            link_watch: LinkWatch::default(),
            metrics: Metrics::default(),
            slot_share: crate::speedup::slot_share(),
            host: Host::default(),
            received: counts.subscribe(),
            counts,
            measured_at: Time::ZERO,
            ticked_at: Time::ZERO,
        })
    }

    /// Sets the number of configured interfaces, the ifindexes of those that exist, and their state.
    pub(super) fn set_interfaces(&mut self, configured: usize, indices: Vec<u32>, links: Option<vip::Links>) {
        self.is_attached = links.as_ref().is_none_or(|links| links.is_attached);
        self.host.links = links.as_ref().map(|links| (links.carried, links.attached));
        self.links = links;
        self.host.interfaces = configured;
        self.counts.set_interfaces(indices);
    }

    /// Returns the number of received frames by interface index, if the counters were read since the last call.
    pub(super) fn frames(&mut self) -> Option<BTreeMap<u32, u64>> {
        let received = self.received.has_changed().unwrap_or(false).then(|| self.received.borrow_and_update().clone());
        Some(received?.into_iter().map(|(index, received)| (index, received.packets)).collect())
    }

    /// Measures load and health as far as that is due. Returns what heartbeats say about this node.
    /// `preferred_link_replies` counts the peers that reply on their preferred link, and all that reply.
    pub(super) fn measure(
        &mut self,
        config: &Config,
        data_plane: &mut DataPlane,
        messaging: Option<&PeerMessaging>,
        preferred_link_replies: impl Fn() -> (usize, usize),
    ) -> SelfReport {
        let time = Time::now();
        let queue = messaging.and_then(PeerMessaging::queue).unwrap_or_default();
        if let Err(error) = self.load_shedder.observe(config, &mut data_plane.maps, queue, time) {
            tracing::error!("cannot update the shed level: {}", with_causes(&error));
        }
        self.rates.update(&data_plane.maps, self.load_shedder.load());
        if self.ticked_at != Time::ZERO {
            let delay = (time - self.ticked_at).saturating_sub(TICK_INTERVAL);
            self.host.delay = self.host.delay.max(delay);
        }
        self.ticked_at = time;
        if time - self.measured_at >= INTERVAL {
            self.measured_at = time;
            self.host.preferred_link_replies = preferred_link_replies();
            self.host.next_hops = data_plane.unresolved_next_hops(config, time);
            self.host.received = self.counts.news();
            self.host.denied = self.load_shedder.denied();
            self.measure_health(time);
            self.load_shedder.set_receive_drops(self.probes.has_receive_drops().unwrap_or(false));
        }
        let links = LinkReading {
            has_receive_drops: self.probes.has_receive_drops().unwrap_or(true),
            ..self.link_watch.reading()
        };
        SelfReport {
            health: self.metrics.score(),
            load: self.load_shedder.load(),
            shed: self.load_shedder.level(config),
            share: self.share(&config.health),
            links: if config.health.drain_when_unhealthy { links } else { LinkReading::default() },
        }
    }

    fn measure_health(&mut self, now: Time) {
        let readings = self.probes.read(&self.host, now);
        self.host.delay = Duration::ZERO;
        self.host.received = None;
        for (metric, value, verdict) in self.metrics.observe(readings, now) {
            let details = self.metrics.details(metric);
            match verdict {
                Severity::Good => tracing::info!(metric, value, "health metric recovered"),
                Severity::Poor => tracing::warn!(metric, value, details, "health metric is poor"),
                Severity::Bad => tracing::error!(metric, value, details, "health metric is bad"),
            }
        }
        if self.slot_share.observe(self.metrics.score(), self.metrics.has_failed(), now) {
            let share = self.slot_share.share();
            let score = self.metrics.score();
            tracing::warn!(score, "slot share set to {share}/4 because of the health score");
        }
    }

    /// Returns this node's share of slots, in quarters.
    fn share(&self, settings: &HealthConfig) -> u8 {
        if settings.drain_when_unhealthy { self.slot_share.share() } else { FULL_SHARE }
    }

    /// Returns why this node cannot write what the cluster commits, if it cannot.
    pub(super) fn disk_problem(&self) -> Option<String> {
        let disk = self.disk.status();
        let failed_write = disk.counters.last_failure.filter(|_| disk.state != BreakerState::Closed);
        let failure = failed_write.or_else(|| self.probes.storage_failure())?;
        Some(format!("it cannot write to its data directory: {failure}"))
    }

    /// Returns health and load for `get health`. `hands_over` says whether this node moves its slots and VIPs away.
    pub(crate) fn status(&self, config: &Config, hands_over: bool) -> HealthStatus {
        let time = Time::now();
        HealthStatus {
            score: self.metrics.score(),
            areas: self.metrics.areas(),
            metrics: self.metrics.statuses(time),
            slot_share: self.share(&config.health),
            is_draining: hands_over,
            storage_failure: self.probes.storage_failure(),
            dropped_log_lines: logging::dropped_lines(),
            load: self.load_shedder.status(config, time),
        }
    }
}
