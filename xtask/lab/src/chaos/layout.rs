//! The kinds of sites, and their configurations. All other settings have their defaults.

use std::fmt;
use std::net::IpAddr;

use anyhow::Result;
use clap::ValueEnum;
use clap::builder::{PossibleValue, PossibleValuesParser};

use crate::testbed::{Backend, Config, Lab, Pool, Role, Topology, vip4, vip6};

/// Names of the pools. All services begin in the first.
pub(super) const POOLS: [&str; 2] = ["blue", "green"];

/// Where the application runs, and how packets reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Layout {
    /// Dedicated nodes, and backends that have the VIPs
    Tier,
    /// Dedicated nodes that translate addresses
    Nat,
    /// Dedicated nodes that translate the source too
    Snat,
    /// Dedicated nodes, with tunnels through a router to the backends
    Tunnels,
    /// A pool with one active backend
    Database,
    /// Two nodes that are also the backends
    TwoServers,
    /// Two nodes with floating addresses
    Floating,
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().unwrap_or_default().get_name())
    }
}

impl Layout {
    /// Returns the parser of `--site`, for all layouts and one further site.
    pub(super) fn names_and(site: &'static str, help: &'static str) -> PossibleValuesParser {
        let layouts = Self::value_variants().iter().filter_map(Self::to_possible_value);
        PossibleValuesParser::new(layouts.chain([PossibleValue::new(site).help(help)]))
    }

    /// Returns whether the nodes run the application.
    pub(super) fn is_on_nodes(self) -> bool {
        matches!(self, Self::TwoServers | Self::Floating)
    }

    /// Returns whether the backends get packets at their own addresses, and reply through the nodes.
    pub(super) fn translates(self) -> bool {
        matches!(self, Self::Nat | Self::Snat)
    }

    /// Returns TCP and UDP services for both IP versions. Half of them are stateful.
    pub(super) fn config(self, topology: &Topology, is_routed: bool) -> Config {
        let mut config = Config::standard(topology).with_echo();
        config.vip.iter_mut().for_each(|vip| vip.advertise = if is_routed { "route" } else { "arp" }.into());
        config.service.iter_mut().for_each(|service| service.pool = POOLS[0].into());
        let pool = |name, mode, v6| {
            let mut pool = Pool::of_all(topology, name, mode, v6);
            pool.backend.pop();
            pool
        };
        config.pool = vec![pool(POOLS[0], "l2", false)];
        if self.is_on_nodes() {
            // The site has no router and no backends. Two nodes need a third host to find out whose link is bad.
            config.more = format!("[health]\ntrack = ['{}']\n", Role::Client.v4());
        }
        match self {
            Self::Tier => {
                config.pool.push(Pool::of_all(topology, POOLS[1], "l2", false));
                config.pool[1].backend.remove(0);
            }
            Self::Nat => {
                // One port of a backend serves one service, so each family keeps one VIP.
                config
                    .service
                    .retain(|service| ["stateless4", "stateful6"].iter().any(|it| service.name.starts_with(it)));
                config.vip.retain(|vip| config.service.iter().any(|service| service.vip == vip.address));
                config.pool = vec![pool(POOLS[0], "nat", false), pool(POOLS[1], "nat", true)];
                config.service.iter_mut().filter(|it| it.stateful).for_each(|service| service.pool = POOLS[1].into());
                config.more =
                    gateways().map(|address| format!("[[vip]]\naddress = '{address}'\nadvertise = 'arp'\n")).concat();
            }
            Self::Snat => {
                // The two VIPs of each family share the ports of the backends.
                config.pool = vec![pool(POOLS[0], "snat", false), pool(POOLS[1], "snat", true)];
                for service in config.service.iter_mut().filter(|service| service.vip.contains(':')) {
                    service.pool = POOLS[1].into();
                }
                config = config.with_source_nat();
            }
            Self::Tunnels => config.pool = vec![pool(POOLS[0], "ipip", false)],
            Self::Database => config.pool[0].one_active = true,
            Self::TwoServers => {
                let on_node = |id| Backend {
                    name: format!("n{id}"),
                    address: Role::Node(id).v4().into(),
                    path: Vec::new(),
                    ..Backend::new(topology, id, false)
                };
                config.pool[0].backend = (1..=topology.nodes).map(on_node).collect();
            }
            Self::Floating => {
                config.service = Vec::new();
                config.pool = Vec::new();
                for vip in &mut config.vip {
                    vip.advertise = "floating".into();
                    vip.default_action = String::new();
                    vip.icmp_echo = String::new();
                }
            }
        }
        config
    }

    /// Does on the hosts what the layout asks of an operator. `clients` are the prefixes of the clients.
    pub(super) fn prepare(self, lab: &Lab, clients: [&str; 2]) -> Result<()> {
        if self.translates() {
            lab.backends()
                .iter()
                .try_for_each(|backend| lab.host(backend)?.ip(&["address flush dev lo scope global"]))?;
        }
        if self != Self::Nat {
            return Ok(());
        }
        lab.enable_forwarding()?;
        let routes = clients.into_iter().zip(gateways());
        let lines: Vec<String> =
            routes.map(|(clients, gateway)| format!("route replace {clients} via {gateway}")).collect();
        lab.backends().iter().try_for_each(|backend| lab.host(backend)?.ip(&lines))
    }
}

/// Returns the backends' gateways in a site with NAT, for IPv4 and IPv6.
fn gateways() -> [IpAddr; 2] {
    [vip4(254).into(), vip6(254).into()]
}
