//! Routes and rules that lead the packets of a node's own programs and containers through XDP.
//!
//! ```text
//! program ──────────────┬─► table 4200 ─► redirector0 ═ redirector1: XDP ─┬─► NIC ─► backend, or another node
//! container ─► bridge ──┘                                                 └─► kernel ─► server on this node
//! ```
//!
//! The rules for that table precede the table `local`, since a VIP may be on `lo`. Replies arrive as for any client.
//!
//! A backend in mode `snat` on this node lies behind the veth, as if on another host. XDP sends its requests out of
//! `redirector1`. Its replies go to a source NAT address, which is routed as the VIPs are.
//!
//! | `fwmark` | set by | on | selects table |
//! |---|---|---|---|
//! | [`TO_OWN_SERVER`] | nftables; the agent's checks | requests that must not be balanced (again) | `local` |
//! | [`FROM_CONTAINER`] | nftables | requests of containers to a VIP | 4200 |
//! | [`TO_OWN_CLIENT`] | nftables | replies from a VIP, on a NIC | `local`; `main` for the reverse path filter |
//!
//! Whole VIPs are routed, not their ports. So the number of rules is fixed, and fragments and ICMP errors follow their
//! flows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use redirector_config::{BackendConfig, Config, Mode, PoolConfig, Prefix};
use redirector_ebpf::tables::Path;
use redirector_ebpf::tables::path::kind;
use redirector_types::net::fwmark::{FROM_CONTAINER, TO_OWN_CLIENT, TO_OWN_SERVER};
use redirector_types::net::nftables::{Action, Family, Match, Rule};
use redirector_types::net::route::{RouteTable, RouteTarget, RoutingRule, TABLE_LOCAL, TABLE_MAIN};

use super::checks::CHECK_TTL;
use super::{CompileError, DesiredTables, Links, pairs, source};
use crate::address::address;

/// The end of the veth pair into which the VIPs are routed.
pub const CLIENT_END: &str = "redirector0";
/// The end that runs the data plane.
pub const XDP_END: &str = "redirector1";
/// The routing table with the VIPs.
pub const TABLE: u32 = 4200;
/// The next hop of paths into the veth. Without ARP, the kernel resolves any foreign address to the pair's MAC address.
pub(super) const NEXT_HOP: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 0, 44));
/// Longer frames may need several buffers, which not every driver accepts from a redirect.
const MTU_MAX: u32 = 1500;
/// The kinds of interface that lead to this host's containers, bridged or routed. Hosts behind a NIC or a tunnel must not
/// get this node's address, with which they could pass a service's `clients`.
const CONTAINER_LINKS: [&str; 3] = ["bridge", "veth", "netkit"];

/// What a node with `local_clients` needs from its host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalClients {
    /// The configured interfaces, with their indices.
    pub interfaces: BTreeMap<String, u32>,
    /// The MTU of the veth pair.
    pub mtu: u32,
    /// A VIP that is not balanced for local clients, since no configured interface has an address of its IP version.
    pub unreachable_vip: Option<IpAddr>,
    families: Vec<Steering>,
}

/// The addresses of one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Steering {
    family: Family,
    /// The address of this node from which its local clients connect.
    source: IpAddr,
    /// All addresses of the configured interfaces. A program may choose any of them as its source.
    own: Vec<Prefix>,
    /// All destinations that are routed into the veth: the balanced VIPs, and the members' source NAT addresses.
    vips: BTreeSet<Prefix>,
    /// Other VIPs and addresses of this host inside those.
    exceptions: Vec<Prefix>,
}

impl LocalClients {
    /// Returns `None` if the setting is off.
    pub(super) fn of(config: &Config, links: &Links, desired: &DesiredTables) -> Option<Self> {
        if !config.node.local_clients {
            return None;
        }
        let configured = || config.interfaces.iter().filter_map(|interface| links.get_key_value(&interface.name));
        let addresses = || configured().flat_map(|(_, link)| link.addresses.iter().copied());
        let balanced = balanced_vips(config);

        let mut families = Vec::new();
        let mut unreachable_vip = None;
        for family in [Family::V4, Family::V6] {
            let vips: BTreeSet<Prefix> =
                balanced.iter().copied().filter(|vip| Family::of(vip.address()) == family).collect();
            let Some(first) = vips.first().map(|vip| vip.address()) else { continue };
            let Some(source) = client_address(config, links, first) else {
                unreachable_vip = Some(first);
                continue;
            };
            let wide: Vec<&Prefix> = vips.iter().filter(|vip| !vip.is_single()).collect();
            let is_exception =
                |other: &Prefix| !vips.contains(other) && wide.iter().any(|vip| vip.contains(other.address()));
            let exceptions = desired.vips.keys().copied().filter(is_exception).collect();
            let own = addresses().filter(|address| Family::of(*address) == family).map(Prefix::from).collect();
            families.push(Steering { family, source, own, vips, exceptions });
        }

        Some(Self {
            interfaces: configured().map(|(name, link)| (name.clone(), link.index)).collect(),
            mtu: veth_mtu(config, links),
            unreachable_vip,
            families,
        })
    }

