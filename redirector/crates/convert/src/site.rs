//! The converter's intermediate model, the *site*: members, VIPs, services and pools, before they are written as TOML.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::rc::Rc;
use std::time::Duration;

use redirector_config::{PortRange, Prefix};

/// The interface of a site whose files name none.
pub(super) const DEFAULT_INTERFACE: &str = "eth0";
/// Most nodes that are taken from conditions or peers. Each costs a pass over the input, and gets a file.
pub(super) const NODES_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Site {
    /// The first one connects the nodes.
    pub(super) interfaces: Vec<String>,
    /// The name in the cluster file for an interface of a node, and the reverse.
    shared_names: BTreeMap<(usize, String), String>,
    local_names: BTreeMap<(usize, String), String>,
    /// The address of each node, in the order of the ids. A single node has a member only for source NAT.
    pub(super) members: Vec<Option<IpAddr>>,
    /// The number of nodes whose keepalived.conf was read. They have the first ids.
    pub(super) files: usize,
    /// In the order of the files. [`Self::add_vip`] adds them.
    pub(super) vips: Vec<Vip>,
    vip_positions: BTreeMap<IpAddr, usize>,
    pub(super) services: Vec<Service>,
    pub(super) pools: Vec<Pool>,
    /// The addresses that have a service, and whether one of their services has mode `nat`.
    pub(super) service_vips: BTreeMap<IpAddr, bool>,
    pub(super) nat_backends: BTreeSet<IpAddr>,
    /// The user of `command` probes.
    pub(super) check_user: Option<String>,
    /// The families of the services with source NAT. Each member needs a source address for each.
    pub(super) snat_families: BTreeSet<Family>,
    /// `tcp_established`, if it must be longer than by default.
    pub(super) idle_timeout: Option<Duration>,
    /// Whether services take the place of HAProxy.
    pub(super) replaces_haproxy: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    V4,
    V6,
}

impl Family {
    pub(super) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the unspecified address, which stands for a VIP that the user must choose.
    pub(super) fn unknown_vip(self) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::UNSPECIFIED.into(),
            Self::V6 => Ipv6Addr::UNSPECIFIED.into(),
        }
    }
}

/// What the nodes of a floating VIP track.
#[derive(Clone, PartialEq)]
pub(super) struct LocalCheck {
    pub(super) probe: Probe,
    /// Whether a failure only lowers the priority.
    pub(super) is_weighted: bool,
}

pub(super) struct Vip {
    pub(super) address: IpAddr,
    pub(super) interface: Option<String>,
    /// Only a floating VIP has one.
    pub(super) prefix_length: Option<u32>,
    pub(super) role: Role,
}

pub(super) enum Role {
    /// It has services, and no `vrrp_instance`.
    Routed,
    /// HAProxy listened at it, so it is in a subnet of the nodes.
    OnLink,
    /// One node answers ARP or ND for it, and all nodes handle its packets.
    Balanced {
        nodes: Vec<usize>,
        has_other_ports: bool,
        /// Whether it has no services, and the backends of a NAT pool send their replies to it.
        is_gateway: bool,
    },
    Floating {
        nodes: Vec<usize>,
        preempt: bool,
        check: Option<LocalCheck>,
    },
    Follows(IpAddr),
}

#[derive(Clone, PartialEq)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) vip: IpAddr,
    pub(super) protocol: &'static str,
    pub(super) ports: PortRange,
    pub(super) balancing: Balancing,
    /// If it is empty, all clients may connect.
    pub(super) clients: Rc<[Prefix]>,
    pub(super) pool: String,
}

/// The key `hash` or `scheduler`, with its value. `None` is the default, a hash of the flow.
pub(super) type Balancing = Option<(&'static str, &'static str)>;

#[derive(Clone, Default, PartialEq)]
pub(super) struct Pool {
    pub(super) name: String,
    pub(super) mode: &'static str,
    pub(super) probe: Option<Probe>,
    pub(super) backup: Option<String>,
    /// Further keys of `[[pool]]`, and those of `[pool.health]`.
    pub(super) keys: Keys,
    pub(super) health: Keys,
    pub(super) backends: Vec<Backend>,
}

#[derive(Clone, PartialEq)]
pub(super) struct Backend {
    pub(super) name: String,
    pub(super) host: Host,
    pub(super) port: Option<u16>,
    /// A weight of 0 becomes `state = "draining"`.
    pub(super) weight: u16,
    pub(super) is_out: bool,
    pub(super) max_connections: Option<u32>,
    /// Its own probe, if the backends of its pool have different ones.
    pub(super) probe: Option<Probe>,
}

#[derive(Clone, PartialEq)]
pub(super) enum Host {
    Address(IpAddr),
    Name(String),
    /// Each DNS record of this name is a backend. A pool has at most one such name, as its key `dns`.
    Records(String),
}

