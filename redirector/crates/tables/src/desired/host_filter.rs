//! The host filter: rules of nftables for the VIPs that this node's kernel accepts.
//!
//! Packets to these VIPs can bypass XDP's balancing: on other interfaces, as broadcasts, with many VLAN tags, or by
//! claiming to come from another node. So nftables enforces `clients` and `default_action` again, for all of them. The
//! filter also keeps the cluster's own ports from responding at VIPs.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use redirector_config::{
    Advertise, Config, DefaultAction, Echo, PortRange, Prefix, Protocol, ServiceConfig, VipConfig,
};
use redirector_ebpf::packet::headers::{icmp, icmpv6};
use redirector_ebpf::packet::protocol;
use redirector_types::net::fwmark;
use redirector_types::net::nftables::{Action, Family, Match, Rule};

use super::checks::{CHECK_TTL, Expected};
use super::path_checks::checked_services;
use super::{DesiredTables, Links, pairs, probe_target, protocol_number, source};

const TCP_SYN: u8 = 0x02;
const TCP_RST: u8 = 0x04;
const UDP_HEADER_BYTES: u16 = 8;

/// The desired host filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostFilter {
    /// Empty if the kernel accepts no VIP.
    pub rules: Vec<Rule>,
    /// Closed ports that it must leave open to all neighbours, since other nodes probe them from unknown addresses.
    pub open_ports: BTreeSet<SocketAddr>,
    /// Interfaces that need `accept_local`. Only the rules keep spoofed packets out there.
    pub accept_local_interfaces: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Port {
    protocol: Protocol,
    number: u16,
}

impl Port {
    fn matches(self) -> Vec<Match> {
        vec![Match::Protocol(protocol_number(self.protocol)), Match::Port(self.number..=self.number)]
    }
}

/// The rules for one family or one VIP.
struct Chain {
    family: Family,
    rules: Vec<Rule>,
}

impl Chain {
    fn add(&mut self, matches: Vec<Match>, action: Action) {
        self.rules.push(Rule { family: self.family, matches, action });
    }

    /// Adds a rule that accepts the `packets` that also match `conditions`.
    fn accept(&mut self, packets: &[Match], conditions: &[Match]) {
        self.add([packets, conditions].concat(), Action::Accept);
    }
}

/// What the filter is computed from.
struct Inputs<'a> {
    config: &'a Config,
    links: &'a Links,
    desired: &'a DesiredTables,
    local_services: &'a HashSet<&'a str>,
    services: HashMap<Prefix, Vec<&'a ServiceConfig>>,
    /// The ports at which other nodes probe backends on this one, by VIP.
    probes: HashMap<IpAddr, Vec<Port>>,
}

impl HostFilter {
    /// Computes the filter. `local_services` are the names of those that a backend on this node may serve.
    pub(super) fn of(config: &Config, links: &Links, desired: &DesiredTables, local_services: &HashSet<&str>) -> Self {
        let mut filter = Self::default();
        let vips = accepted_vips(config, desired);
        if vips.is_empty() {
            return filter;
        }

        let mut services: HashMap<Prefix, Vec<&ServiceConfig>> = HashMap::new();
        for service in &config.services {
            services.entry(service.vip).or_default().push(service);
        }
        let inputs = Inputs { config, links, desired, local_services, services, probes: probes(config, desired) };
        filter.accept_local_interfaces = desired.accept_local_interfaces().into_keys().map(str::to_owned).collect();
        filter.rules = inputs.spoofing_rules(&vips);
        for family in [Family::V4, Family::V6] {
            let vips: Vec<_> = vips.iter().copied().filter(|vip| Family::of(vip.address.address()) == family).collect();
            if !vips.is_empty() {
                let matches = vec![Match::Destination(pairs(vips.iter().map(|vip| vip.address)))];
                let rules = inputs.family_rules(family, &vips, &mut filter.open_ports);
                filter.rules.push(Rule { family, matches, action: Action::Goto(rules) });
            }
        }
        filter
    }
}

