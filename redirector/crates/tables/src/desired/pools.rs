//! Desired entries of pools, their backends and paths.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use redirector_config::{
    BackendConfig, BackendState, ClusterConfig, Config, HeartbeatTiming, MapSizesConfig, MemberConfig, Mode,
    NamedObjects, NodeConfig, PathConfig, PoolConfig, ProbeConfig, ProbeKind, Protocol, Renames, ServiceConfig,
};
use redirector_ebpf::abi::{GUE_PORT, PATHS};
use redirector_ebpf::tables::names::kind as name_kind;
use redirector_ebpf::tables::path::kind as path_kind;
use redirector_ebpf::tables::{Backend, Path, XdpInterface};
use redirector_policy::backend::catalog::PoolRules;
use redirector_policy::maglev;
use redirector_policy::maglev::Member;
use redirector_types::node::NodeId;

use super::interfaces::in_vlan;
use super::local_clients::{NEXT_HOP, XDP_END};
use super::path_checks::PoolChecks;
use super::probe_target::{check_vip_sources, services_by_pool};
use super::snat::routed_sources;
use super::{CompileError, DesiredPool, DesiredTables, Links, PathChecks, source};
use crate::address::address;

/// All flows that are not idle show up within this time after a change.
const SETTLE_TIME: Duration = Duration::from_secs(60);

/// Rejects a probe that runs a command which is not in this node's `check_commands`.
fn check_command(config: &Config, pool: &PoolConfig) -> Result<(), CompileError> {
    for probe in pool.probes() {
        if let ProbeKind::Command { command } = &probe.request
            && let Some(program) = command.first()
            && !config.node.check_commands.contains(command)
        {
            return Err(CompileError::CommandNotAllowed { pool: pool.name.clone(), program: program.clone() });
        }
    }
    Ok(())
}

/// The inputs from which the pools were computed. A pool whose inputs are unchanged is not computed again.
#[derive(Clone, Debug, Default)]
pub struct PoolInputs {
    shared: Option<SharedInput>,
    /// By pool id.
    own: HashMap<u16, PoolInput>,
    services: Arc<[ServiceConfig]>,
    pools: Vec<Arc<PoolConfig>>,
}

impl PoolInputs {
    pub(super) fn is_routed(&self, source: IpAddr) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.routed_sources.contains(&source))
    }

    /// Returns whether these tables were computed without this member. False for tables that were read from the maps.
    pub(super) fn lacks_member(&self, id: NodeId) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.members.iter().all(|member| member.id != id))
    }

    /// Returns the configured services by name.
    pub(super) fn services(&self) -> HashMap<&str, &ServiceConfig> {
        self.services.iter().map(|service| (service.name.as_str(), service)).collect()
    }

    /// Returns the services and pools that have other names in the `next` configuration.
    pub fn renames_in(&self, next: &Config) -> Renames {
        Renames::between(NamedObjects { services: &self.services, pools: &self.pools }, next.named())
    }
}

/// The part that is the same for all pools: settings of the node and the cluster, and this host's interfaces.
#[derive(Clone, Debug, PartialEq)]
struct SharedInput {
    node: NodeConfig,
    cluster: ClusterConfig,
    map_sizes: MapSizesConfig,
    heartbeat: HeartbeatTiming,
    members: Vec<MemberConfig>,
    routed_sources: Vec<IpAddr>,
    interfaces: Vec<XdpInterface>,
    links: Links,
}

/// The inputs of one pool.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PoolInput {
    pub(super) config: Arc<PoolConfig>,
    pub(super) checks: PoolChecks,
    rules: PoolRules,
    unmarked_peers: BTreeSet<NodeId>,
}

