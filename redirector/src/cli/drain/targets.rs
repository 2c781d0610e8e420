//! Finds the nodes and backends that the arguments of `drain` and `undrain` mean.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use redirector_config::{Config, configured_name};
use redirector_status::consensus::MemberStatus;

use super::Names;
use crate::api::view::Backend;
use crate::cli::agent::NodeAgent;
use crate::cli::members::find_member;

#[derive(Default)]
pub(super) struct Targets {
    pub(super) nodes: Vec<MemberStatus>,
    /// By `POOL/NAME`.
    pub(super) backends: BTreeMap<String, NamedBy>,
}

/// How the user has named a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NamedBy {
    /// As `POOL/NAME`.
    Itself,
    /// By its server. The user may not have this pool in mind, so a state that the configuration sets is kept.
    Server,
}

impl Targets {
    /// Fails if any name is unknown. A node comes before a server of the same name.
    pub(super) fn find(agent: &NodeAgent, which: &Names) -> Result<Self> {
        // Without root, the configuration may be unreadable. The progress then shows the ids of nodes.
        let config = which.node.config().ok();
        if let Some(config) = &config {
            redirector_types::node::set_names(&config.names());
        }

        let mut targets = Self::default();
        let (backends, others): (Vec<_>, Vec<_>) = which.names.iter().partition(|name| name.contains('/'));
        if !others.is_empty() {
            targets.add_nodes_and_servers(agent, config.as_ref(), &others)?;
        }
        targets.backends.extend(backends.iter().map(|name| (configured_name(name).to_owned(), NamedBy::Itself)));
        Ok(targets)
    }

    fn add_nodes_and_servers(&mut self, agent: &NodeAgent, config: Option<&Config>, names: &[&String]) -> Result<()> {
        let members = agent.consensus()?.members;
        let (nodes, servers): (Vec<_>, Vec<_>) = names.iter().partition(|name| find_member(&members, name).is_ok());
        self.nodes = members.iter().filter(|member| nodes.contains(&&member.name)).cloned().collect();
        if servers.is_empty() {
            return Ok(());
        }

        let backends: Vec<Backend> = agent.client().get("/v1/backends")?;
        for server in servers.into_iter().map(|server: &String| server.as_str()) {
            let mut found: Vec<String> = on_server(server, &backends).collect();
            found.extend(config.into_iter().flat_map(|config| with_dns_name(server, config)));
            ensure!(
                !found.is_empty(),
                "no node and no backend has the name or address `{server}`: `redirector get nodes` and `redirector get \
                 backends` list them"
            );
            self.backends.extend(found.into_iter().map(|name| (name, NamedBy::Server)));
        }
        Ok(())
    }
}

/// Returns the configured backends with this name or address.
fn on_server(server: &str, backends: &[Backend]) -> impl Iterator<Item = String> {
    let wanted = server.parse::<IpAddr>().ok();
    backends.iter().filter_map(move |backend| {
        // A removed backend has no address.
        let is_on_server = Some(backend.address?) == wanted || configured_name(&backend.name) == server;
        is_on_server.then(|| configured_name(&backend.full_name()).to_owned())
    })
}

/// Returns the backends whose `address` is this DNS name.
fn with_dns_name(server: &str, config: &Config) -> impl Iterator<Item = String> {
    let is_server = move |dns: &str| dns.trim_end_matches('.').eq_ignore_ascii_case(server.trim_end_matches('.'));
    config.pools.iter().flat_map(move |pool| {
        let backends = pool.backends.iter().filter(move |backend| backend.dns.as_deref().is_some_and(is_server));
        backends.map(move |backend| format!("{}/{}", pool.name, backend.name))
    })
}

/// Returns whether `name`, as `POOL/NAME`, means this backend.
pub(super) fn is_named(name: &str, pool: &str, backend: &str) -> bool {
    name.split_once('/') == Some((pool, configured_name(backend)))
}