/// Keys of a table, with their values as TOML.
pub(super) type Keys = Vec<(&'static str, String)>;

impl Backend {
    pub(super) fn address(&self) -> Option<IpAddr> {
        match self.host {
            Host::Address(address) => Some(address),
            Host::Name(_) | Host::Records(_) => None,
        }
    }
}

impl Pool {
    /// Gives the pool the probe that all its backends have, or else each backend its own.
    pub(super) fn set_probes(&mut self, probes: Vec<Option<Probe>>) {
        if probes.iter().all(|probe| *probe == probes[0]) {
            self.probe = probes.into_iter().next().flatten();
        } else {
            self.backends.iter_mut().zip(probes).for_each(|(backend, probe)| backend.probe = probe);
        }
    }

    pub(super) fn probes(&self) -> impl Iterator<Item = &Probe> {
        self.probe.iter().chain(self.backends.iter().filter_map(|backend| backend.probe.as_ref()))
    }
}

#[derive(Clone, PartialEq)]
pub(super) struct Probe {
    pub(super) request: ProbeRequest,
    pub(super) timing: Timing,
}

impl Probe {
    pub(super) fn has_password(&self) -> bool {
        matches!(&self.request, ProbeRequest::Network(_, keys) if keys.iter().any(|(key, _)| *key == "password_file"))
    }
}

#[derive(Clone, PartialEq)]
pub(super) enum ProbeRequest {
    Command(Vec<String>),
    /// The `kind`, and its keys.
    Network(&'static str, Keys),
}

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Timing {
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    pub(super) rise: u32,
    pub(super) fall: u32,
}

pub(super) struct Hook {
    pub(super) name: &'static str,
    pub(super) events: Vec<&'static str>,
    /// A program for `/bin/sh`.
    pub(super) script: String,
}

impl Site {
    pub(super) fn new(files: usize, members: Vec<Option<IpAddr>>) -> Self {
        Self { files, members, ..Self::default() }
    }

    pub(super) fn vip(&self, address: IpAddr) -> Option<&Vip> {
        self.vip_positions.get(&address).map(|position| &self.vips[*position])
    }

    /// Adds a VIP, unless an earlier one has its address.
    pub(super) fn add_vip(&mut self, vip: Vip) {
        if self.vip(vip.address).is_none() {
            self.vip_positions.insert(vip.address, self.vips.len());
            self.vips.push(vip);
        }
    }

    /// Records the name that a node has for an interface of the first node, unless one of the names is taken.
    pub(super) fn add_alias(&mut self, node: usize, local: &str, shared: &str) {
        let local_key = (node, local.to_owned());
        let shared_key = (node, shared.to_owned());
        if !self.shared_names.contains_key(&local_key) && !self.local_names.contains_key(&shared_key) {
            self.shared_names.insert(local_key, shared.to_owned());
            self.local_names.insert(shared_key, local.to_owned());
        }
    }

    /// Returns the name in the cluster file for an interface of a node.
    pub(super) fn shared_name<'a>(&'a self, node: usize, local: &'a str) -> &'a str {
        self.shared_names.get(&(node, local.to_owned())).map_or(local, String::as_str)
    }

    /// Returns a node's name for an interface of the cluster file.
    pub(super) fn local_name<'a>(&'a self, node: usize, shared: &'a str) -> &'a str {
        self.local_names.get(&(node, shared.to_owned())).map_or(shared, String::as_str)
    }

    /// Returns the addresses of all backends.
    pub(super) fn backend_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.pools.iter().flat_map(|pool| &pool.backends).filter_map(Backend::address)
    }

    /// Returns whether a node is a backend behind source NAT.
    pub(super) fn needs_local_clients(&self, id: usize) -> bool {
        let Some(Some(own)) = self.members.get(id - 1) else { return false };
        let mut backends = self.pools.iter().filter(|pool| pool.mode == "snat").flat_map(|pool| &pool.backends);
        backends.any(|backend| backend.address() == Some(*own))
    }

    /// Returns the commands that probes run.
    pub(super) fn check_commands(&self) -> BTreeSet<&Vec<String>> {
        let of_vips = self.vips.iter().filter_map(|vip| match &vip.role {
            Role::Floating { check, .. } => check.as_ref().map(|check| &check.probe),
            _ => None,
        });
        let probes = of_vips.chain(self.pools.iter().flat_map(Pool::probes));
        let commands = probes.filter_map(|probe| match &probe.request {
            ProbeRequest::Command(command) => Some(command),
            ProbeRequest::Network(..) => None,
        });
        commands.collect()
    }
}

/// Returns the name of a node. The nodes count from 1, in the order of their files.
pub fn node_name(number: usize) -> String {
    format!("lb{number}")
}
