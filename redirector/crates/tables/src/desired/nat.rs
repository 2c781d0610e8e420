//! The reverse translation of mode `nat`: maps a backend's address and port to the VIP and port that its replies get
//! as their *source*.

use std::collections::HashMap;

use redirector_config::{Config, Mode};
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::{NatKey, NatSource, names};

use super::probe_target::services_by_pool;
use super::{DesiredTables, protocol_number};
use crate::address::address;

impl DesiredTables {
    /// Adds a source for each port of each backend. Those of `before` stay while their backends do: open flows may use a
    /// removed backend, or one of their service's earlier pool.
    pub(super) fn add_nat_sources(&mut self, config: &Config, before: &Self) {
        self.nat_sources.clone_from(&before.nat_sources);
        self.remove_unused_nat_sources();
        let mut pools = config.pools.iter().filter(|pool| pool.mode == Mode::Nat).peekable();
        let services = if pools.peek().is_some() { services_by_pool(config) } else { HashMap::new() };
        for pool in pools {
            for backend in &pool.backends {
                let Some(id) = self.backend_id(&pool.name, &backend.name) else { continue };
                for service in services.get(pool.name.as_str()).into_iter().flatten() {
                    let service_id = self.registry.id(names::kind::SERVICE, &service.name).unwrap_or(0) as u16;
                    for port in service.ports.iter().flat_map(|range| range.first..=range.last) {
                        let key = NatKey {
                            address: address(backend.address),
                            port: backend.port.unwrap_or(port).to_be(),
                            protocol: protocol_number(service.protocol),
                            v6: backend.address.is_ipv6().into(),
                        };
                        let vip = address(service.vip.address());
                        let source = NatSource { vip, port: port.to_be(), backend: id, service: service_id, pad: 0 };
                        self.nat_sources.insert(key, source);
                    }
                }
            }
        }
        self.node.has_nat = u8::from(!self.nat_sources.is_empty());
    }

    /// Removes the sources whose backends are gone, or have another address or port.
    pub fn remove_unused_nat_sources(&mut self) {
        self.nat_sources.retain(|key, source| {
            self.registry.first_path(source.backend).is_some_and(|path| {
                let port = if path.remote_port == 0 { source.port } else { path.remote_port };
                path.kind == kind::NAT && (path.remote, port) == (key.address, key.port)
            })
        });
    }
}
