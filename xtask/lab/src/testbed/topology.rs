//! Size and shape of a lab: hosts, names, addresses and MACs. Nothing here calls the kernel.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// Number of the client's addresses. They have enough ports for 1,000 new connections a second for a minute.
pub const CLIENT_ADDRESSES: u16 = 32;
/// Prefix of all VIPs of a lab. Routes use the whole prefix.
pub const VIPS4: &str = "10.77.100.0/24";
/// The IPv6 counterpart of [`VIPS4`].
pub const VIPS6: &str = "fd77::100:0/112";

const HOSTS_MAX: u8 = 32;
// Longer names would make the output of `ip netns` hard to read.
const NAME_LENGTH_MAX: usize = 24;
// Native XDP on veth needs each frame in a page of 4 KiB, with headroom and tailroom.
const MTU: std::ops::RangeInclusive<u16> = 1280..=3498;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fabric {
    /// One segment: a Linux bridge, every host in 10.77.0.0/16 and fd77::/64.
    #[default]
    Switched,
    /// A router with a separate link to each host.
    Routed,
}

/// A fabric between nodes and backends, in addition to the segment that all hosts share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Between {
    /// `eth1` of each node and backend: 10.78.0.0/16 and fd78::/64.
    A,
    /// `eth2` of each node and backend: 10.79.0.0/16 and fd79::/64.
    B,
}

impl Between {
    pub const ALL: [Self; 2] = [Self::A, Self::B];

    pub fn name(self) -> &'static str {
        match self {
            Self::A => "a",
            Self::B => "b",
        }
    }

    pub(super) fn bridge(self) -> &'static str {
        match self {
            Self::A => "bra",
            Self::B => "brb",
        }
    }

    /// Returns the interface of nodes and backends on this fabric.
    pub fn interface(self) -> &'static str {
        match self {
            Self::A => "eth1",
            Self::B => "eth2",
        }
    }

    fn octet(self) -> u8 {
        match self {
            Self::A => 78,
            Self::B => 79,
        }
    }
}

/// The size and shape of a lab.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Topology {
    /// Unique name on this machine: lower-case letters and digits.
    pub name: String,
    /// Number of redirector nodes, `n1` and up.
    pub nodes: u8,
    /// Number of backends, `b1` and up.
    pub backends: u8,
    pub fabric: Fabric,
    /// Whether the fabrics A and B exist too. Only for a switched lab.
    pub between: bool,
    /// MTU of the nodes' and backends' links. The default fits the client's 1,500 bytes and an encapsulation.
    pub mtu: u16,
    /// Factor by which the agents shorten the planner's long waits. 1 keeps the defaults.
    pub planner_speedup: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Has the bridge, or is the router.
    Fabric,
    Client,
    Node(u8),
    Backend(u8),
}

impl Topology {
    /// Returns three nodes and three backends on one segment.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            nodes: 3,
            backends: 3,
            fabric: Fabric::Switched,
            between: false,
            mtu: 1600,
            planner_speedup: 1,
        }
    }

    /// As [`Topology::new`], with the process id in the name, so that tests can run in parallel.
    pub fn for_test(name: &str) -> Self {
        Self::new(format!("{name}{}", std::process::id()))
    }

    /// Shortens the planner's long waits to a quarter, also a configured `down_after`. Tests of failover must not use this.
    pub fn with_fast_planner(self) -> Self {
        Self { planner_speedup: 4, ..self }
    }

    /// Checks that the lab can be built and taken down.
    pub(crate) fn check(&self) -> Result<()> {
        check_name(&self.name)?;
        ensure!(self.nodes <= HOSTS_MAX, "{} nodes: a lab has at most {HOSTS_MAX}", self.nodes);
        ensure!(self.backends <= HOSTS_MAX, "{} backends: a lab has at most {HOSTS_MAX}", self.backends);
        let has_segment = self.fabric == Fabric::Switched;
        ensure!(has_segment || !self.between, "fabrics A and B are for a switched lab: leave --routed out");
        ensure!(MTU.contains(&self.mtu), "MTU {}: must be {} to {}", self.mtu, MTU.start(), MTU.end());
        Ok(())
    }

    /// Returns all hosts except the fabric.
    pub fn hosts(&self) -> Vec<Role> {
        let nodes = (1..=self.nodes).map(Role::Node);
        let backends = (1..=self.backends).map(Role::Backend);
        std::iter::once(Role::Client).chain(nodes).chain(backends).collect()
    }

    /// Returns the fabrics of a host besides the shared segment.
    pub fn fabrics_of(&self, role: Role) -> &'static [Between] {
        match role {
            Role::Node(_) | Role::Backend(_) if self.between => &Between::ALL,
            _ => &[],
        }
    }

    /// Returns the interfaces on which a host receives packets.
    pub(super) fn interfaces(&self, role: Role) -> Vec<&'static str> {
        std::iter::once("eth0").chain(self.fabrics_of(role).iter().map(|between| between.interface())).collect()
    }

    /// Returns the fabric's interfaces of a host's links.
    pub fn ends(&self, role: Role) -> Vec<String> {
        let further = self.fabrics_of(role).iter().map(|between| role.end(self.fabric, *between));
        further.chain([role.name(self.fabric)]).collect()
    }

    /// Finds a host or the fabric by name.
    pub fn find(&self, host: &str) -> Option<Role> {
        std::iter::once(Role::Fabric).chain(self.hosts()).find(|role| role.name(self.fabric) == host)
    }
}

