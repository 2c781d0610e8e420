//! The clusters that chaos runs on. All settings have their defaults.

use std::time::Instant;
use std::{fmt, fs};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use xtask::step;

use super::faults::STOPPED_AGENTS;
use super::layout::Layout;
use super::router::{self, Router};
use crate::testbed::{
    Config, Fabric, Fault, FaultKind, HostProfile, Lab, Role, Topology, client_addresses, retry, vip4, vip6,
};
use crate::traffic::{ECHO_PORT, HTTP_PORT, Server};

/// Number of backends. Each pool begins with three of them.
pub(super) const BACKENDS: u8 = 4;

#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    pub(super) layout: Layout,
    pub(super) nodes: u8,
    pub(super) has_witness: bool,
    /// Whether a router spreads the flows. Otherwise one node holds each VIP.
    pub(super) is_routed: bool,
    /// Whether heartbeats and agents use another NIC than the VIPs.
    pub(super) has_two_nics: bool,
}

impl Shape {
    /// Returns the eight shapes in turn. Every other time, three nodes with ARP have two NICs.
    pub(super) fn nth(layout: Layout, number: u64) -> Self {
        if layout.is_on_nodes() {
            return Self { layout, nodes: 2, has_witness: number % 2 == 1, is_routed: false, has_two_nics: false };
        }
        let most_nodes = if layout == Layout::Snat { 4 } else { 5 };
        let (nodes, has_witness) = [(2, false), (2, true), (3, false), (most_nodes, false)][number as usize % 4];
        if layout == Layout::Tunnels {
            return Self { layout, nodes, has_witness, is_routed: true, has_two_nics: false };
        }
        Self { layout, nodes, has_witness, is_routed: number % 8 >= 4, has_two_nics: number % 16 == 10 }
    }

    /// Returns the number of voters, if the services need a quorum.
    pub(super) fn voters(self) -> Option<u8> {
        (self.layout == Layout::Database).then_some(self.nodes + u8::from(self.has_witness))
    }

    fn topology(self, name: &str) -> Topology {
        Topology {
            nodes: self.nodes,
            backends: if self.layout.is_on_nodes() { 0 } else { BACKENDS },
            fabric: if self.layout == Layout::Tunnels { Fabric::Routed } else { Fabric::Switched },
            between: self.has_two_nics,
            ..Topology::for_test(name)
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let witness = if self.has_witness { " and a witness" } else { "" };
        let nics = if self.has_two_nics { " with two NICs" } else { "" };
        write!(f, "{} nodes{witness}{nics}, {}", self.nodes, if self.is_routed { "ECMP" } else { "ARP" })
    }
}

/// The output of `status` on one node.
#[derive(Debug, Deserialize)]
pub(super) struct Status {
    pub(super) node: String,
    pub(super) problems: Vec<Problem>,
    #[serde(skip, default = "Instant::now")]
    pub(super) asked_at: Instant,
}

#[derive(Debug, Deserialize)]
pub(super) struct Problem {
    pub(super) kind: String,
    pub(super) subject: String,
    pub(super) cause: String,
}

pub(super) struct Site {
    pub(super) shape: Shape,
    /// Before the lab, so that it stops first.
    _router: Option<Router>,
    /// The application, if it runs on the nodes.
    _servers: Vec<Server>,
    pub(super) lab: Lab,
    pub(super) config: Config,
}

impl Site {
    /// Starts the site, and waits until it is whole.
    pub(super) fn up(shape: Shape, profiles: &[HostProfile]) -> Result<Self> {
        let topology = shape.topology("chaos");
        let config = Config { has_witness: shape.has_witness, ..shape.layout.config(&topology, shape.is_routed) };
        let mut lab = Lab::up(&topology)?;
        let ports: &[u16] = if shape.layout.is_on_nodes() { &[HTTP_PORT, ECHO_PORT] } else { &[router::BGP_PORT] };
        lab.apply_profiles(profiles, ports)?;
        lab.serve()?;
        lab.nodes().iter().try_for_each(|node| lab.give_disk(node))?;
        lab.configure(&config)?;
        shape.layout.prepare(&lab, ["10.77.3.0/24", "fd77::3:0/112"])?;
        if !shape.is_routed {
            lab.route_vips_on_link()?;
        }
        Self::start(shape, lab, config)
    }

    /// Starts the smallest site of a layout, with its client behind a router. `n1` holds one VIP of each IP version.
    pub(super) fn behind_router(layout: Layout) -> Result<Self> {
        let shape = Shape::nth(layout, 2);
        let topology = Topology { mtu: if shape.is_routed { 1600 } else { 1500 }, ..shape.topology("sweep") };
        let mut config = layout.config(&topology, shape.is_routed);
        config.vip.retain(|vip| [vip4(1).to_string(), vip6(2).to_string()].contains(&vip.address));
        config.service.retain(|service| config.vip.iter().any(|vip| vip.address == service.vip));
        config.pool.retain(|pool| config.service.iter().any(|service| service.pool == pool.name));
        let mut lab = Lab::up(&topology)?;
        lab.serve()?;
        lab.configure(&config)?;
        if !shape.is_routed {
            lab.move_client_behind_router()?;
            lab.nodes().iter().try_for_each(|node| prefer_first_node(&lab, node))?;
        }
        layout.prepare(&lab, ["default"; 2])?;
        Self::start(shape, lab, config)
    }

