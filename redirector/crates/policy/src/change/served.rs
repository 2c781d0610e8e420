//! What a configuration serves, indexed for the comparison with another one. A site may have thousands of services.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;

use redirector_config::{
    BackendConfig, Config, PathConfig, PoolConfig, Prefix, ProbeConfig, ProbeKind, ProbeLogin, ProbeTarget,
    ResolvedBackends, ServiceConfig, VipConfig,
};
use redirector_types::node::NodeId;

use crate::state::ClusterState;

/// A configuration, with its backends from DNS.
pub(super) struct Served<'a> {
    pub(super) config: &'a Config,
    resolved: &'a ResolvedBackends,
    vips: HashMap<Prefix, &'a VipConfig>,
    services: HashMap<&'a str, &'a ServiceConfig>,
    pools: HashMap<&'a str, &'a PoolConfig>,
}

impl<'a> Served<'a> {
    pub(super) fn new(config: &'a Config, resolved: &'a ResolvedBackends) -> Self {
        Self {
            config,
            resolved,
            vips: config.vips.iter().map(|vip| (vip.address, vip)).collect(),
            services: config.services.iter().map(|service| (&*service.name, service)).collect(),
            pools: config.pools.iter().map(|pool| (&*pool.name, &**pool)).collect(),
        }
    }

    pub(super) fn vip(&self, address: Prefix) -> Option<&'a VipConfig> {
        self.vips.get(&address).copied()
    }

    pub(super) fn pool(&self, name: &str) -> Option<&'a PoolConfig> {
        self.pools.get(name).copied()
    }

    pub(super) fn has_services(&self, vip: Prefix) -> bool {
        self.config.services.iter().any(|service| service.vip == vip)
    }

    pub(super) fn interface_of<'b>(&'b self, vip: &'b VipConfig) -> Option<&'b str> {
        vip.interface.as_ref().map(|name| name.as_str()).or(self.config.interfaces.first().map(|first| &*first.name))
    }

    /// Returns the names of the nodes that may hold a floating VIP.
    pub(super) fn holders_of(&self, vip: &VipConfig) -> Vec<&'a String> {
        let members = self.config.members.iter().map(|member| &member.name);
        members.filter(|name| vip.nodes.is_empty() || vip.nodes.contains(name)).collect()
    }

    /// Returns the services that get the clients of a service of `before`. It may be renamed, split or merged.
    pub(super) fn successors(&self, old: &ServiceConfig, before: &Served<'_>) -> Vec<&'a ServiceConfig> {
        if let Some(same) = self.services.get(&*old.name).filter(|new| **new == old) {
            return vec![same];
        }
        let services = self.config.services.iter();
        services
            .filter(|new| new.vip == old.vip && new.protocol == old.protocol)
            .filter(|new| new.ports.iter().any(|new| old.ports.iter().any(|old| old.overlaps(new))))
            // Another application that takes the port over does not serve these clients.
            .filter(|new| new.name == old.name || new.pool == old.pool || !before.services.contains_key(&*new.name))
            .collect()
    }

    /// Returns the pool of a service, and the backup of that pool.
    pub(super) fn pools_of(&self, service: &ServiceConfig) -> impl Iterator<Item = &'a PoolConfig> {
        let own = self.pool(&service.pool);
        own.into_iter().chain(own.and_then(|own| self.pool(own.backup.as_ref()?)))
    }

    /// Returns the pools whose backends are checked at the address and ports of a service.
    fn checked_pools(&self, service: &ServiceConfig) -> impl Iterator<Item = &'a PoolConfig> {
        self.pools_of(service).chain(service.canary.as_ref().and_then(|canary| self.pool(&canary.pool)))
    }

    /// Returns whether a service has backends, or may get some from DNS.
    pub(super) fn has_backends(&self, service: &ServiceConfig) -> bool {
        self.pools_of(service).any(|pool| !pool.backends.is_empty() || pool.dns.is_some())
    }

    /// Returns the backends of a service that have an address, each with its pool.
    pub(super) fn backends(&self, service: &ServiceConfig) -> Vec<(&'a PoolConfig, Cow<'a, BackendConfig>)> {
        let pools = self.pools_of(service);
        pools.flat_map(|pool| self.resolved.backends_of(pool).map(move |backend| (pool, backend))).collect()
    }

    /// Returns the names of the instances of a standby group, by node.
    pub(super) fn instances<'b>(&self, group: &'b PoolConfig) -> BTreeMap<NodeId, &'b str> {
        let members = &self.config.members;
        let node_of = |address: IpAddr| members.iter().find(|member| member.address == address).map(|member| member.id);
        group.backends.iter().filter_map(|backend| Some((node_of(backend.address)?, &*backend.name))).collect()
    }
}

/// Returns the first port of a service that none of its successors has.
pub(super) fn missing_port(old: &ServiceConfig, successors: &[&ServiceConfig]) -> Option<u16> {
    let kept = successors.iter().flat_map(|new| &new.ports);
    let changed = old.ports.iter().filter(|range| kept.clone().all(|kept| kept != *range));
    let mut ports = changed.flat_map(|range| range.first..=range.last);
    ports.find(|port| !kept.clone().any(|kept| (kept.first..=kept.last).contains(port)))
}

