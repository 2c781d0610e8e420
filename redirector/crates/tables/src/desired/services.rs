//! Desired entries of VIPs and services.

use std::collections::{BTreeSet, HashMap, HashSet};

use redirector_config::{
    Advertise, Config, DefaultAction, DownAction, Echo, HashBy, Mode, PortRange, Prefix, Protocol, Scheduler,
    ServiceConfig,
};
use redirector_ebpf::flow_hash::hash_by;
use redirector_ebpf::tables::names::kind as name_kind;
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::service::{CANARY_CLIENTS, echo, option, tracking, unmatched};
use redirector_ebpf::tables::{Service, ServiceKey, Vip};
use redirector_policy::backend::catalog::{Canary, PoolId, ServiceId};
use redirector_policy::backend::overlay::Overlay;
use redirector_types::time::Time;

use super::{CompileError, DesiredTables, Links, protocol_number};
use crate::address::address;
use crate::flows::TableNeeds;

/// Returns the addresses of this host that VIPs cover. The host gets their packets.
pub fn own_addresses(config: &Config, links: &Links) -> BTreeSet<Prefix> {
    let addresses = links.values().filter(|link| link.is_reachable).flat_map(|link| &link.addresses);
    let covered = addresses.filter(|address| config.vips.iter().any(|vip| vip.address.contains(**address)));
    covered.map(|address| Prefix::around(*address, u8::MAX)).collect()
}

impl DesiredTables {
    /// Replaces the overlay, and applies it to the services. Returns the one before.
    pub fn set_overlay(&mut self, overlay: Overlay) -> Overlay {
        for service in self.services.values_mut().chain(self.ranges.values_mut()) {
            let Some(own) = self.service_pools.get(&service.id) else { continue };
            let id = ServiceId(service.id);
            service.pool = *self.backups.get(own).filter(|_| overlay.on_backup.contains(&id)).unwrap_or(own);
            service.tracking &= !tracking::HAS_OVERRIDE;
            if overlay.pool_overrides.contains_key(&id) {
                service.tracking |= tracking::HAS_OVERRIDE;
            }
            service.options &= !option::SCHEDULED;
            service.tracking &= !tracking::SPREAD;
            if self.scheduled.contains(&service.id) || overlay.scheduled.contains(&id) {
                service.options |= option::SCHEDULED;
                service.tracking |= if self.spread.contains(&service.id) { tracking::SPREAD } else { 0 };
            }
        }
        std::mem::replace(&mut self.overlay, overlay)
    }

    /// Takes over the overlay of the tables that these replace.
    pub fn inherit_overlay(&mut self, before: &Self, now: Time) {
        self.set_overlay(before.overlay.carry_over(&before.catalog, &self.catalog, now));
    }

    /// Returns the pools that may have open flows of a service: that of its untracked flows, and that of its last canary.
    pub fn pools_with_flows(&self, service: u16) -> impl Iterator<Item = u16> {
        let pools = match self.overlay.pool_overrides.get(&ServiceId(service)) {
            Some(pool_override) => [pool_override.previous_pool, pool_override.canary_pool],
            None => [self.service_pools.get(&service).copied().unwrap_or(0), 0],
        };
        pools.into_iter().filter(|pool| *pool != 0)
    }

    /// Returns the VIPs that this host has as addresses, without the agent having added them.
    pub fn vips_taken_by_host(&self, config: &Config) -> impl Iterator<Item = Prefix> {
        let vips = config.vips.iter().map(|vip| vip.address);
        vips.filter(|vip| self.vips.get(vip).is_some_and(|entry| entry.id == 0))
    }

    /// Returns the entries of all services: one for each single port, and one for each prefix of a port range.
    pub fn service_entries(&self) -> impl Iterator<Item = &Service> {
        self.services.values().chain(self.ranges.values())
    }

    /// Returns by which parts of a flow each service chooses backends, if not by all.
    pub fn hash_by(&self) -> HashMap<u16, u8> {
        let services = self.service_entries().map(|service| (service.id, service.hash_by));
        services.filter(|(_, by)| *by != hash_by::FLOW).collect()
    }

    /// Returns the services whose flows share slots, by id.
    pub fn services_with_shared_slots(&self) -> HashMap<u16, Service> {
        let services = self.service_entries();
        services.filter(|service| service.has(option::SHARED_SLOT)).map(|service| (service.id, *service)).collect()
    }