/// Returns the rules of a pool that these services use.
fn pool_rules(config: &Config, pool: &PoolConfig, services: &[&ServiceConfig]) -> PoolRules {
    // A pool without services may still have the connections of one that has moved.
    let has_tcp = services.is_empty() || services.iter().any(|service| service.protocol == Protocol::Tcp);
    let tcp_migration_time = pool.min_migration_time.unwrap_or(config.flow_timeouts.tcp_established.max(SETTLE_TIME));
    let migration_time = if has_tcp { tcp_migration_time } else { pool.min_migration_time.unwrap_or(SETTLE_TIME) };
    PoolRules {
        mode: pool.mode,
        on_down: pool.health.on_down,
        panic_threshold: pool.health.panic_threshold,
        has_one_active: pool.one_active,
        probe_selects_role: pool.health.probe_selects_role,
        probe_patience: pool.probes().map(|probe| probe.interval * probe.fall).max().unwrap_or_default(),
        drain_timeout: pool.health.drain_timeout,
        on_drain_timeout: pool.health.on_drain_timeout,
        has_untracked_connections: services.is_empty()
            || services.iter().any(|service| service.protocol == Protocol::Tcp && !service.stateful),
        has_datagrams: services.iter().any(|service| service.protocol != Protocol::Tcp),
        lacks_l4_checks: pool.health.l4_check.is_none(),
        serves_dns: services.iter().any(|service| service.is_dns())
            || pool.probes().any(|probe| matches!(probe.request, ProbeKind::Dns { .. })),
        settle: migration_time.min(SETTLE_TIME),
        idle_time: migration_time.saturating_sub(SETTLE_TIME),
        tcp_idle_time: tcp_migration_time.saturating_sub(SETTLE_TIME),
        udp_settle: pool.udp_migration_time,
    }
}

/// Sets an entry of a copy-on-write table. A shared table is copied only if the entry changes.
fn put<V: Clone + PartialEq>(table: &mut Arc<BTreeMap<u16, V>>, id: u16, entry: V) {
    if table.get(&id) != Some(&entry) {
        Arc::make_mut(table).insert(id, entry);
    }
}

impl DesiredTables {
    pub(super) fn add_pools(&mut self, config: &Config, links: &Links, before: &Self) -> Result<(), CompileError> {
        let known = self.reuse_entries(config, before);

        let renamed = self.registry.clone();
        let mut services = services_by_pool(config);
        for service in &config.services {
            let id = self.registry.assign(name_kind::SERVICE, &service.name, config.map_sizes.service_ids())? as u16;
            // A pool that the service has left still has its flows, and needs some service for its checks.
            for pool in before.pools_with_flows(id).filter_map(|pool| renamed.name(name_kind::POOL, pool.into())) {
                services.entry(pool).or_insert_with(|| vec![service]);
            }
        }

        let mut pools = BTreeMap::new();
        let mut computed = HashMap::new();
        for pool in &config.pools {
            let services = services.get(pool.name.as_str()).map_or(&[][..], Vec::as_slice);
            let input = PoolInput {
                config: pool.clone(),
                checks: PoolChecks::of(pool, services, &self.registry),
                rules: pool_rules(config, pool, services),
                unmarked_peers: self.unmarked_peers(services),
            };
            let id = self.registry.assign(name_kind::POOL, &pool.name, config.map_sizes.pools)? as u16;
            let target = known.and_then(|known| known.pools.get(&id));
            let target = match target.filter(|_| before.pool_inputs.own.get(&id) == Some(&input)) {
                Some(target) => target.clone(),
                None => {
                    check_command(config, pool)?;
                    check_vip_sources(config, pool, input.checks.vips.as_deref().unwrap_or_default(), links)?;
                    let backends = self.assign_backend_ids(config, pool)?;
                    let target = self.compile_pool(config, id, &backends, &input, links)?;
                    computed.insert(id, backends.into_iter().collect::<HashSet<u16>>());
                    target
                }
            };
            pools.insert(id, target);
            self.pool_inputs.own.insert(id, input);
        }
        // Keep the old `Arc` if nothing has changed, so that users can compare pointers.
        self.pools = if pools == *before.pools { before.pools.clone() } else { Arc::new(pools) };

        self.add_backups(config);
        self.remove_old_entries(config, &computed);
        self.unmark_paths_to_former_members(config)?;
        self.update_checks_of_removed_backends(config, links);
        Ok(())
    }

