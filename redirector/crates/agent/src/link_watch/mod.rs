//! Measures this node's links for the [rule of eligibility](redirector_node::eligibility): chooses the targets, and
//! sends their pings.

mod host_faults;
mod routes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::netlink::{self, Neighbour};
use redirector_config::{Advertise, Config, Prefix};
use redirector_health::host::{Ping, Pinger};
use redirector_node::eligibility::large_frames::LargeFrameMeter;
use redirector_node::eligibility::meter::{INTERVAL, LinkFinding, LinkMeter, LinkReading};
use redirector_node::eligibility::targets::BackendHost;
use redirector_node::eligibility::{check_interval, targets};
use redirector_policy::backend::findings::CheckResults;
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;

pub(crate) use self::host_faults::HostFault;
use self::host_faults::HostFaults;
use self::routes::Upstreams;
use crate::vip::Links;

/// The measurements of this node's links.
#[derive(Default)]
pub(crate) struct LinkWatch {
    /// `None` until its sockets are open.
    pinger: Option<Pinger>,
    meter: LinkMeter,
    large_frames: LargeFrameMeter,
    backend_hosts: BTreeMap<IpAddr, BackendHost>,
    upstreams: Upstreams,
    host_faults: HostFaults,
    /// Whether an interface that clients need has no carrier.
    lacks_carrier: bool,
    /// The VIPs with a holder whose own interface has none.
    pub(crate) vips_without_carrier: BTreeSet<Prefix>,
    /// The longest time between two checks of a backend.
    check_interval: Duration,
    /// When upstreams that have stopped answering ICMP last answered ARP or ND.
    only_arp_at: BTreeMap<IpAddr, Time>,
    due: Time,
    reading: LinkReading,
}

impl LinkWatch {
    /// Follows the configuration, the routes and the interfaces.
    pub(crate) async fn configure(&mut self, config: &Config, desired: &DesiredTables, links: Option<&Links>) {
        if let Err(error) = self.choose_targets(config, desired).await {
            tracing::warn!("cannot measure the links, will retry: {error:#}");
        }
        self.check_interval = check_interval(config);
        let Some(links) = links else { return };
        self.host_faults.check_addresses(config, links);

        // Each group of floating VIPs follows its own carriers, since a move of the others would break their connections.
        let held = config.vips.iter().filter(|vip| vip.advertise == Advertise::Arp);
        let is_down = |name: &str| links.without_carrier.iter().any(|other| other == name);
        self.vips_without_carrier =
            held.filter(|vip| is_down(vip.interface_on(config))).map(|vip| vip.address).collect();
        self.lacks_carrier = !self.vips_without_carrier.is_empty()
            || self.upstreams.targets.iter().any(|target| is_down(&target.interface));
    }

    /// Looks at what changes without an event: settings and routes. Returns whether [`Self::configure`] must follow.
    pub(crate) async fn poll_host(&mut self, config: &Config, desired: &DesiredTables) -> bool {
        self.host_faults.check_settings(config);
        self.upstreams.look_up(config, desired).await.is_ok_and(|upstreams| upstreams != self.upstreams)
    }

    async fn choose_targets(&mut self, config: &Config, desired: &DesiredTables) -> anyhow::Result<()> {
        self.upstreams = self.upstreams.look_up(config, desired).await?;
        let mut targets =
            targets::choose(config.node.id, desired, &routes::further_hosts(config).await?, &self.upstreams.targets);
        // A single node serves whatever its links do. It only reports an unreachable upstream.
        targets.retain(|target| target.role.is_upstream() || !desired.peers.is_empty());
        let on_link = routes::on_link(&targets, config, desired).await?;
        self.backend_hosts = targets::backend_hosts(desired);
        let of_backends = self.backend_hosts.values().map(|host| &host.target);
        let further = of_backends.filter(|host| targets.iter().all(|known| known.address != host.address));
        self.large_frames.set_targets(&targets.iter().chain(further).cloned().collect::<Vec<_>>());
        self.meter.set_targets(targets);

        let pinger = match &mut self.pinger {
            Some(pinger) => pinger,
            none => none.insert(Pinger::open(config.node.id)?),
        };
        if pinger.set_neighbours(&on_link) {
            netlink::neighbours().await?.iter().for_each(|entry| pinger.handle_neighbour(entry));
        }
        if let Some(own) = config.members.iter().find(|member| member.id == config.node.id) {
            pinger.set_own_address(own.address)?;
        }
        Ok(())
    }