/// The committed health of the backends of one service. It is kept by address and port, since a change may rename them.
pub(super) struct Health<'a> {
    state: &'a ClusterState,
    /// The backends that serve, including those that only panic mode uses.
    serving: HashMap<Endpoint, Vec<(&'a PoolConfig, Cow<'a, BackendConfig>)>>,
    down: HashMap<&'a str, HashSet<Endpoint>>,
}

/// The address and port of a backend.
type Endpoint = (IpAddr, Option<u16>);

impl<'a> Health<'a> {
    /// `is_down` says that no backend passes the checks for this service.
    pub(super) fn of(service: &ServiceConfig, is_down: bool, running: &Served<'a>, state: &'a ClusterState) -> Self {
        let mut health = Self { state, serving: HashMap::new(), down: HashMap::new() };
        // The pool that the service has just left still has its flows, so a rollback may return to it.
        let previous = state.previous_pools.get(&service.name).filter(|previous| previous.pool != service.pool);
        let previous = previous.and_then(|previous| running.pool(&previous.pool));
        for config in running.checked_pools(service).chain(previous) {
            let pool = state.pools.get(&config.name);
            // If only a probe fails, panic mode still serves the clients.
            let may_serve_in_panic = health.is_in_panic(config) && config.probes().next().is_some();
            let have_all_failed = is_down || state.pools_in_panic.get(&config.name) == Some(&0);
            let is_pool_down = have_all_failed && !may_serve_in_panic;

            for backend in running.resolved.backends_of(config) {
                let endpoint = (backend.address, backend.port);
                if is_pool_down || pool.is_some_and(|pool| pool.down.contains(&backend.name)) {
                    health.down.entry(&config.name).or_default().insert(endpoint);
                } else if pool.is_none_or(|pool| !pool.joining.contains(&backend.name)) {
                    health.serving.entry(endpoint).or_default().push((config, backend));
                }
            }
        }
        health
    }

    pub(super) fn is_down(&self, pool: &PoolConfig, backend: &BackendConfig) -> bool {
        self.down.get(&*pool.name).is_some_and(|down| down.contains(&(backend.address, backend.port)))
    }

    /// Returns whether a backend is known to work: it serves now, with the mode, a path and the probe that it will have
    /// in the new `pool`. A passed check proves nothing about another service, mode, path or probe.
    pub(super) fn is_proven(&self, pool: &PoolConfig, backend: &BackendConfig) -> bool {
        // Panic mode makes up for a wrong probe only if the whole pool has it.
        let decisive_probe = probe_of(pool, backend).filter(|_| backend.probe.is_some() || !fails_open(pool));
        let mut running = self.serving.get(&(backend.address, backend.port)).into_iter().flatten();
        running.any(|(old_pool, old)| {
            let passed_probe = probe_of(old_pool, old).filter(|_| fails_open(pool) || !self.is_in_panic(old_pool));
            old_pool.mode == pool.mode
                && share_a_path(old, backend)
                && (decisive_probe.is_none() || decisive_probe == passed_probe)
        })
    }

    /// Returns whether a backend serves now, but gets an untested mode, path or probe in the new `pool`.
    pub(super) fn is_at_risk(&self, pool: &PoolConfig, backend: &BackendConfig) -> bool {
        self.serving.contains_key(&(backend.address, backend.port)) && !self.is_proven(pool, backend)
    }

    fn is_in_panic(&self, pool: &PoolConfig) -> bool {
        fails_open(pool) && self.state.pools_in_panic.contains_key(&pool.name)
    }
}

/// Returns whether panic mode keeps a pool serving if all its backends fail their probes. A pool whose probe
/// selects a role has a threshold of 0.
fn fails_open(pool: &PoolConfig) -> bool {
    !pool.one_active && pool.backup.is_none() && pool.health.panic_threshold > 0
}

/// Returns what a probe asks, as which user, and at which address. Its timing does not decide whether a backend passes.
pub(super) fn probe_request(probe: &ProbeConfig) -> (&ProbeKind, &ProbeLogin, ProbeTarget) {
    (&probe.request, &probe.login, probe.target)
}

fn probe_of<'a>(
    pool: &'a PoolConfig,
    backend: &'a BackendConfig,
) -> Option<(&'a ProbeKind, &'a ProbeLogin, ProbeTarget)> {
    backend.probe.as_deref().or(pool.probe.as_ref()).map(probe_request)
}

fn share_a_path(old: &BackendConfig, new: &BackendConfig) -> bool {
    old.paths == new.paths || old.paths.iter().any(|old| new.paths.iter().any(|new| is_same_route(old, new)))
}

fn is_same_route(old: &PathConfig, new: &PathConfig) -> bool {
    // A path without an interface follows the host's routes, which may lead to the named one.
    let may_share_interface = old.interface.is_none() || new.interface.is_none() || old.interface == new.interface;
    may_share_interface && (old.next_hop, old.vlan, old.remote) == (new.next_hop, new.vlan, new.remote)
}