/// Checks the name of a lab. It may not contain `-`, which separates lab and host in names of namespaces and pins.
pub(super) fn check_name(name: &str) -> Result<()> {
    let is_valid = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    ensure!(
        is_valid && !name.is_empty() && name.len() <= NAME_LENGTH_MAX,
        "lab name `{name}`: use 1 to {NAME_LENGTH_MAX} lower-case letters and digits"
    );
    Ok(())
}

impl Role {
    pub fn name(self, fabric: Fabric) -> String {
        match self {
            Self::Fabric if fabric == Fabric::Routed => "r1".into(),
            Self::Fabric => "bridge".into(),
            Self::Client => "c1".into(),
            Self::Node(number) => format!("n{number}"),
            Self::Backend(number) => format!("b{number}"),
        }
    }

    /// Returns the host's IPv4 address. In a routed lab the router has one address on all its links.
    pub fn v4(self) -> Ipv4Addr {
        let (group, number) = self.address_suffix();
        Ipv4Addr::new(10, 77, group, number)
    }

    pub fn v6(self) -> Ipv6Addr {
        let (group, number) = self.address_suffix();
        Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, u16::from(group), u16::from(number))
    }

    pub fn addresses(self) -> [IpAddr; 2] {
        [self.v4().into(), self.v6().into()]
    }

    /// Returns the fabric's interface of the host's link to A or B.
    pub fn end(self, fabric: Fabric, between: Between) -> String {
        format!("{}-{}", self.name(fabric), between.name())
    }

    /// Returns the host's addresses on A or B.
    pub fn addresses_on(self, between: Between) -> [IpAddr; 2] {
        let (group, number) = self.address_suffix();
        let v4 = Ipv4Addr::new(10, between.octet(), group, number);
        let net = 0xfd00 | u16::from(between.octet() / 10 * 16 + between.octet() % 10);
        let v6 = Ipv6Addr::new(net, 0, 0, 0, 0, 0, u16::from(group), u16::from(number));
        [v4.into(), v6.into()]
    }

    /// Returns the host's addresses in the subnet of [`super::Lab::move_backends_behind_router`].
    pub fn addresses_behind_router(self) -> [IpAddr; 2] {
        let (group, number) = self.address_suffix();
        let v6 = Ipv6Addr::new(0xfd80, 0, 0, 0, 0, 0, u16::from(group), u16::from(number));
        [Ipv4Addr::new(10, 80, group, number).into(), v6.into()]
    }

    /// Returns the host's MAC address on A or B.
    pub fn mac_on(self, between: Between) -> [u8; 6] {
        let (group, number) = self.address_suffix();
        [2, 0, 0, between.octet(), group, number]
    }

    /// Returns the host's MAC address. It contains role and number, for packet captures.
    pub fn mac(self) -> String {
        mac_text(self.mac_bytes())
    }

    /// Returns [`Role::mac`] as bytes.
    pub fn mac_bytes(self) -> [u8; 6] {
        let (group, number) = self.address_suffix();
        [2, 0, 0, 0x77, group, number]
    }

    fn address_suffix(self) -> (u8, u8) {
        match self {
            Self::Fabric => (0, 1),
            Self::Node(number) => (1, number),
            Self::Backend(number) => (2, number),
            Self::Client => (3, 1),
        }
    }
}

/// Formats a MAC address as `ip` does.
pub(super) fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Returns the lab's IPv4 VIP with this number.
pub fn vip4(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 100, number)
}

/// Returns the lab's IPv6 VIP with this number.
pub fn vip6(number: u8) -> Ipv6Addr {
    Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0x100, u16::from(number))
}

/// Returns the addresses of the node with this number for source NAT.
pub fn source_addresses(node: u8) -> [IpAddr; 2] {
    [vip4(100 + node).into(), vip6(100 + node).into()]
}

/// Returns the client's addresses of the same family as `like`.
pub fn client_addresses(like: IpAddr) -> Vec<IpAddr> {
    (1..=CLIENT_ADDRESSES)
        .map(|number| match like {
            IpAddr::V4(_) => IpAddr::from(Ipv4Addr::new(10, 77, 3, number as u8)),
            IpAddr::V6(_) => IpAddr::from(Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 3, number)),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_lab_names_are_rejected() {
        for name in ["", "a-n1", "A", "a/b", "..", "a b", &"x".repeat(25)] {
            assert!(check_name(name).is_err(), "{name:?}");
        }
        check_name("lab").unwrap();
    }

    #[test]
    fn every_host_has_unique_name_and_addresses() {
        let mut topology = Topology::new("lab");
        topology.nodes = 32;
        topology.backends = 32;
        let mut seen = std::collections::HashSet::new();
        for role in topology.hosts() {
            assert!(
                seen.insert(role.v4().to_string()) && seen.insert(role.v6().to_string()) && seen.insert(role.mac())
            );
            assert_eq!(topology.find(&role.name(Fabric::Switched)), Some(role));
        }
    }
}