    pub(super) fn add_vips(&mut self, config: &Config, links: &Links) -> Result<(), CompileError> {
        let is_range = |range: &PortRange| range.first != range.last;
        let with_ranges = config.services.iter().filter(|service| service.ports.iter().any(is_range));
        let with_ranges: HashSet<Prefix> = with_ranges.map(|service| service.vip).collect();
        for vip in &config.vips {
            let id = self.registry.assign(name_kind::VIP, &vip.address.to_string(), config.map_sizes.vips)?;
            let vip_entry = Vip {
                id,
                ranges: u8::from(with_ranges.contains(&vip.address)),
                unmatched: match vip.default_action {
                    DefaultAction::Drop => unmatched::DROP,
                    DefaultAction::Reject => unmatched::REJECT,
                    DefaultAction::Pass => unmatched::PASS,
                },
                echo: match vip.icmp_echo {
                    Echo::Answer => echo::ANSWER,
                    Echo::Pass => echo::PASS,
                    Echo::Drop => echo::DROP,
                },
                // A controller may put a backend on this node while its agent is away. XDP would balance the packets
                // for that backend a second time.
                is_local: u8::from(vip.is_managed),
            };
            self.vips.insert(vip.address, vip_entry);
        }
        self.vips.extend(own_addresses(config, links).into_iter().map(|address| (address, Vip::default())));
        Ok(())
    }

    /// Adds the services. Their VIPs and pools must have been added before.
    pub(super) fn add_services(&mut self, config: &Config) -> Result<(), CompileError> {
        let with_snat: HashSet<&String> = config.snat_services().map(|service| &service.name).collect();
        let snat_pools = config.pools.iter().filter(|pool| pool.mode == Mode::Snat);
        let snat_pools: HashSet<&String> = snat_pools.map(|pool| &pool.name).collect();
        let scheduled: HashSet<&String> = config.scheduled_services().map(|service| &service.name).collect();
        let held: HashSet<_> =
            config.vips.iter().filter(|vip| vip.advertise == Advertise::Arp).map(|vip| vip.address).collect();
        for service in &config.services {
            // The validation of the configuration ensures that VIP and pool exist.
            let (Some(vip), Some(pool)) =
                (self.vips.get(&service.vip).copied(), self.registry.id(name_kind::POOL, &service.pool))
            else {
                continue;
            };
            // The host has got the VIP as its own address, whose packets must reach the kernel. A new configuration is
            // refused for that, and `status` reports it for a running one.
            if vip.id == 0 {
                continue;
            }
            let id = self.registry.assign(name_kind::SERVICE, &service.name, config.map_sizes.service_ids())? as u16;
            // Idle connections can be reset only if they are tracked, so such a pool makes its TCP services stateful.
            let rules = self.pools.get(&(pool as u16)).map(|pool| pool.rules);
            let needs_resets = rules.is_some_and(|rules| rules.has_one_active || rules.on_down == DownAction::Reset);
            let is_scheduled = scheduled.contains(&service.name);
            self.scheduled.extend(is_scheduled.then_some(id));
            let is_spread = config.node.local_clients || !held.contains(&service.vip);
            self.spread.extend(is_spread.then_some(id));
            let spread = if is_scheduled && is_spread { tracking::SPREAD } else { 0 };
            let is_stateful = service.stateful || is_scheduled || (needs_resets && service.protocol == Protocol::Tcp);
            let snat_options = if with_snat.contains(&service.name) { snat_options(service) } else { 0 };
            let has_bindings = snat_pools.contains(&service.pool) && service.scheduler != Scheduler::PerDatagram;
            let snat = if has_bindings { tracking::SNAT } else { 0 };
            let service_entry = Service {
                id,
                pool: pool as u16,
                class: service.priority as u8,
                tracking: if is_stateful { tracking::STATEFUL | snat | spread } else { 0 },
                options: options(service) | snat_options | if is_scheduled { option::SCHEDULED } else { 0 },
                hash_by: match service.hash {
                    HashBy::Flow => hash_by::FLOW,
                    HashBy::Client => hash_by::CLIENT,
                    HashBy::ClientPort => hash_by::CLIENT_PORT,
                    HashBy::ServicePort => hash_by::SERVICE_PORT,
                },
            };
            self.list_clients(id.into(), &service.clients);
            if let Some(canary) = &service.canary
                && let Some(pool) = self.registry.id(name_kind::POOL, &canary.pool)
            {
                self.canaries.insert(id, Canary { pool: PoolId(pool as u16), share: canary.share.0 });
                self.list_clients(u32::from(id) | CANARY_CLIENTS, &canary.clients);
            }
            self.service_pools.insert(id, service_entry.pool);
            self.add_ports(vip.id, service, service_entry);
        }
        self.add_port_shares(config);
        Ok(())
    }