impl Inputs<'_> {
    fn services_of(&self, vip: &VipConfig) -> &[&ServiceConfig] {
        self.services.get(&vip.address).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the port ranges of a VIP's services in the order in which XDP matches them: the narrowest first.
    fn ranges_of(&self, vip: &VipConfig) -> Vec<(PortRange, &ServiceConfig)> {
        let mut ranges = Vec::new();
        for service in self.services_of(vip) {
            ranges.extend(service.ports.iter().map(|range| (*range, *service)));
        }
        ranges.sort_by_key(|(range, _)| range.last - range.first);
        ranges
    }

    fn is_local(&self, service: &ServiceConfig) -> bool {
        self.local_services.contains(service.name.as_str())
    }

    /// Returns whether a service's clients may reach this host. The port of a service whose backends are elsewhere
    /// may belong to another server here.
    fn may_end_here(&self, vip: &VipConfig, service: &ServiceConfig) -> bool {
        self.is_local(service) || vip.default_action == DefaultAction::Pass
    }

    /// Returns whether the operator has asked for exactly this port of this host at a VIP.
    fn publishes(&self, vip: &VipConfig, port: Port) -> bool {
        let range = PortRange { first: port.number, last: port.number };
        let mut services = self.services_of(vip).iter();
        services.any(|service| {
            service.protocol == port.protocol && service.ports.contains(&range) && self.is_local(service)
        })
    }

    /// Drops IPv4 packets that claim to come from this host, except for its L4 checks and local clients. These need
    /// the sysctl `accept_local`, which turns off the kernel's own protection.
    fn spoofing_rules(&self, vips: &[&VipConfig]) -> Vec<Rule> {
        let mut checks = Chain { family: Family::V4, rules: Vec::new() };
        for flags in [TCP_SYN, TCP_RST] {
            checks.accept(&[Match::Protocol(protocol::TCP), Match::TcpFlags(flags)], &[Match::TtlUpTo(CHECK_TTL)]);
        }
        checks.accept(
            &[Match::Protocol(protocol::UDP), Match::UdpLength(UDP_HEADER_BYTES)],
            &[Match::TtlUpTo(CHECK_TTL)],
        );
        checks.add(Vec::new(), Action::Drop);

        let addresses = self.links.values().filter(|link| link.is_reachable).flat_map(|link| &link.addresses);
        let addresses = addresses.copied().map(Prefix::from);
        let own = pairs(addresses.clone().chain(vips.iter().map(|vip| vip.address)));
        // Another node may hold a floating VIP, and reply from there to this node's programs.
        let fixed = vips.iter().filter(|vip| vip.advertise != Advertise::Floating);
        let sources = pairs(addresses.chain(fixed.map(|vip| vip.address)));
        let mut chain = Chain { family: Family::V4, rules: Vec::new() };
        for index in self.desired.accept_local_interfaces().into_values() {
            let mut matches =
                vec![Match::Interface(index), Match::Source(sources.clone()), Match::Destination(own.clone())];
            if self.config.node.local_clients {
                matches.extend([fwmark::TO_OWN_SERVER, fwmark::TO_OWN_CLIENT].map(Match::OtherMark));
            }
            chain.add(matches, Action::Goto(checks.rules.clone()));
        }
        chain.rules
    }

    fn family_rules(&self, family: Family, vips: &[&VipConfig], open_ports: &mut BTreeSet<SocketAddr>) -> Vec<Rule> {
        let mut chain = Chain { family, rules: Vec::new() };
        chain.add(vec![Match::Loopback], Action::Accept);
        if self.config.node.local_clients {
            // The packet is on its way to XDP. If it is for this host, it passes these rules again.
            chain.add(vec![Match::Mark(fwmark::FROM_CONTAINER)], Action::Accept);
        }
        // An entry with id 0 is no VIP, but an address of this host that a VIP's prefix covers.
        let own_addresses = self.desired.vips.iter().filter(|(_, vip)| vip.id == 0).map(|(own, _)| own);
        for own in own_addresses.filter(|own| Family::of(own.address()) == family) {
            chain.add(vec![Match::Destination(pairs([*own]))], Action::Accept);
        }
        // Later fragments have no ports to match. The kernel discards them if their first fragment is dropped.
        chain.add(vec![Match::LaterFragment], Action::Accept);

        for port in cluster_ports(self.config) {
            let closed = pairs(vips.iter().filter(|vip| !self.publishes(vip, port)).map(|vip| vip.address));
            if !closed.is_empty() {
                chain.add([port.matches(), vec![Match::Destination(closed)]].concat(), Action::Drop);
            }
        }

        // One lookup serves any number of floating VIPs.
        let is_open = |vip: &&VipConfig| {
            let passes_all = vip.default_action == DefaultAction::Pass && vip.icmp_echo != Echo::Drop;
            passes_all && vip.address.is_single() && self.services_of(vip).is_empty()
        };
        let (open, restricted): (Vec<&VipConfig>, Vec<&VipConfig>) = vips.iter().copied().partition(is_open);
        if !open.is_empty() {
            chain.add(vec![Match::Destination(pairs(open.iter().map(|vip| vip.address)))], Action::Accept);
        }
        for vip in restricted {
            let mut of_vip = Chain { family, rules: Vec::new() };
            self.accept_l4_checks(&mut of_vip, vip);
            if self.config.members.len() > 1 {
                self.accept_probes(&mut of_vip, vip, open_ports);
            }
            self.add_services(&mut of_vip, vip);
            add_default_action(&mut of_vip, vip);
            chain.add(vec![Match::Destination(pairs([vip.address]))], Action::Goto(of_vip.rules));
        }
        chain.rules
    }

    /// Accepts what looks like an L4 check, from any source: the configuration need not have the other nodes'
    /// addresses of this family. Such packets complete no connection. A single node accepts only its own.
    fn accept_l4_checks(&self, chain: &mut Chain, vip: &VipConfig) {
        let mut sender = vec![Match::TtlUpTo(CHECK_TTL)];
        if self.config.members.len() < 2 {
            let own =
                self.config.interfaces.iter().filter_map(|it| source(self.links, &it.name, vip.address.address()).ok());
            let own = pairs(own.map(Prefix::from));
            if own.is_empty() {
                return;
            }
            sender.push(Match::Source(own));
        }
        for service in self.services_of(vip).iter().filter(|service| self.is_local(service)) {
            for (_, check) in checked_services(&[service], &self.desired.registry) {
                if check.expected == Expected::Connection && service.clients.is_empty() {
                    continue;
                }
                let tcp = Port { protocol: Protocol::Tcp, number: check.port };
                for flags in [TCP_SYN, TCP_RST] {
                    chain.accept(&[tcp.matches(), vec![Match::TcpFlags(flags)]].concat(), &sender);
                }
                if check.expected == Expected::OpenUdpPort {
                    let udp = Port { protocol: Protocol::Udp, number: check.port };
                    chain.accept(&[udp.matches(), vec![Match::UdpLength(UDP_HEADER_BYTES)]].concat(), &sender);
                }
            }
        }
    }

    /// Accepts the probes of other nodes, assuming that they choose their source address as this node does.
    fn accept_probes(&self, chain: &mut Chain, vip: &VipConfig, open_ports: &mut BTreeSet<SocketAddr>) {
        let address = vip.address.address();
        let members = &self.config.members;
        let Some(own) = members.iter().find(|member| member.id == self.config.node.id) else { return };
        let own_source = source(self.links, &own.interface, address).ok();
        let host_length = if address.is_ipv4() { 32 } else { 128 };

        for &port in self.probes.get(&address).into_iter().flatten() {
            if own_source == Some(own.address) {
                let sources = members.iter().map(|member| (member.address, host_length)).collect();
                chain.accept(&port.matches(), &[Match::TtlUpTo(CHECK_TTL), Match::Source(sources)]);
            } else if own_source.is_some_and(|source| !self.allows(vip, port, source)) {
                chain.accept(&port.matches(), &[Match::TtlUpTo(CHECK_TTL)]);
                open_ports.insert(SocketAddr::new(address, port.number));
            }
        }
    }

    /// Returns whether a client may reach a port of this host at a VIP.
    fn allows(&self, vip: &VipConfig, port: Port, client: IpAddr) -> bool {
        for (range, service) in self.ranges_of(vip) {
            if service.protocol == port.protocol && (range.first..=range.last).contains(&port.number) {
                let is_listed = service.clients.is_empty() || service.clients.iter().any(|it| it.contains(client));
                return is_listed && self.may_end_here(vip, service);
            }
        }
        vip.default_action == DefaultAction::Pass
    }

    fn add_services(&self, chain: &mut Chain, vip: &VipConfig) {
        for (range, service) in self.ranges_of(vip) {
            let packets = match service.protocol {
                Protocol::Icmp => echo_requests(chain.family),
                other => vec![Match::Protocol(protocol_number(other)), Match::Port(range.first..=range.last)],
            };
            if !self.may_end_here(vip, service) {
                chain.add(packets, Action::Drop);
            } else if service.clients.is_empty() {
                chain.add(packets, Action::Accept);
            } else {
                chain.accept(&packets, &[Match::Source(pairs(service.clients.iter().copied()))]);
                chain.add(packets, Action::Drop);
            }
        }
    }
}