    fn start(shape: Shape, lab: Lab, config: Config) -> Result<Self> {
        let hosts = if shape.layout.is_on_nodes() { lab.nodes() } else { Vec::new() };
        let servers = hosts.iter().map(|node| lab.host(node)?.run(|| Server::start(node))?).collect::<Result<_>>()?;
        if shape.layout == Layout::Tunnels {
            lab.start_decaps()?;
        }
        if shape.has_two_nics {
            lab.join_nodes_by_fabric_a()?;
        }
        if shape.has_witness {
            lab.start_witness()?;
        }
        lab.start_agents()?;
        let router = shape.is_routed.then(|| Router::start(&lab)).transpose()?;
        let site = Self { shape, _router: router, _servers: servers, lab, config };
        site.wait_until_whole()?;
        site.lab.reload_network_managers()?;
        Ok(site)
    }

    /// Injects a fault, with its effects on the routes of the site.
    pub(super) fn inject(&self, fault: &Fault) -> Result<()> {
        if self.shape.layout == Layout::Snat && STOPPED_AGENTS.contains(&fault.kind) {
            self.resolve_clients(&fault.target)?;
        }
        match (fault.kind, fault.inject(&self.lab)) {
            (FaultKind::Delay, Err(_)) => println!("  skipped {fault}: this kernel has no netem"),
            (_, Err(error)) => return Err(error),
            // A power failure ends the routes of a node too.
            (FaultKind::Kill, _) if self.shape.is_routed => {
                step::run(self.lab.host(&fault.target)?.command("ip").args([
                    "route",
                    "flush",
                    "table",
                    router::TABLE,
                ]))?;
            }
            (FaultKind::DeadSite, _) => retry(|| self.ensure_routes_withdrawn())?,
            _ => {}
        }
        Ok(())
    }

    /// Avoids a known fault: with source NAT, a node needs its agent to resolve a client in its own segment.
    fn resolve_clients(&self, node: &str) -> Result<()> {
        let mac = Role::Client.mac();
        let clients = Role::Client.addresses().into_iter().flat_map(client_addresses);
        let lines: Vec<String> =
            clients.map(|client| format!("neighbour replace {client} dev eth0 lladdr {mac} nud reachable")).collect();
        self.lab.host(node)?.ip(&lines)
    }

    fn ensure_routes_withdrawn(&self) -> Result<()> {
        for node in self.lab.nodes() {
            ensure!(!router::announces(&self.lab, &node)?, "{node} has not withdrawn its routes");
        }
        Ok(())
    }

    /// Returns what `status` says on each node that can run it.
    pub(super) fn statuses(&self) -> Vec<Status> {
        // Side by side, since each call waits for the nodes that have failed.
        let results: Vec<_> = step::in_parallel(self.lab.nodes(), |node| self.status(&node));
        results.into_iter().flatten().collect()
    }

    pub(super) fn status(&self, node: &str) -> Result<Status> {
        let asked_at = Instant::now();
        let output = self.lab.redirector(node, &["status", "-o", "json"])?.output()?;
        Ok(Status { asked_at, ..serde_json::from_slice(&output.stdout)? })
    }

    /// Waits until every node says that the cluster is redundant, all members are up and all is well.
    pub(super) fn wait_until_whole(&self) -> Result<()> {
        retry(|| self.lab.nodes().iter().try_for_each(|node| self.ensure_whole_at(node)))
    }

    fn ensure_whole_at(&self, node: &str) -> Result<()> {
        for one in self.lab.ask::<Vec<serde_json::Value>>(node, &["get", "nodes"])? {
            let name = &one["name"];
            let state = &one["cluster_state"]["state"];
            ensure!(*state == "up" && one["alive"] == true || *state == "witness", "{name} does not serve for {node}");
            if one["self"] == true {
                ensure!(one["consensus"]["redundant"] == true, "{node} is not redundant: {}", one["consensus"]);
            }
        }
        for one in self.lab.ask::<Vec<serde_json::Value>>(node, &["get", "backends"])? {
            let state = &one["health"]["state"];
            let is_well = ["alive", "unwatched", "active", "standby"].iter().any(|well| *state == *well);
            ensure!(is_well, "{} is {state} for {node}", one["name"]);
        }
        let problems = self.status(node)?.problems;
        ensure!(problems.is_empty(), "{node} names problems: {problems:?}");
        Ok(())
    }
}

/// Changes a node's file, so that `n1` holds all VIPs whenever it can. Floating VIPs get a probe, as in their example.
fn prefer_first_node(lab: &Lab, node: &str) -> Result<()> {
    let file = lab.config_file(node);
    let mut text: toml::Table = fs::read_to_string(&file)?.parse()?;
    // With a router, no address needs to be tracked.
    text.remove("health");
    for vip in text["vip"].as_array_mut().context("no VIPs")?.iter_mut().filter_map(toml::Value::as_table_mut) {
        vip.insert("nodes".into(), lab.nodes().into());
        if vip["advertise"].as_str() == Some("floating") {
            vip.extend(
                "preempt = true\nprobe = { kind = 'http', port = 80, interval = '500ms' }".parse::<toml::Table>()?,
            );
        }
    }
    Ok(fs::write(&file, toml::to_string(&text)?)?)
}
