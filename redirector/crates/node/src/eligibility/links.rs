//! The health of this node's own links: combines the pings for loss and MTU faults with carriers and health checks.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use redirector_config::Config;
use redirector_policy::backend::findings::CheckResults;
use redirector_tables::desired::DesiredTables;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::check_interval;
use super::large_frames::{FrameSize, LargeFrameMeter};
use super::meter::{LinkFinding, LinkMeter, LinkReading, Target};
use super::targets::{self, BackendHost};

/// How long a reply to ARP or ND shows that an upstream is alive.
const ARP_REPLY_LIFETIME: Duration = Duration::from_secs(1);

/// One ping of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping {
    /// Its sequence number, from 1. Each meter numbers the pings of each target separately.
    pub number: u64,
    /// Its size, if it looks for the loss of large frames.
    pub size: Option<FrameSize>,
}

/// What this node knows about its own links.
#[derive(Default)]
pub struct LinkHealth {
    meter: LinkMeter,
    large_frames: LargeFrameMeter,
    backend_hosts: BTreeMap<IpAddr, BackendHost>,
    upstreams: Vec<IpAddr>,
    /// The longest time between two checks of a backend.
    check_interval: Duration,
    /// When upstreams that have stopped answering ICMP last answered ARP or ND.
    only_arp_at: BTreeMap<IpAddr, Time>,
    reading: LinkReading,
    suspects_loss: bool,
}

impl LinkHealth {
    pub(crate) fn configure(&mut self, config: &Config) {
        self.check_interval = check_interval(config);
    }

    pub(crate) fn choose_targets(
        &mut self,
        me: NodeId,
        desired: &DesiredTables,
        further: &[(u32, IpAddr)],
        upstreams: &[Target],
    ) -> Vec<Target> {
        let mut targets = targets::choose(me, desired, further, upstreams);
        // A single node serves whatever its links do. It only reports an unreachable upstream.
        targets.retain(|target| target.role.is_upstream() || !desired.peers.is_empty());
        self.meter.set_targets(targets.clone());
        self.upstreams = upstreams.iter().map(|target| target.address).collect();

        self.backend_hosts = targets::backend_hosts(desired);
        let of_backends = self.backend_hosts.values().map(|host| &host.target);
        let others = of_backends.filter(|host| targets.iter().all(|known| known.address != host.address));
        self.large_frames.set_targets(&targets.iter().chain(others).cloned().collect::<Vec<_>>());
        targets
    }

    /// Handles the replies since the last round, and returns the pings that are due.
    pub(crate) fn begin_round(&mut self, replies: &[(IpAddr, Ping)], now: Time) -> Vec<(Target, Ping)> {
        for &(from, Ping { number, size }) in replies {
            match size {
                Some(size) => self.large_frames.handle_reply(from, size, number),
                // A router that answers only ARP must not count as reachable.
                None if self.large_frames.has_stopped_answering(from) => _ = self.only_arp_at.insert(from, now),
                None => self.meter.handle_reply(from, number, now),
            }
        }

        let due = self.meter.begin_round(now).into_iter();
        let mut pings: Vec<_> = due.map(|(target, number)| (target, Ping { number, size: None })).collect();
        self.large_frames.run_round(now, |target, size, number| {
            pings.push((target.clone(), Ping { number, size: Some(size) }));
        });
        pings
    }

    /// Records the pings that have left, and updates the reading.
    pub(crate) fn end_round(&mut self, sent: &[(Target, Ping)], checks: &CheckResults, lacks_carrier: bool, now: Time) {
        for (target, _) in sent.iter().filter(|(_, ping)| ping.size.is_none()) {
            self.meter.handle_sent(target.address, now);
        }
        let pinged = self.meter.reading(now);
        let reach = self.large_frames.lower(pinged.reach).lowered(checks, lacks_carrier);
        self.reading = LinkReading { reach, check_interval: self.check_interval, ..pinged };
        self.suspects_loss = self.meter.suspects_loss(now);
    }

    /// Returns the state after the last round of pings, also if the configuration keeps it out of heartbeats.
    pub fn reading(&self) -> LinkReading {
        self.reading
    }

    /// Returns whether a link seems to lose frames. L4 checks then need more timeouts to fail.
    pub fn suspects_loss(&self) -> bool {
        self.suspects_loss
    }

    /// Returns the targets that have stopped replying.
    pub fn unreachable_targets(&self) -> impl Iterator<Item = IpAddr> {
        self.meter.unreachable_targets()
    }

    /// Returns the hosts of backends whose links lose large frames.
    pub fn hosts_without_large_frames(&self) -> impl Iterator<Item = &BackendHost> {
        // Random loss on the own link may hit only the large pings for a while.
        let hosts = self.large_frames.faulty_hosts().filter(|_| !self.reading.is_losing && !self.suspects_loss);
        hosts.filter_map(|address| self.backend_hosts.get(&address))
    }

    /// Returns whether an upstream answers ARP or ND, but no longer ICMP. A new firewall rule may be the only cause.
    pub fn may_filter_pings(&self, upstream: IpAddr, now: Time) -> bool {
        self.only_arp_at.get(&upstream).is_some_and(|at| now - *at < ARP_REPLY_LIFETIME)
    }

    /// Returns whether [`Self::may_filter_pings`] holds for all upstreams.
    pub fn may_be_filtered(&self, now: Time) -> bool {
        self.upstreams.iter().all(|upstream| self.may_filter_pings(*upstream, now))
    }

    /// Describes the faults that pings show, the gravest first.
    pub fn findings(&self, now: Time) -> Vec<LinkFinding> {
        self.meter.findings(now).into_iter().chain(self.large_frames.finding()).collect()
    }
}
