//! The converted site, and its text as TOML.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// Stands for the address of a member that no file names. `redirector check` rejects it.
pub(super) const UNKNOWN_ADDRESS: &str = "FILL-IN";
/// The interface of a site whose files name none.
pub(super) const DEFAULT_INTERFACE: &str = "eth0";

#[derive(Default)]
pub(super) struct Site {
    /// The first one connects the nodes.
    pub(super) interfaces: Vec<String>,
    pub(super) aliases: Vec<Alias>,
    /// The address of each node, in the order of the ids. A single node has no member.
    pub(super) members: Vec<Option<IpAddr>>,
    /// The number of nodes whose file was read. They have the first ids.
    pub(super) files: usize,
    pub(super) vips: Vec<Vip>,
    pub(super) services: Vec<Service>,
    pub(super) pools: Vec<Pool>,
    /// The user of `command` probes.
    pub(super) check_user: Option<String>,
}

/// The name that a node has for an interface of the first node.
pub(super) struct Alias {
    pub(super) node: usize,
    pub(super) local: String,
    pub(super) shared: String,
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
    /// It has services, and a holder.
    Balanced {
        nodes: Vec<usize>,
        has_other_ports: bool,
    },
    /// The backends of a NAT pool send their replies to it.
    Gateway {
        nodes: Vec<usize>,
        has_other_ports: bool,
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
    pub(super) vip: IpAddr,
    pub(super) protocol: &'static str,
    /// 0 stands for all ports.
    pub(super) port: u16,
    /// The key `hash` or `scheduler`, with its value.
    pub(super) balancing: Option<(&'static str, &'static str)>,
    pub(super) pool: String,
}

impl Service {
    pub(super) fn name(&self) -> String {
        let port = if self.port == 0 { "any".to_owned() } else { self.port.to_string() };
        format!("{}-{}-{port}", name_of(self.vip), self.protocol)
    }
}

#[derive(Clone, PartialEq)]
pub(super) struct Pool {
    pub(super) name: String,
    pub(super) mode: &'static str,
    pub(super) probe: Option<Probe>,
    pub(super) backup: Option<String>,
    pub(super) backends: Vec<Backend>,
}

#[derive(Clone, PartialEq)]
pub(super) struct Backend {
    pub(super) address: IpAddr,
    pub(super) port: Option<u16>,
    /// 0 drains it.
    pub(super) weight: u16,
    pub(super) max_connections: Option<u32>,
    /// Its own probe, if the backends of its pool have different ones.
    pub(super) probe: Option<Probe>,
}

impl Pool {
    fn probes(&self) -> impl Iterator<Item = &Probe> {
        self.probe.iter().chain(self.backends.iter().filter_map(|backend| backend.probe.as_ref()))
    }
}

impl Backend {
    pub(super) fn name(&self) -> String {
        name_of(self.address) + &self.port.map(|port| format!("-{port}")).unwrap_or_default()
    }
}

#[derive(Clone, PartialEq)]
pub(super) struct Probe {
    pub(super) request: ProbeRequest,
    pub(super) timing: Timing,
}

#[derive(Clone, PartialEq)]
pub(super) enum ProbeRequest {
    Command(Vec<String>),
    /// The `kind`, and its keys with their values as TOML.
    Network(&'static str, Vec<(&'static str, String)>),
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

/// The two hook events of one kind of subject.
#[derive(Clone, Copy)]
pub(super) struct EventPair {
    pub(super) up: &'static str,
    pub(super) down: &'static str,
}

impl Site {
    /// Returns the name in the cluster file for an interface of a node.
    pub(super) fn shared_name<'a>(&'a self, node: usize, local: &'a str) -> &'a str {
        self.aliases
            .iter()
            .find(|alias| alias.node == node && alias.local == local)
            .map_or(local, |alias| &alias.shared)
    }

