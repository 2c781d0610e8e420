//! Reads the cluster's state with `redirector get` and `why`: alive nodes, VIP holders, owners of flows.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use xtask::step;

use super::Lab;
use super::agents::wait_for;

/// Time limit until the cluster is healthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(120);

/// A node as another node sees it: part of an entry of `get nodes -o json`.
#[derive(Clone, Debug, Deserialize)]
pub struct NodeView {
    pub name: String,
    /// `alive`, `suspect`, `syncing` and others.
    pub state: String,
    /// Whether it gets flows.
    pub alive: bool,
}

/// Part of an entry of `get vips -o json`.
#[derive(Debug, Deserialize)]
struct Vip {
    address: String,
    is_held: bool,
    holders: Vec<String>,
}

/// Part of a path in `get backends -o json`.
#[derive(Debug, Deserialize)]
struct Path {
    backend: String,
    rank: u8,
    alive: bool,
}

/// Part of the output of `get stats -o json`.
#[derive(Debug, Deserialize)]
struct Stats {
    reasons: BTreeMap<String, u64>,
}

/// Part of the output of `why -o json`.
#[derive(Debug, Deserialize)]
struct Why {
    owner: Option<String>,
}

impl Lab {
    /// Runs `redirector ARGS -o json` on a node and parses the output.
    pub fn ask<T: DeserializeOwned>(&self, node: &str, args: &[impl AsRef<str>]) -> Result<T> {
        let mut command = self.redirector(node, args)?;
        let text = step::read(command.args(["-o", "json"]))?;
        serde_json::from_str(&text).with_context(|| format!("cannot parse the output of {command:?} on {node}"))
    }

    /// Returns the paths of all backends, from `get backends` of a node.
    pub fn paths<T: DeserializeOwned>(&self, node: &str) -> Result<Vec<T>> {
        #[derive(Deserialize)]
        struct Backend<T> {
            path: Vec<T>,
        }
        let backends: Vec<Backend<T>> = self.ask(node, &["get", "backends"])?;
        Ok(backends.into_iter().flat_map(|backend| backend.path).collect())
    }

    /// Returns a node's packet counters by reason, without zeros.
    pub fn packet_counters(&self, node: &str) -> Result<BTreeMap<String, u64>> {
        let Stats { mut reasons } = self.ask(node, &["get", "stats"])?;
        reasons.retain(|_, count| *count > 0);
        Ok(reasons)
    }

    /// Returns the nodes as one of them sees them, without witnesses.
    pub fn node_views(&self, by: &str) -> Result<Vec<NodeView>> {
        let mut views: Vec<NodeView> = self.ask(by, &["get", "nodes"])?;
        views.retain(|one| self.nodes().contains(&one.name));
        if views.len() == self.nodes().len() { Ok(views) } else { bail!("{by} lists only {views:?}") }
    }

    /// Returns a line for each node that another does not see alive.
    pub fn suspicions(&self) -> Result<Vec<String>> {
        let mut suspicions = Vec::new();
        for node in self.nodes() {
            let not_alive = self.node_views(&node)?.into_iter().filter(|view| !view.alive);
            suspicions.extend(not_alive.map(|view| format!("for {node}, {} is {}", view.name, view.state)));
        }
        Ok(suspicions)
    }

    /// Returns the VIPs for which a node answers ARP or neighbour discovery.
    pub fn held_vips(&self, node: &str) -> Result<Vec<IpAddr>> {
        let held = self.ask::<Vec<Vip>>(node, &["get", "vips"])?.into_iter().filter(|vip| vip.is_held);
        held.map(|vip| vip.address.parse().with_context(|| format!("{} is not an address", vip.address))).collect()
    }

    /// Returns the nodes that answer ARP or neighbour discovery for a VIP, without killed ones.
    pub fn holders(&self, vip: IpAddr) -> Result<Vec<String>> {
        let mut holders = Vec::new();
        for node in self.nodes().into_iter().filter(|node| !self.is_dead(node)) {
            if self.held_vips(&node)?.contains(&vip) {
                holders.push(node);
            }
        }
        Ok(holders)
    }