    /// Adds a service's entry under each of its ports and port ranges.
    fn add_ports(&mut self, vip: u32, service: &ServiceConfig, service_entry: Service) {
        let key =
            |port: u16| ServiceKey { vip, protocol: protocol_number(service.protocol), pad: 0, port: port.to_be() };
        if matches!(service.protocol, Protocol::Icmp) {
            self.services.insert(key(0), service_entry);
            return;
        }
        for &range in &service.ports {
            if range.first == range.last {
                self.services.insert(key(range.first), service_entry);
                continue;
            }
            for (port, bits) in port_prefixes(range) {
                self.ranges.insert((key(port), 48 + bits), service_entry);
            }
        }
    }

    /// Sets which port tables must exist.
    pub(super) fn set_table_needs(&mut self, config: &Config) {
        // A service may still have flows in a pool that it no longer uses, so its present pool does not decide.
        let has_snat = self.paths.values().any(|path| path.kind == kind::SNAT);
        let needs_ports = |protocol| has_snat && config.services.iter().any(|service| service.protocol == protocol);
        self.table_needs = TableNeeds { tcp_ports: needs_ports(Protocol::Tcp), udp_ports: needs_ports(Protocol::Udp) };
    }

    /// Adds prefixes to a numbered list. The number is the first 32 bits of the key, so it adds to the prefix length.
    pub(super) fn list_clients(&mut self, list: u32, clients: &[Prefix]) {
        self.clients.extend(clients.iter().map(|prefix| {
            let [a, b, c, d] = address(prefix.address()).words;
            ((u32::BITS + u32::from(prefix.length()), [list, a, b, c, d]), u8::from(prefix.address().is_ipv6()))
        }));
    }
}

fn options(service: &ServiceConfig) -> u8 {
    let dscp = if service.priority_from_dscp { option::DSCP } else { 0 };
    let scheduler = match service.scheduler {
        Scheduler::Hash => 0,
        Scheduler::RoundRobin => option::ROUND_ROBIN,
        Scheduler::LeastConnections => option::LEAST_CONNECTIONS,
        Scheduler::PerDatagram => option::PER_DATAGRAM,
    };
    dscp | scheduler | if service.clients.is_empty() { 0 } else { option::RESTRICTED }
}

/// Returns the further options of a service that may use a pool in mode `snat`.
fn snat_options(service: &ServiceConfig) -> u8 {
    let one_reply = if service.one_reply { option::ONE_REPLY } else { 0 };
    one_reply | if service.hash == HashBy::Client { option::PAIRED } else { 0 }
}

/// Returns the smallest set of 16-bit port prefixes that covers a range, as (port, prefix length).
fn port_prefixes(range: PortRange) -> Vec<(u16, u32)> {
    let mut first = u32::from(range.first);
    let last = u32::from(range.last);
    let mut prefixes = Vec::new();
    while first <= last {
        let aligned = if first == 0 { 16 } else { first.trailing_zeros() };
        let fits = (last - first + 1).ilog2();
        let bits = aligned.min(fits);
        prefixes.push((first as u16, 16 - bits));
        first += 1 << bits;
    }
    prefixes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::compile_text;

    #[test]
    fn only_services_that_may_use_source_nat_get_its_options() {
        for (keys, expected) in [
            ("ports = 53, pool = 'snat'", option::ONE_REPLY),
            ("ports = 53, pool = 'snat', one_reply = false, hash = 'client-port'", 0),
            ("ports = 69, pool = 'snat', hash = 'client'", option::PAIRED),
            ("ports = 53, pool = 'backed', hash = 'client'", option::ONE_REPLY | option::PAIRED),
            ("ports = 53, pool = 'direct', hash = 'client'", 0),
        ] {
            let text = format!(
                "node = {{ name = 'n1' }}
                 interface = [{{ name = 'eth0' }}]
                 member = [{{ name = 'n1', address = '192.0.2.1', interface = 'eth0', source = '192.0.2.101' }}]
                 vip = [{{ address = '192.0.2.10' }}]
                 service = [{{ name = 'one', vip = '192.0.2.10', protocol = 'udp', {keys} }}]
                 pool = [
                     {{ name = 'snat', mode = 'snat' }}, {{ name = 'backed', backup = 'snat' }}, {{ name = 'direct' }},
                 ]"
            );
            let desired = compile_text(&text);
            let options: Vec<u8> = desired.services.values().map(|service| service.options).collect();
            assert_eq!(options, [expected], "{keys}");
        }
    }
}