    /// Returns a node's name for an interface of the cluster file.
    pub(super) fn local_name<'a>(&'a self, node: usize, shared: &'a str) -> &'a str {
        self.aliases
            .iter()
            .find(|alias| alias.node == node && alias.shared == shared)
            .map_or(shared, |alias| &alias.local)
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

    /// Returns the file of one node.
    pub(super) fn node_file(&self, id: usize, key: &str, hooks: &[Hook]) -> String {
        let name = node_name(id);
        let mut text = format!("\n[node]\nname = \"{name}\"\n");
        let commands = self.check_commands();
        if !commands.is_empty() {
            let commands: Vec<String> = commands.into_iter().map(list).collect();
            text += &format!("check_commands = [{}]\n", commands.join(", "));
            text += &format!("check_user = {}\n", string(self.check_user.as_deref().unwrap_or("root")));
        }
        if !self.members.is_empty() {
            text += &format!("\n[cluster]\nkey = \"{key}\"\nca = \"ca.crt\"\n");
            text += &format!("certificate = \"node-{name}.crt\"\nprivate_key = \"node-{name}.key\"\n");
        }
        for interface in &self.interfaces {
            let name = self.local_name(id, interface);
            text += &format!("\n[[interface]]\nname = {}\n", string(name));
            if name != interface {
                text += &format!("alias = {}\n", string(interface));
            }
        }
        for (Hook { name, events, script }, number) in hooks.iter().zip(1..) {
            text += &format!("\n[[hook]]\nname = \"{name}-{number}\"\non = {}\n", list(events));
            // keepalived runs a script once, and without a time limit.
            text += &format!("command = {}\ntimeout = \"5m\"\nretries = 0\n", list(["/bin/sh", "-c", script]));
        }
        text
    }

    /// Returns the file that all nodes share.
    pub(super) fn cluster_file(&self) -> String {
        let mut text = String::new();
        let interface = self.interfaces.first().map_or("", String::as_str);
        for (address, id) in self.members.iter().zip(1..) {
            let address = address.map_or(UNKNOWN_ADDRESS.to_owned(), |address| address.to_string());
            text += &format!("\n[[member]]\nname = \"{}\"\n", node_name(id));
            text += &format!("address = \"{address}\"\ninterface = {}\n", string(interface));
        }
        text.extend(self.vips.iter().map(|vip| vip_table(vip, interface)));
        text.extend(self.services.iter().map(service_table));
        text.extend(self.pools.iter().map(pool_table));
        text
    }
}

fn vip_table(vip: &Vip, default_interface: &str) -> String {
    let mut text = format!("\n[[vip]]\naddress = \"{}\"\n", vip.address);
    if let Some(interface) = vip.interface.as_ref().filter(|interface| *interface != default_interface) {
        text += &format!("interface = {}\n", string(interface));
    }
    text.extend(vip.prefix_length.map(|length| format!("prefix_length = {length}\n")));
    text + &match &vip.role {
        Role::Routed => "advertise = \"none\"\n".to_owned(),
        Role::Balanced { nodes, has_other_ports } => {
            "advertise = \"arp\"\n".to_owned() + &holder_keys(nodes, *has_other_ports)
        }
        Role::Gateway { nodes, has_other_ports } => {
            "advertise = \"arp\"  # the gateway of backends in mode \"nat\"\n".to_owned()
                + &holder_keys(nodes, *has_other_ports)
        }
        Role::Follows(first) => format!("advertise = \"floating\"\nfollows = \"{first}\"\n"),
        Role::Floating { nodes, preempt, check } => {
            let probe = check.as_ref().map(check_keys).unwrap_or_default();
            format!("advertise = \"floating\"\nnodes = {}\npreempt = {preempt}\n{probe}", node_names(nodes))
        }
    }
}

fn holder_keys(nodes: &[usize], has_other_ports: bool) -> String {
    let action = if has_other_ports { "default_action = \"pass\"  # the holder gets all other ports\n" } else { "" };
    format!("nodes = {}\n{action}", node_names(nodes))
}

/// Returns the name of a node. The nodes count from 1, in the order of their files.
pub fn node_name(number: usize) -> String {
    format!("lb{number}")
}

fn node_names(nodes: &[usize]) -> String {
    list(nodes.iter().copied().map(node_name))
}

fn check_keys(check: &LocalCheck) -> String {
    let last_resort = if check.is_weighted { "last_resort = true\n" } else { "" };
    format!("{last_resort}{}", probe_table("vip", &check.probe))
}

fn service_table(service: &Service) -> String {
    let Service { vip, protocol, port, balancing, pool } = service;
    let ports = if *port == 0 { string("any") } else { port.to_string() };
    let balancing = balancing.map(|(key, value)| format!("{key} = \"{value}\"\n")).unwrap_or_default();
    format!(
        "\n[[service]]\nname = \"{}\"\nvip = \"{vip}\"\nprotocol = \"{protocol}\"\nports = {ports}\n{balancing}pool = \"{pool}\"\n",
        service.name()
    )
}

fn pool_table(pool: &Pool) -> String {
    let mut text = format!("\n[[pool]]\nname = \"{}\"\nmode = \"{}\"\n", pool.name, pool.mode);
    text.extend(pool.backup.iter().map(|backup| format!("backup = \"{backup}\"\n")));
    if pool.probes().next().is_some() {
        text += "\n[pool.health]\npanic_threshold = 0  # as in keepalived, a backend that fails is never used\n";
    }
    text.extend(pool.probe.iter().map(|probe| probe_table("pool", probe)));
    for backend in &pool.backends {
        text += &format!("\n[[pool.backend]]\nname = \"{}\"\naddress = \"{}\"\n", backend.name(), backend.address);
        text.extend(backend.port.map(|port| format!("port = {port}\n")));
        match backend.weight {
            0 => text += "state = \"draining\"\n",
            1 => {}
            weight => text += &format!("weight = {weight}\n"),
        }
        text.extend(backend.max_connections.map(|limit| format!("max_connections = {limit}\n")));
        text.extend(backend.probe.iter().map(|probe| probe_table("pool.backend", probe)));
    }
    text
}

fn probe_table(owner: &str, probe: &Probe) -> String {
    let mut text = format!("\n[{owner}.probe]\n");
    match &probe.request {
        ProbeRequest::Command(command) => text += &format!("kind = \"command\"\ncommand = {}\n", list(command)),
        ProbeRequest::Network(kind, keys) => {
            text += &format!("kind = \"{kind}\"\n");
            text.extend(keys.iter().map(|(key, value)| format!("{key} = {value}\n")));
        }
    }
    let Timing { interval, timeout, rise, fall } = probe.timing;
    text + &format!("interval = {}\ntimeout = {}\nrise = {rise}\nfall = {fall}\n", time(interval), time(timeout))
}

fn time(time: Duration) -> String {
    match time.subsec_millis() {
        0 => format!("\"{}s\"", time.as_secs()),
        _ => format!("\"{}ms\"", time.as_millis()),
    }
}

/// Returns an address as part of a name, which has no colons.
fn name_of(address: IpAddr) -> String {
    address.to_string().replace(':', "_")
}

/// Returns a text as a TOML string in one line.
pub(super) fn string(text: &str) -> String {
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_control() => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

/// Returns texts as a TOML list.
pub(super) fn list(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    format!("[{}]", texts.into_iter().map(|text| string(text.as_ref())).collect::<Vec<_>>().join(", "))
}