    /// Records the inputs that all pools share. If they are unchanged, takes over the entries of `before` and returns it.
    fn reuse_entries<'a>(&mut self, config: &Config, before: &'a Self) -> Option<&'a Self> {
        let shared = Some(SharedInput {
            node: config.node.clone(),
            cluster: config.cluster.clone(),
            map_sizes: config.map_sizes.clone(),
            heartbeat: config.liveness.heartbeat,
            members: config.members.clone(),
            routed_sources: routed_sources(config),
            interfaces: self.interfaces.clone(),
            links: self.host_interfaces.clone(),
        });
        let known = Some(before).filter(|before| before.pool_inputs.shared == shared);
        if let Some(known) = known {
            self.backends = known.backends.clone();
            self.paths = known.paths.clone();
            self.watched = known.watched.clone();
        }
        self.pool_inputs.shared = shared;
        self.pool_inputs.services = config.services.as_slice().into();
        self.pool_inputs.pools.clone_from(&config.pools);
        known
    }

    fn add_backups(&mut self, config: &Config) {
        for pool in config.pools.iter().filter(|pool| pool.backup.is_some()) {
            let id = |name: &str| self.registry.id(name_kind::POOL, name).map(|id| id as u16);
            if let (Some(own), Some(backup)) = (id(&pool.name), pool.backup.as_deref().and_then(id)) {
                self.backups.insert(own, backup);
            }
        }
    }

    fn assign_backend_ids(&mut self, config: &Config, pool: &PoolConfig) -> Result<Vec<u16>, CompileError> {
        let mut ids = Vec::new();
        for backend in &pool.backends {
            let name = format!("{}/{}", pool.name, backend.name);
            ids.push(self.registry.assign(name_kind::BACKEND, &name, config.map_sizes.backend_ids())? as u16);
        }
        Ok(ids)
    }

    /// Computes a pool, and adds the entries of its backends.
    fn compile_pool(
        &mut self,
        config: &Config,
        id: u16,
        backend_ids: &[u16],
        input: &PoolInput,
        links: &Links,
    ) -> Result<DesiredPool, CompileError> {
        let pool = &*input.config;
        let mut members = Vec::new();
        let mut out = BTreeSet::new();
        for (index, backend) in pool.backends.iter().enumerate() {
            let number = backend_ids[index];
            let entry = Backend {
                pool: id,
                paths: self.add_paths(config, input, backend, links)?,
                max_connections: backend.max_connections.unwrap_or(0),
                weight: backend.weight,
                next: backend_ids[(index + 1) % backend_ids.len()],
                ..Backend::default()
            };
            put(&mut self.backends, number, entry);
            // The registry has a hash map, which `put` does not take.
            if self.registry.backends.get(&number) != Some(&entry) {
                Arc::make_mut(&mut self.registry.backends).insert(number, entry);
            }
            match backend.state {
                BackendState::Active => {
                    let hash = maglev::stable_hash(&backend.name);
                    members.push(Member { hash, weight: backend.weight, id: number });
                }
                BackendState::Out => drop(out.insert(number)),
                BackendState::Draining => {}
            }
        }
        let maglev_entries = maglev::maglev_entries(pool.backends.len());
        Ok(DesiredPool { members, maglev_entries, out, rules: input.rules })
    }

    /// Adds the paths of a backend and their checks. Returns their ids by rank.
    fn add_paths(
        &mut self,
        config: &Config,
        input: &PoolInput,
        backend: &BackendConfig,
        links: &Links,
    ) -> Result<[u16; PATHS], CompileError> {
        let pool = &*input.config;
        let default_probe = (!input.checks.dns_vips.is_empty()).then(|| ProbeConfig::default_dns(pool, backend.port));
        let probe = backend.probe.as_deref().or(pool.probe.as_ref()).or(default_probe.as_ref());
        let mut paths = [0; PATHS];
        for (rank, path) in backend.paths.iter().take(PATHS).enumerate() {
            let interface = in_vlan(links, path.interface_on(config), path.vlan);
            let (path_entry, hop) = if let Some(own) = self.path_through_veth(config, pool, backend)? {
                (own, (XDP_END, NEXT_HOP))
            } else if let Some((on_node, interface)) =
                self.path_to_node(config, pool, backend.address, &input.unmarked_peers)?
            {
                (on_node, (in_vlan(links, interface, on_node.vlan), path.next_hop()))
            } else {
                (self.path(pool, path, backend.port, interface, links)?, (interface, path.next_hop()))
            };
            let name = format!("{}/{}/{}", pool.name, backend.name, rank + 1);
            paths[rank] = self.registry.assign_path(&name, &path_entry, config.map_sizes.path_ids())?;
            put(&mut self.paths, paths[rank], path_entry);
            let checks = self.path_checks(config, input, probe, &path_entry, hop, links);
            put(&mut self.watched, paths[rank], checks);
        }
        Ok(paths)
    }

    /// Removes the reused backends and paths that the configuration does not have any more. `computed` are the
    /// backends of the pools that have changed.
    fn remove_old_entries(&mut self, config: &Config, computed: &HashMap<u16, HashSet<u16>>) {
        let configured: usize = config.pools.iter().map(|pool| pool.backends.len()).sum();
        if self.backends.len() != configured {
            let is_configured = |id: &u16, backend: &mut Backend| match computed.get(&backend.pool) {
                Some(backends) => backends.contains(id),
                None => self.pools.contains_key(&backend.pool),
            };
            Arc::make_mut(&mut self.backends).retain(is_configured);
        }
        let paths = self.backends.values().flat_map(|backend| backend.paths).filter(|path| *path != 0);
        if self.paths.len() != paths.clone().count() {
            let paths: HashSet<u16> = paths.collect();
            Arc::make_mut(&mut self.paths).retain(|id, _| paths.contains(id));
        }
    }

    /// Replaces the checks of all paths that the configuration does not have.
    fn update_checks_of_removed_backends(&mut self, config: &Config, links: &Links) {
        let removed = self.checks_of_removed_backends(config, links);
        if self.watched.len() != self.paths.len() + removed.len() {
            let is_used = |id: &u16| self.paths.contains_key(id) || removed.contains_key(id);
            Arc::make_mut(&mut self.watched).retain(|id, _| is_used(id));
        }
        removed.into_iter().for_each(|(id, checks)| put(&mut self.watched, id, checks));
    }

    /// Returns the checks for the paths of removed backends, since they may still have flows. The checks are those of the
    /// pool now, but each backend keeps its last probe.
    fn checks_of_removed_backends(&self, config: &Config, links: &Links) -> BTreeMap<u16, PathChecks> {
        let mut checks = BTreeMap::new();
        for (id, backend) in self.removed_backends() {
            let name = self.registry.name(name_kind::BACKEND, id.into()).and_then(|name| name.split_once('/'));
            let pool = name.and_then(|(pool, _)| self.registry.id(name_kind::POOL, pool));
            // A removed pool has no checks.
            let Some(input) = pool.and_then(|pool| self.pool_inputs.own.get(&(pool as u16))) else { continue };
            for path in backend.paths.into_iter().filter(|path| *path != 0) {
                let Some(entry) = self.registry.paths.get(&path) else { continue };
                let Some((next_hop, interface)) = self.registry.next_hop(entry.neighbour) else { continue };
                let is_attached = self.interface(interface).is_ok_and(|(number, _)| number == entry.interface);
                if is_attached || (interface == XDP_END && config.node.local_clients) {
                    let last_probe = self.watched.get(&path).and_then(|checks| checks.probe.as_ref());
                    let probe = last_probe.map(|target| &target.probe).or(input.config.probe.as_ref());
                    checks.insert(path, self.path_checks(config, input, probe, entry, (interface, next_hop), links));
                }
            }
        }
        checks
    }

    fn path(
        &mut self,
        pool: &PoolConfig,
        path: &PathConfig,
        port: Option<u16>,
        name: &str,
        links: &Links,
    ) -> Result<Path, CompileError> {
        let plain = self.plain_path(name, path.vlan, path.next_hop())?;
        let plain = Path { mtu: path.mtu.unwrap_or(plain.mtu), ..plain };
        let kind = match pool.mode {
            Mode::L2 => return Ok(Path { kind: path_kind::L2, ..plain }),
            Mode::Nat | Mode::Snat => {
                let kind = if pool.mode == Mode::Nat { path_kind::NAT } else { path_kind::SNAT };
                let outer_v6 = path.remote.is_ipv6().into();
                let remote_port = port.unwrap_or(0).to_be();
                return Ok(Path { kind, remote: address(path.remote), outer_v6, remote_port, ..plain });
            }
            Mode::Ipip => path_kind::IPIP,
            Mode::Gue => path_kind::GUE,
        };

        // If `source` is a prefix, up to 16 host bits of the tunnel's source address vary by flow.
        let v6 = path.remote.is_ipv6();
        let (local, bits) = match path.source {
            Some(prefix) => {
                let width = if v6 { 128 } else { 32 };
                (prefix.address(), (width - u32::from(prefix.length())).min(16))
            }
            None => (source(links, name, path.remote)?, 0),
        };
        Ok(Path {
            kind,
            outer_v6: u8::from(v6),
            source_bits: bits as u8,
            remote_port: GUE_PORT.to_be(),
            local: address(local),
            remote: address(path.remote),
            ..plain
        }
        .with_outer_header())
    }
}