    /// Returns the only holder of a VIP.
    pub fn holder(&self, vip: IpAddr) -> Result<String> {
        let holders = self.holders(vip)?;
        match holders.as_slice() {
            [holder] => Ok(holder.clone()),
            [] => bail!("no node holds {vip}"),
            several => bail!("several nodes hold {vip}: {}", several.join(", ")),
        }
    }

    /// Returns the owner of a UDP flow, according to node `by`. `None` if the service is stateless.
    pub(crate) fn owner(&self, by: &str, source: SocketAddr, target: SocketAddr) -> Result<Option<String>> {
        let Why { owner } = self.ask(by, &["why", "udp", &source.to_string(), &target.to_string()])?;
        Ok(owner)
    }

    /// Returns the first of these sources whose UDP flow to `target` belongs to `owner`.
    pub(crate) fn source_of(
        &self,
        owner: &str,
        sources: impl IntoIterator<Item = SocketAddr>,
        target: SocketAddr,
    ) -> Result<SocketAddr> {
        let mut tried = 0;
        let mut last = None;
        for source in sources {
            if self.owner(owner, source, target)?.as_deref() == Some(owner) {
                return Ok(source);
            }
            tried += 1;
            last = Some(source);
        }
        let Some(last) = last else { bail!("no source for a flow to {target} was given") };
        let mut why = self.redirector(owner, &["why", "udp", &last.to_string(), &target.to_string()])?;
        bail!(
            "none of {tried} flows to {target} is owned by {owner}; its explanation for the last:\n{}",
            step::read(&mut why)?
        )
    }

    /// Waits until every node sees all nodes alive, and only the first planned holder holds each VIP.
    pub fn wait_until_healthy(&self) -> Result<()> {
        // `get` fails until the data plane is loaded.
        self.wait_at_nodes(|node| Ok(self.missing_at(node).unwrap_or_else(|error| vec![format!("{error:#}")])))
    }

    /// Waits until every node sees all paths alive.
    pub fn wait_for_paths(&self) -> Result<()> {
        self.wait_at_nodes(|node| {
            let paths: Vec<Path> = self.paths(node)?;
            let not_alive = paths.iter().filter(|path| !path.alive);
            Ok(not_alive.map(|path| format!("for {node}, {} path {} is not alive", path.backend, path.rank)).collect())
        })
    }

    /// Waits until `missing` returns nothing for any node.
    fn wait_at_nodes(&self, missing: impl Fn(&str) -> Result<Vec<String>>) -> Result<()> {
        let agents = self.agents()?;
        self.nodes().iter().zip(&agents).try_for_each(|(node, agent)| {
            wait_for(agent, &agents, HEALTHY_TIMEOUT, || {
                let missing = missing(node)?;
                Ok(if missing.is_empty() { None } else { Some(missing.join("; ")) })
            })
        })
    }

    /// Returns the nodes that are not alive for a node, and their states.
    pub(super) fn not_alive_at(&self, node: &str) -> Result<Vec<String>> {
        let not_alive = self.node_views(node)?.into_iter().filter(|view| !view.alive || view.state != "alive");
        Ok(not_alive.map(|view| format!("for {node}, {} is {}", view.name, view.state)).collect())
    }

    fn missing_at(&self, node: &str) -> Result<Vec<String>> {
        let mut missing = self.not_alive_at(node)?;
        for Vip { address, is_held: held, holders: plan } in self.ask::<Vec<Vip>>(node, &["get", "vips"])? {
            let first = plan.first().is_some_and(|first| first == node);
            match (held, first) {
                (false, true) => missing.push(format!("{node} does not hold {address} yet")),
                (true, false) => missing.push(format!("{node} holds {address}, which another node should hold")),
                _ => {}
            }
        }
        Ok(missing)
    }
}