    /// Follows a change of the kernel's neighbour table.
    pub(crate) fn handle_neighbour(&mut self, entry: &Neighbour) {
        if let Some(pinger) = &mut self.pinger {
            pinger.handle_neighbour(entry);
        }
    }

    /// Forgets the neighbours' MAC addresses, since a change was missed. [`Self::configure`] must follow.
    pub(crate) fn forget_neighbours(&mut self) {
        if let Some(pinger) = &mut self.pinger {
            pinger.set_neighbours(&BTreeMap::new());
        }
    }

    /// Runs a round of pings if it is due.
    pub(crate) fn measure(&mut self, desired: &DesiredTables, checks: &CheckResults, now: Time) {
        if now < self.due {
            return;
        }
        // A tick that comes a little early must not skip its round.
        self.due = self.due.max(now - INTERVAL / 2) + INTERVAL;
        self.exchange_pings(desired, now);

        let pinged = self.meter.reading(now);
        let reach =
            self.large_frames.lower(pinged.reach).lowered(checks, self.lacks_carrier || self.host_fault().is_some());
        self.reading = LinkReading { reach, check_interval: self.check_interval, ..pinged };
    }

    fn exchange_pings(&mut self, desired: &DesiredTables, now: Time) {
        let Some(pinger) = &mut self.pinger else { return };
        for (from, Ping { number, size }) in pinger.replies() {
            match size {
                Some(size) => self.large_frames.handle_reply(from, size, number),
                // Replies to clients cannot use this router, although it responds.
                None if self.upstreams.without_route.contains(&from) => {}
                None if self.large_frames.has_stopped_answering(from) => _ = self.only_arp_at.insert(from, now),
                None => self.meter.handle_reply(from, number, now),
            }
        }
        let interfaces = &desired.host_interfaces;
        self.meter.run_round(now, |target, number| {
            pinger.send(target, interfaces.get(&target.interface), Ping { number, size: None })
        });
        self.large_frames.run_round(now, |target, size, number| {
            pinger.send(target, interfaces.get(&target.interface), Ping { number, size: Some(size) });
        });
    }

    pub(crate) fn reading(&self) -> LinkReading {
        self.reading
    }

    pub(crate) fn suspects_loss(&self) -> bool {
        self.meter.suspects_loss(Time::now())
    }

    pub(crate) fn unreachable_targets(&self) -> impl Iterator<Item = IpAddr> {
        self.meter.unreachable_targets()
    }

    /// Returns the hosts of backends whose links lose large frames.
    pub(crate) fn hosts_without_large_frames(&self) -> impl Iterator<Item = &BackendHost> {
        // Random loss on the own link may hit only the large pings for a while.
        let hosts = self.large_frames.faulty_hosts().filter(|_| !self.reading.is_losing && !self.suspects_loss());
        hosts.filter_map(|address| self.backend_hosts.get(&address))
    }

    pub(crate) fn host_fault(&self) -> Option<HostFault> {
        self.host_faults.first()
    }

    /// Returns whether the default route by this router has vanished.
    pub(crate) fn lacks_route_by(&self, router: IpAddr) -> bool {
        self.upstreams.without_route.contains(&router)
    }

    /// Returns whether an upstream answers ARP or ND, but no longer ICMP. A new firewall rule may be the only cause.
    pub(crate) fn may_filter_pings(&self, upstream: IpAddr) -> bool {
        self.only_arp_at.get(&upstream).is_some_and(|at| at.elapsed() < Duration::from_secs(1))
    }

    /// Returns whether that is so for all upstreams.
    pub(crate) fn may_be_filtered(&self) -> bool {
        self.upstreams.targets.iter().all(|target| self.may_filter_pings(target.address))
    }

    /// Describes the faults that pings show, the gravest first.
    pub(crate) fn findings(&self) -> Vec<LinkFinding> {
        self.meter.findings(Time::now()).into_iter().chain(self.large_frames.finding()).collect()
    }
}