#[cfg(test)]
mod tests {
    use redirector_ebpf::flow_hash::hash_by;

    use super::*;
    use crate::desired::checks::Expected;
    use crate::desired::compile_text;

    /// Compiles a service with these keys. Its pool has a probe, whose `fall` the second backend overrides.
    fn tables(service: &str) -> DesiredTables {
        let text = format!(
            "node = {{ name = 'n1', check_user = 'checker' }}
             interface = [{{ name = 'eth0' }}]
             member = [{{ name = 'n1', address = '192.0.2.1', interface = 'eth0' }}]
             vip = [{{ address = '192.0.2.10' }}]
             service = [{{ name = 'web', vip = '192.0.2.10', pool = 'web', {service} }}]
             [[pool]]
             name = 'web'
             probe = {{ kind = 'tcp', port = 80, interval = '2s', fall = 3 }}
             backend = [
                 {{ name = 'b1', address = '192.0.2.21' }},
                 {{ name = 'b2', address = '192.0.2.22', probe = {{ fall = 5 }} }},
             ]"
        );
        compile_text(&text)
    }

    fn checked(service: &str) -> Vec<(u16, Expected)> {
        let checks = tables(service).watched.values().next().unwrap().services.clone().unwrap();
        checks.services.iter().map(|(_, service)| (service.port, service.expected)).collect()
    }