    /// Returns `None` if the family has no balanced VIP, or this node has no address in it.
    pub fn steering(&self, family: Family) -> Option<&Steering> {
        self.families.iter().find(|steering| steering.family == family)
    }

    /// Returns the routing rules of a family with VIPs, in their order.
    pub fn routing_rules(&self) -> Vec<RoutingRule> {
        let marked = |mark, table| RoutingRule { interface: None, mark: Some(mark), table };
        let mut rules = vec![marked(TO_OWN_SERVER, TABLE_LOCAL)];
        // `TO_OWN_CLIENT` selects two tables. A reply arriving on a NIC needs `local`. The reverse path filter looks
        // up its source with the same mark, and needs `main` to find the VIP behind the NIC, not on `lo` or the veth.
        for name in self.interfaces.keys() {
            rules.push(RoutingRule { interface: Some(name.clone()), ..marked(TO_OWN_CLIENT, TABLE_LOCAL) });
        }
        rules.push(marked(TO_OWN_CLIENT, TABLE_MAIN));
        rules.push(marked(FROM_CONTAINER, TABLE));
        rules.push(RoutingRule { interface: Some("lo".to_owned()), mark: None, table: TABLE });
        rules
    }

    /// Returns the nftables rules that mark arriving packets, on a host that does not forward.
    pub fn marks_for_programs(&self, steering: &Steering, xdp_end: u32) -> Vec<Rule> {
        let requests = self.returning_requests(steering, xdp_end, &Action::Mark(TO_OWN_SERVER));
        self.with_replies(steering, requests)
    }

    /// The same on a host that forwards.
    pub fn marks_for_containers(&self, steering: &Steering, xdp_end: u32) -> Vec<Rule> {
        // Conntrack has seen the request on its way out. A second entry would hide the reply from the first one, which
        // leads back to the container.
        let untracked = [Action::NoTrack, Action::Mark(TO_OWN_SERVER)].map(|action| steering.rule(Vec::new(), action));
        let mut requests = self.returning_requests(steering, xdp_end, &Action::Goto(untracked.to_vec()));
        // A configured interface may be of such a kind too. Its packets have passed XDP.
        for index in self.interfaces.values() {
            requests.push(steering.rule(vec![Match::Interface(*index)], Action::Accept));
        }
        for kind in CONTAINER_LINKS {
            requests.push(steering.rule(vec![Match::InterfaceKind(kind)], Action::Mark(FROM_CONTAINER)));
        }
        self.with_replies(steering, requests)
    }

    /// Returns the rules for requests that XDP gives to a server on this node: directly, or by way of another node.
    fn returning_requests(&self, steering: &Steering, xdp_end: u32, action: &Action) -> Vec<Rule> {
        let mut rules = vec![steering.rule(vec![Match::Interface(xdp_end)], action.clone())];
        // L4 checks have the same addresses, but must meet the firewall as a client's packets do.
        rules.push(steering.rule(vec![Match::TtlUpTo(CHECK_TTL)], Action::Accept));
        for index in self.interfaces.values() {
            let matches = vec![Match::Interface(*index), Match::Source(pairs(steering.own.iter().copied()))];
            rules.push(steering.rule(matches, action.clone()));
        }
        rules
    }

