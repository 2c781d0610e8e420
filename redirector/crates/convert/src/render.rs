//! Writes the converted site as TOML.

use std::net::IpAddr;
use std::time::Duration;

use super::blanks::Blanks;
use super::keepalived::scripts::in_shell;
use super::site::{
    Family, Hook, Host, Keys, LocalCheck, Pool, Probe, ProbeRequest, Role, Service, Site, Timing, Vip, node_name,
};

impl Site {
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
        if self.needs_local_clients(id) {
            text += "local_clients = true  # a backend behind source NAT runs on this node\n";
        }
        if self.members.len() > 1 {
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
            text += &format!("command = {}\ntimeout = \"5m\"\nretries = 0\n", list(in_shell(script)));
        }
        text
    }

    /// Returns the file that all nodes share.
    pub(super) fn cluster_file(&self, blanks: Blanks) -> String {
        let mut text = String::new();
        if let Some(timeout) = self.idle_timeout {
            text += &format!("\n[flow_timeouts]\ntcp_established = {}\n", time(timeout));
        }
        let interface = self.interfaces.first().map_or("", String::as_str);
        for (address, id) in self.members.iter().zip(1..) {
            let address = address.map_or_else(|| blanks.member(id), |address| string(&address.to_string()));
            text += &format!("\n[[member]]\nname = \"{}\"\n", node_name(id));
            text += &format!("address = {address}\ninterface = {}\n", string(interface));
            if !self.snat_families.is_empty() {
                text += &format!("source = {}\n", blanks.sources(id, &self.snat_families));
            }
        }
        text.extend(self.vips.iter().map(|vip| vip_table(vip, interface, blanks)));
        text.extend(self.services.iter().map(|service| service_table(service, blanks)));
        text.extend(self.pools.iter().map(pool_table));
        text
    }
}

fn vip_table(vip: &Vip, default_interface: &str, blanks: Blanks) -> String {
    let mut text = format!("\n[[vip]]\naddress = {}\n", vip_address(vip.address, blanks));
    if let Some(interface) = vip.interface.as_ref().filter(|interface| *interface != default_interface) {
        text += &format!("interface = {}\n", string(interface));
    }
    text.extend(vip.prefix_length.map(|length| format!("prefix_length = {length}\n")));
    text + &match &vip.role {
        Role::Routed => "advertise = \"none\"\n".to_owned(),
        Role::OnLink => String::new(),
        Role::Balanced { nodes, has_other_ports, is_gateway } => {
            let comment = if *is_gateway { "  # the gateway of backends in mode \"nat\"" } else { "" };
            let action =
                if *has_other_ports { "default_action = \"pass\"  # the holder gets all other ports\n" } else { "" };
            format!("advertise = \"arp\"{comment}\nnodes = {}\n{action}", node_names(nodes))
        }
        Role::Follows(first) => format!("advertise = \"floating\"\nfollows = \"{first}\"\n"),
        Role::Floating { nodes, preempt, check } => {
            let probe = check.as_ref().map(check_keys).unwrap_or_default();
            format!("advertise = \"floating\"\nnodes = {}\npreempt = {preempt}\n{probe}", node_names(nodes))
        }
    }
}

fn vip_address(address: IpAddr, blanks: Blanks) -> String {
    if address.is_unspecified() { blanks.vip(Family::of(address)) } else { string(&address.to_string()) }
}

fn node_names(nodes: &[usize]) -> String {
    list(nodes.iter().copied().map(node_name))
}

fn check_keys(check: &LocalCheck) -> String {
    let last_resort = if check.is_weighted { "last_resort = true\n" } else { "" };
    format!("{last_resort}{}", probe_table("vip", &check.probe))
}

fn service_table(service: &Service, blanks: Blanks) -> String {
    let Service { name, vip, protocol, ports, balancing, clients, pool } = service;
    let mut keys = vec![
        ("name", string(name)),
        ("vip", vip_address(*vip, blanks)),
        ("protocol", string(protocol)),
        ("ports", if ports.first == ports.last { ports.to_string() } else { string(&ports.to_string()) }),
    ];
    keys.extend(balancing.map(|(key, value)| (key, string(value))));
    keys.extend((!clients.is_empty()).then(|| ("clients", list(clients.iter().map(ToString::to_string)))));
    keys.push(("pool", string(pool)));
    format!("\n[[service]]\n{}", key_lines(&keys))
}

fn pool_table(pool: &Pool) -> String {
    let mut text = format!("\n[[pool]]\nname = \"{}\"\nmode = \"{}\"\n", pool.name, pool.mode);
    text.extend(pool.backup.iter().map(|backup| format!("backup = \"{backup}\"\n")));
    text += &key_lines(&pool.keys);
    for backend in &pool.backends {
        if let Host::Records(name) = &backend.host {
            text += &format!("dns = {}\n", string(name));
        }
    }

    let mut health = key_lines(&pool.health);
    if pool.probes().next().is_some() {
        health += "panic_threshold = 0  # as before, a backend that fails is never used\n";
    }
    if !health.is_empty() {
        text += &format!("\n[pool.health]\n{health}");
    }
    text.extend(pool.probe.iter().map(|probe| probe_table("pool", probe)));
    for backend in &pool.backends {
        let address = match &backend.host {
            Host::Address(address) => &address.to_string(),
            Host::Name(name) => name,
            Host::Records(_) => continue,
        };
        text += &format!("\n[[pool.backend]]\nname = \"{}\"\naddress = \"{address}\"\n", backend.name);
        text.extend(backend.port.map(|port| format!("port = {port}\n")));
        if backend.is_out {
            text += "state = \"out\"\n";
        } else if backend.weight == 0 {
            text += "state = \"draining\"\n";
        }
        if backend.weight > 1 {
            text += &format!("weight = {}\n", backend.weight);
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
            text += &key_lines(keys);
        }
    }
    let Timing { interval, timeout, rise, fall } = probe.timing;
    text + &format!("interval = {}\ntimeout = {}\nrise = {rise}\nfall = {fall}\n", time(interval), time(timeout))
}

fn key_lines(keys: &Keys) -> String {
    keys.iter().map(|(key, value)| format!("{key} = {value}\n")).collect()
}

/// Returns a duration as a TOML string.
pub(super) fn time(time: Duration) -> String {
    match time.subsec_millis() {
        0 => format!("\"{}s\"", time.as_secs()),
        _ => format!("\"{}ms\"", time.as_millis()),
    }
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
