//! Builds the [`Catalog`]: the view of services, pools and backends on which the backend policy decides.

use std::collections::HashMap;
use std::sync::Arc;

use redirector_config::Protocol;
use redirector_ebpf::tables::Backend;
use redirector_ebpf::tables::names::kind as name_kind;
use redirector_ebpf::tables::path::kind;
use redirector_policy::backend::catalog::{
    AdminState, BackendId, BackendName, BackendSpec, Catalog, Location, PoolId, PoolSpec, Server, ServiceId,
    ServiceSpec,
};

use super::DesiredTables;
use super::on_nodes::ends_at;

impl DesiredTables {
    /// Computes the catalog again, after services, pools or backends have changed.
    pub fn update_catalog(&mut self) {
        let mut catalog = Catalog::default();
        let mut admin_states = HashMap::new();
        for (&id, pool) in self.pools.iter() {
            admin_states.extend(pool.members.iter().map(|one| (one.id, AdminState::Active { weight: one.weight })));
            admin_states.extend(pool.out.iter().map(|backend| (*backend, AdminState::Out)));
            let spec = PoolSpec {
                name: self.registry.name(name_kind::POOL, id.into()).unwrap_or_default().to_owned(),
                backends: Vec::new(),
                services: Vec::new(),
                backup: self.backups.get(&id).copied().map(PoolId),
                rules: pool.rules,
            };
            catalog.pools.insert(PoolId(id), spec);
        }

        let configured = self.pool_inputs.services();
        for (id, name) in self.registry.of(name_kind::SERVICE) {
            let id = ServiceId(id as u16);
            let Some(pool) = self.service_pools.get(&id.0).copied().map(PoolId) else { continue };
            catalog.pools.entry(pool).and_modify(|pool| pool.services.push(id));
            let canary = self.canaries.get(&id.0).copied();
            let is_tcp = configured.get(name).is_some_and(|service| service.protocol == Protocol::Tcp);
            let is_stateful = configured.get(name).is_some_and(|service| service.stateful);
            let is_scheduled = self.scheduled.contains(&id.0);
            let spec = ServiceSpec { name: name.to_owned(), pool, canary, is_tcp, is_stateful, is_scheduled };
            catalog.services.insert(id, spec);
        }

        for (id, name) in self.registry.of(name_kind::BACKEND) {
            let id = BackendId(id as u16);
            let admin = match admin_states.get(&id.0) {
                Some(admin) => *admin,
                None if self.backends.contains_key(&id.0) => AdminState::Draining,
                None => AdminState::Removed,
            };
            let Some(spec) = self.backend_spec(id, name, admin) else { continue };
            if let Some(pool) = spec.pool {
                catalog.pools.entry(pool).and_modify(|pool| pool.backends.push(id));
            }
            catalog.backends.insert(id, spec);
        }
        self.catalog = Arc::new(catalog);
    }

    fn backend_spec(&self, id: BackendId, name: &str, admin: AdminState) -> Option<BackendSpec> {
        let (pool, backend) = name.split_once('/')?;
        // By name, since another pool may have got the id of a removed one.
        let pool_id = self.registry.id(name_kind::POOL, pool).map(|id| id as u16);
        let entry = self.registry.backends.get(&id.0)?;
        let path = self.registry.paths.get(&entry.paths[0]).copied().unwrap_or_default();
        Some(BackendSpec {
            name: BackendName { pool: pool.to_owned(), backend: backend.to_owned() },
            pool: pool_id.filter(|id| self.pools.contains_key(id)).map(PoolId),
            admin,
            location: self.location(entry),
            server: Server { next_hop: path.neighbour, remote: (path.remote, path.remote_port) },
        })
    }

    fn location(&self, backend: &Backend) -> Location {
        match self.registry.paths.get(&backend.paths[0]) {
            Some(path) if path.kind == kind::NODE => Location::Peer,
            Some(path) if path.kind == kind::SNAT && self.peers.values().any(|peer| ends_at(path, peer)) => {
                Location::Peer
            }
            Some(path) if path.is_translated() => Location::BehindNat,
            _ => Location::Direct,
        }
    }
}
