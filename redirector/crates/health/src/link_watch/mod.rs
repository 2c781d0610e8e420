//! Monitors this node's connectivity: looks up routes and carriers, and pings routers, peers and other hosts.
//!
//! From the results, [`redirector_node::eligibility`] decides whether this node hands its traffic over to a peer.

mod client_side;
mod echo_peers;
mod host_faults;
mod pinger;
mod routes;

pub use self::client_side::KnownHosts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use redirector_base::netlink::{self, Neighbour};
use redirector_config::{Advertise, Config, Prefix};
use redirector_node::Node;
use redirector_node::eligibility::links::Ping;
use redirector_node::eligibility::meter::{Role, Target};
use redirector_status::local::HostFault;
use redirector_tables::desired::DesiredTables;
use redirector_types::node::NodeId;

use self::client_side::ClientSide;
use self::host_faults::HostFaults;
use self::pinger::Pinger;
use self::routes::Upstreams;
use crate::host::interfaces::InterfaceStates;

/// How long a reply shows that an upstream does not filter ICMP. It gets such a ping every second.
const ICMP_REPLY_LIFETIME: Duration = Duration::from_secs(3);

/// The measurements of this node's links.
#[derive(Default)]
pub struct LinkWatch {
    /// `None` until its sockets are open.
    pinger: Option<Pinger>,
    upstreams: Upstreams,
    client_side: ClientSide,
    /// The addresses of the peers, on all their interfaces.
    peers: BTreeMap<IpAddr, NodeId>,
    /// Those that get [echoes to reveal corruption](echo_peers).
    echo_peers: Vec<Target>,
    /// The hosts that have recently answered a ping with a payload, and when.
    icmp_replies: BTreeMap<IpAddr, Instant>,
    /// The subnets of this host, each with its interface.
    subnets: Vec<(String, Prefix)>,
    host_faults: HostFaults,
    /// Whether an interface that clients need has no carrier.
    pub lacks_carrier: bool,
    /// The VIPs with `advertise = "arp"` whose interface has no carrier.
    pub vips_without_carrier: BTreeSet<Prefix>,
}

impl LinkWatch {
    /// Follows the configuration, the routes and the interfaces.
    pub async fn configure(
        &mut self,
        node: &mut Node,
        config: &Config,
        desired: &DesiredTables,
        links: Option<&InterfaceStates>,
    ) {
        if let Some(links) = links {
            self.subnets.clone_from(&links.subnets);
        }
        if let Err(error) = self.choose_targets(node, config, desired).await {
            tracing::warn!("cannot measure the links, will retry: {error:#}");
        }
        let Some(links) = links else { return };
        self.host_faults.check_addresses(config, links);

        // Floating VIPs are left out. Each of their groups fails over on its own carriers, because moving the other
        // groups too would break their connections.
        let held = config.vips.iter().filter(|vip| vip.advertise == Advertise::Arp);
        let is_down = |name: &str| links.without_carrier.iter().any(|other| other == name);
        self.vips_without_carrier =
            held.filter(|vip| is_down(vip.interface_on(config))).map(|vip| vip.address).collect();
        self.lacks_carrier = !self.vips_without_carrier.is_empty()
            || self.upstreams.targets.iter().any(|target| is_down(&target.interface));
    }

    /// Polls what changes without an event: settings, routes and clients. Returns whether to call [`Self::configure`].
    pub async fn poll_host(&mut self, config: &Config, desired: &DesiredTables, known: &KnownHosts) -> bool {
        self.host_faults.check_settings(config);
        let before = std::mem::take(&mut self.client_side);
        if self.upstreams.targets.is_empty() {
            self.client_side = ClientSide::look_up(config, &self.subnets, known).await;
        }
        let peers_before = std::mem::replace(&mut self.peers, known.peers.clone());
        self.client_side != before
            || self.peers != peers_before
            || self.upstreams.look_up(config, desired).await.is_ok_and(|upstreams| upstreams != self.upstreams)
    }

    /// Returns the clients that the peers should ping, to find out which node is cut off from them.
    pub fn clients(&self) -> &BTreeSet<IpAddr> {
        &self.client_side.clients
    }

    async fn choose_targets(
        &mut self,
        node: &mut Node,
        config: &Config,
        desired: &DesiredTables,
    ) -> anyhow::Result<()> {
        self.upstreams = self.upstreams.look_up(config, desired).await?;
        let further = routes::further_hosts(config).await?;
        let upstreams =
            if self.upstreams.targets.is_empty() { &self.client_side.targets } else { &self.upstreams.targets };
        let targets = node.choose_ping_targets(desired, &further, upstreams);
        self.echo_peers = echo_peers::choose(config, &targets, &self.subnets, &self.peers);
        let neighbours = targets.iter().filter(|target| !matches!(target.role, Role::Peer(_)));
        let on_link = routes::on_link(neighbours.chain(&self.echo_peers), config, desired).await?;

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
    pub fn handle_neighbour(&mut self, entry: &Neighbour) {
        if let Some(pinger) = &mut self.pinger {
            pinger.handle_neighbour(entry);
        }
    }

    /// Forgets the neighbours' MAC addresses, since a change was missed. [`Self::configure`] must follow.
    pub fn forget_neighbours(&mut self) {
        if let Some(pinger) = &mut self.pinger {
            pinger.set_neighbours(&BTreeMap::new());
        }
    }

    /// Returns the replies to pings since the last call, each with its sender.
    pub fn replies(&mut self) -> Vec<(IpAddr, Ping)> {
        let mut replies = self.pinger.as_mut().map(Pinger::replies).unwrap_or_default();
        let now = Instant::now();
        self.icmp_replies.retain(|_, at| now - *at < ICMP_REPLY_LIFETIME);
        self.icmp_replies.extend(replies.iter().filter(|(_, ping)| ping.size.is_some()).map(|(from, _)| (*from, now)));
        // A router whose default route has vanished counts as unreachable: it responds, but clients get no replies.
        replies.retain(|(from, ping)| ping.size.is_some() || !self.lacks_route_by(*from));
        replies
    }

    /// Sends pings, and returns those that count as sent.
    pub fn send(&mut self, mut pings: Vec<(Target, Ping)>, desired: &DesiredTables) -> Vec<(Target, Ping)> {
        let Some(pinger) = &mut self.pinger else { return Vec::new() };
        // A damaged echo replaces ARP with ICMP. An upstream that filters ICMP would then look unreachable.
        let mut upstreams = self.upstreams.targets.iter().filter(|target| target.role.counts_for_loss());
        if upstreams.all(|upstream| self.icmp_replies.contains_key(&upstream.address)) {
            for peer in &self.echo_peers {
                // No meter counts a reply with this number.
                pinger.send(peer, desired.host_interfaces.get(&peer.interface), Ping { number: 0, size: None });
            }
        }
        pings.retain(|(target, ping)| pinger.send(target, desired.host_interfaces.get(&target.interface), *ping));
        pings
    }

    /// Returns the first fault of this host's network setup.
    pub fn host_fault(&self) -> Option<HostFault> {
        self.host_faults.first()
    }

    /// Returns whether the default route by this router has vanished.
    pub fn lacks_route_by(&self, router: IpAddr) -> bool {
        self.upstreams.without_route.contains(&router)
    }
}