fn add_default_action(chain: &mut Chain, vip: &VipConfig) {
    chain.add(echo_requests(chain.family), if vip.icmp_echo == Echo::Drop { Action::Drop } else { Action::Accept });
    if vip.default_action == DefaultAction::Pass {
        return;
    }

    // The kernel needs the errors about its connections, and neighbour discovery.
    let (protocol, needed) = match chain.family {
        Family::V4 => (protocol::ICMP, [icmp::UNREACHABLE..=icmp::UNREACHABLE, icmp::TIME_EXCEEDED..=icmp::PARAMETER]),
        Family::V6 => {
            (protocol::ICMPV6, [icmpv6::UNREACHABLE..=icmpv6::PARAMETER, icmpv6::SOLICITATION..=icmpv6::ADVERTISEMENT])
        }
    };
    for types in needed {
        chain.add(vec![Match::Protocol(protocol), Match::IcmpType(types)], Action::Accept);
    }
    chain.add(Vec::new(), Action::Drop);
}

fn echo_requests(family: Family) -> Vec<Match> {
    match family {
        Family::V4 => vec![Match::Protocol(protocol::ICMP), Match::IcmpType(icmp::ECHO..=icmp::ECHO)],
        Family::V6 => vec![Match::Protocol(protocol::ICMPV6), Match::IcmpType(icmpv6::ECHO..=icmpv6::ECHO)],
    }
}