    /// Returns two rules: one marks replies from the VIPs, the other applies `requests` to packets for the VIPs.
    fn with_replies(&self, steering: &Steering, mut requests: Vec<Rule>) -> Vec<Rule> {
        let mark_reply = |index: &u32| steering.rule(vec![Match::Interface(*index)], Action::Mark(TO_OWN_CLIENT));
        let mut replies: Vec<Rule> = self.interfaces.values().map(mark_reply).collect();
        if !steering.exceptions.is_empty() {
            let exceptions = pairs(steering.exceptions.iter().copied());
            requests.insert(0, steering.rule(vec![Match::Destination(exceptions.clone())], Action::Accept));
            replies.insert(0, steering.rule(vec![Match::Source(exceptions)], Action::Accept));
        }

        let vips = pairs(steering.vips.iter().copied());
        let own = pairs(steering.own.iter().copied());
        vec![
            steering.rule(vec![Match::Source(vips.clone()), Match::Destination(own)], Action::Goto(replies)),
            steering.rule(vec![Match::Destination(vips)], Action::Goto(requests)),
        ]
    }
}

impl Steering {
    /// Returns the routes of [`TABLE`].
    pub fn routes(&self, client_end: u32) -> RouteTable {
        let veth = RouteTarget::Interface { index: client_end, source: Some(self.source) };
        let vips = pairs(self.vips.iter().copied()).into_iter().map(|vip| (vip, veth));
        let exceptions = pairs(self.exceptions.iter().copied()).into_iter().map(|other| (other, RouteTarget::Throw));
        vips.chain(exceptions).collect()
    }

    /// Returns the rule that gives containers this node's address. The host's masquerading would find no usable address
    /// on the veth, and take a VIP from `lo`.
    pub fn source_nat(&self, client_end: u32) -> Rule {
        self.rule(vec![Match::OutInterface(client_end), Match::Mark(FROM_CONTAINER)], Action::SourceNat(self.source))
    }

    fn rule(&self, matches: Vec<Match>, action: Action) -> Rule {
        Rule { family: self.family, matches, action }
    }
}

impl DesiredTables {
    /// Returns the path to a backend in mode `snat`, if it has an address of this node.
    pub(super) fn path_through_veth(
        &mut self,
        config: &Config,
        pool: &PoolConfig,
        backend: &BackendConfig,
    ) -> Result<Option<Path>, CompileError> {
        if pool.mode != Mode::Snat
            || !self.host_interfaces.values().any(|link| link.addresses.contains(&backend.address))
        {
            return Ok(None);
        }
        if !config.node.local_clients {
            return Err(CompileError::NoLocalClients { pool: pool.name.clone(), backend: backend.address });
        }

        Ok(Some(Path {
            kind: kind::SNAT,
            interface: self.interface_id(XDP_END).ok_or_else(|| CompileError::NoInterface(XDP_END.to_owned()))?,
            neighbour: self.next_hop_id(NEXT_HOP, XDP_END)?,
            mtu: veth_mtu(config, &self.host_interfaces) as u16,
            remote: address(backend.address),
            outer_v6: backend.address.is_ipv6().into(),
            remote_port: backend.port.unwrap_or(0).to_be(),
            ..Path::default()
        }))
    }
}

fn veth_mtu(config: &Config, links: &Links) -> u32 {
    let configured = config.interfaces.iter().filter_map(|interface| links.get(&interface.name));
    configured.map(|link| link.mtu).fold(MTU_MAX, u32::min)
}

/// Returns whether a rule is one of [`LocalClients::routing_rules`], of any configuration.
pub fn is_own_rule(rule: &RoutingRule) -> bool {
    rule.table == TABLE || matches!(rule.mark, Some(TO_OWN_SERVER | TO_OWN_CLIENT))
}

/// Returns the address from which this node's clients connect to a VIP.
pub(super) fn client_address(config: &Config, links: &Links, vip: IpAddr) -> Option<IpAddr> {
    config.interfaces.iter().find_map(|interface| source(links, &interface.name, vip).ok())
}

/// Returns the source NAT addresses, and the VIPs with a service that local clients can use. In mode `nat`, XDP could
/// not tell their replies from those to the node's checks.
fn balanced_vips(config: &Config) -> BTreeSet<Prefix> {
    let nat_pools: BTreeSet<&String> =
        config.pools.iter().filter(|pool| pool.mode == Mode::Nat).map(|pool| &pool.name).collect();
    let services = config.services.iter().filter(|service| !nat_pools.contains(&service.pool));
    let sources = config.members.iter().flat_map(|member| member.sources.iter().copied().map(Prefix::from));
    services.map(|service| service.vip).chain(sources).collect()
}
