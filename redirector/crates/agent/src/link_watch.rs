//! Measures this node's links for the [rule of eligibility](redirector_node::eligibility): chooses the targets, and
//! sends their pings.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::netlink;
use redirector_config::{Advertise, Config, Prefix};
use redirector_health::host::Pinger;
use redirector_node::eligibility::check_interval;
use redirector_node::eligibility::meter::{INTERVAL, LinkFinding, LinkMeter, LinkReading, Role, Target};
use redirector_node::eligibility::targets::{self, interface_name};
use redirector_policy::backend::findings::CheckResults;
use redirector_tables::desired::DesiredTables;
use redirector_types::net::route::{Destination, KernelRoute};
use redirector_types::time::Time;

/// Addresses for documentation (RFC 5737, RFC 9637). Only default routes lead there.
const FAR_AWAY: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 251)), IpAddr::V6(Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1))];

/// The measurements of this node's links.
#[derive(Default)]
pub(crate) struct LinkWatch {
    /// `None` until there is a peer.
    pinger: Option<Pinger>,
    meter: LinkMeter,
    upstreams: Vec<Target>,
    /// Whether an interface that clients need has no carrier.
    lacks_carrier: bool,
    /// The VIPs with a holder whose own interface has none.
    pub(crate) vips_without_carrier: BTreeSet<Prefix>,
    /// The longest time between two checks of a backend.
    check_interval: Duration,
    due: Time,
    reading: LinkReading,
}

impl LinkWatch {
    /// Follows the configuration, the routes and the carriers.
    pub(crate) async fn configure(&mut self, config: &Config, desired: &DesiredTables, without_carrier: &[String]) {
        // A single node serves whatever its links do.
        if desired.peers.is_empty() {
            *self = Self::default();
            return;
        }
        if self.pinger.is_none() {
            let warn = |error: &_| tracing::warn!(%error, "cannot send pings to measure the links, will retry");
            self.pinger = Pinger::open().inspect_err(warn).ok();
        }
        if let Err(error) = self.choose_targets(config, desired).await {
            tracing::warn!(%error, "cannot look up the routes for measuring the links, will retry");
        }

        // Each group of floating VIPs follows its own carriers, since a move of the others would break their connections.
        let held = config.vips.iter().filter(|vip| vip.advertise == Advertise::Arp);
        let is_down = |name: &str| without_carrier.iter().any(|other| other == name);
        self.vips_without_carrier =
            held.filter(|vip| is_down(vip.interface_on(config))).map(|vip| vip.address).collect();
        self.lacks_carrier =
            !self.vips_without_carrier.is_empty() || self.upstreams.iter().any(|target| is_down(&target.interface));
        self.check_interval = check_interval(config);
    }

    async fn choose_targets(&mut self, config: &Config, desired: &DesiredTables) -> Result<(), netlink::Error> {
        let upstreams = upstreams(config, desired).await?;
        if upstreams.is_empty() {
            // A default route may vanish with its link or its BGP session. That must not end the fault.
            self.upstreams.retain(|target| target.role == Role::Router);
        } else {
            self.upstreams = upstreams;
        }

        let witnesses = witnesses(config).await?;
        self.meter.set_targets(targets::choose(config.node.id, desired, &witnesses, &self.upstreams));
        Ok(())
    }

    /// Runs a round of pings if it is due.
    pub(crate) fn measure(&mut self, desired: &DesiredTables, checks: &CheckResults, now: Time) {
        if now < self.due {
            return;
        }
        // A tick that comes a little early must not skip its round.
        self.due = self.due.max(now - INTERVAL / 2) + INTERVAL;
        if let Some(pinger) = &self.pinger {
            pinger.replies().into_iter().for_each(|(from, number)| self.meter.handle_reply(from, number, now));
            self.meter.run_round(now, |target, number| {
                let index = desired.host_interfaces.get(&target.interface).map_or(0, |interface| interface.index);
                pinger.send(target.address, index, number)
            });
        }
        let pinged = self.meter.reading(now);
        let reach = pinged.reach.lowered(checks, self.lacks_carrier);
        self.reading = LinkReading { reach, check_interval: self.check_interval, ..pinged };
    }

    pub(crate) fn reading(&self) -> LinkReading {
        self.reading
    }

    pub(crate) fn suspects_loss(&self) -> bool {
        self.meter.suspects_loss(Time::now())
    }

    pub(crate) fn findings(&self) -> Vec<LinkFinding> {
        self.meter.findings(Time::now())
    }
}

/// Returns the tracked addresses, or else the default routers on the interfaces with XDP.
async fn upstreams(config: &Config, desired: &DesiredTables) -> Result<Vec<Target>, netlink::Error> {
    let mut tracked = config.health.track.clone();
    tracked.sort_unstable();
    tracked.dedup();
    let mut targets = Vec::new();
    for (&address, route) in tracked.iter().zip(routes_to(&tracked).await?) {
        let interface = route.and_then(|route| interface_name(desired, route.interface));
        let interface = interface.unwrap_or("the way to the tracked addresses").to_owned();
        targets.push(Target { interface, address, role: Role::Tracked });
    }
    if !targets.is_empty() {
        return Ok(targets);
    }

    // Pings from or to a VIP work only on its holder.
    let is_vip = |address: IpAddr| config.vips.iter().any(|vip| vip.has_holder() && vip.address.contains(address));
    for route in routes_to(&FAR_AWAY).await?.into_iter().flatten() {
        if let (Some(address), Some(interface)) = (route.gateway, interface_name(desired, route.interface))
            && !is_vip(address)
            && !route.source.is_some_and(is_vip)
            && targets.iter().all(|target| target.address != address)
        {
            targets.push(Target { interface: interface.to_owned(), address, role: Role::Router });
        }
    }
    Ok(targets)
}

/// Returns interface index and address of the witnesses that have a route.
async fn witnesses(config: &Config) -> Result<Vec<(u32, IpAddr)>, netlink::Error> {
    let addresses: Vec<IpAddr> = config.witnesses.iter().map(|witness| witness.address).collect();
    let routes = routes_to(&addresses).await?;
    Ok(addresses.into_iter().zip(routes).filter_map(|(address, route)| Some((route?.interface, address))).collect())
}

async fn routes_to(addresses: &[IpAddr]) -> Result<Vec<Option<KernelRoute>>, netlink::Error> {
    let destinations: Vec<_> = addresses.iter().map(|&address| Destination { address, interface: None }).collect();
    netlink::look_up_routes(&destinations).await
}