    #[test]
    fn only_the_host_is_checked_for_a_range_of_ports() {
        assert_eq!(checked("protocol = 'tcp', ports = '80-90'"), [(80, Expected::Response)]);
        assert_eq!(checked("protocol = 'udp', ports = '80-90'"), [(80, Expected::Response)]);
    }

    #[test]
    fn every_single_port_is_checked() {
        let ports: Vec<u16> = (100..140).step_by(2).collect();
        let expected: Vec<_> = ports.iter().map(|port| (*port, Expected::Connection)).collect();
        assert_eq!(checked(&format!("protocol = 'tcp', ports = {ports:?}")), expected);
    }

    #[test]
    fn probes_have_the_keys_of_their_backend_and_the_user_of_the_node() {
        let desired = tables("protocol = 'tcp', ports = 80");
        let targets = desired.watched.values().filter_map(|checks| checks.probe.as_ref());
        let found: BTreeSet<_> = targets.map(|target| (target.probe.fall, target.check_user.as_str())).collect();
        assert_eq!(found, BTreeSet::from([(3, "checker"), (5, "checker")]));
    }

    #[test]
    fn rules_wait_for_the_slowest_probe_and_for_idle_connections() {
        let rules = tables("protocol = 'tcp', ports = 80").pools.values().next().unwrap().rules;
        assert_eq!(rules.probe_patience, Duration::from_secs(10));
        assert_eq!(rules.settle + rules.idle_time, Duration::from_secs(125 * 60));
    }

    #[test]
    fn each_hash_reaches_the_service_entry() {
        for (hash, expected) in [
            ("client", hash_by::CLIENT),
            ("client-port", hash_by::CLIENT_PORT),
            ("service-port", hash_by::SERVICE_PORT),
        ] {
            let desired = tables(&format!("protocol = 'tcp', ports = 80, hash = '{hash}'"));
            assert_eq!(desired.services.values().next().unwrap().hash_by, expected, "{hash}");
        }
    }
}