/// Returns the VIPs that the kernel may accept, also as a part of another one. The longest prefixes come first.
fn accepted_vips<'a>(config: &'a Config, desired: &DesiredTables) -> Vec<&'a VipConfig> {
    let mut accepted = desired.local_vips();
    let passed =
        config.vips.iter().filter(|vip| vip.default_action == DefaultAction::Pass || vip.icmp_echo == Echo::Pass);
    accepted.extend(passed.map(|vip| vip.address));

    let wide: Vec<&Prefix> = accepted.iter().filter(|prefix| !prefix.is_single()).collect();
    let is_covered = |vip: Prefix| wide.iter().any(|wide| wide.length() < vip.length() && wide.contains(vip.address()));
    let mut vips: Vec<_> =
        config.vips.iter().filter(|vip| accepted.contains(&vip.address) || is_covered(vip.address)).collect();
    vips.sort_by_key(|vip| Reverse(vip.address.length()));
    vips
}

/// Returns the ports at which agent and supervisors listen on all addresses. XDP never responds to heartbeats at a VIP.
fn cluster_ports(config: &Config) -> Vec<Port> {
    let tcp = |number| Port { protocol: Protocol::Tcp, number };
    let udp = |number| Port { protocol: Protocol::Udp, number };
    let mut ports = vec![tcp(config.cluster.agent_port), udp(config.cluster.agent_port)];
    ports.extend(
        config.node.http.filter(|listener| listener.ip().is_unspecified()).map(|listener| tcp(listener.port())),
    );
    ports.extend(config.pools.iter().filter_map(|pool| pool.group.as_ref()).map(|group| udp(group.port)));
    ports
}

fn probes(config: &Config, desired: &DesiredTables) -> HashMap<IpAddr, Vec<Port>> {
    let local_pools: HashSet<&str> = desired.local_pools().collect();
    let services = probe_target::services_by_pool(config);
    let mut probes: HashMap<IpAddr, Vec<Port>> = HashMap::new();
    for pool in config.pools.iter().filter(|pool| local_pools.contains(pool.name.as_str())) {
        let Some(services) = services.get(pool.name.as_str()) else { continue };
        for (probe, number) in pool.probes().filter_map(|probe| Some((probe, probe.request.port()?))) {
            let protocol = if probe.request.is_tcp() { Protocol::Tcp } else { Protocol::Udp };
            for vip in probe_target::vips(pool, services).unwrap_or_default() {
                probes.entry(vip).or_default().push(Port { protocol, number });
            }
        }
    }
    probes
}
