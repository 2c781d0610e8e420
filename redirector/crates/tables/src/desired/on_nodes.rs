//! Paths and VIP settings for backends that run on the load balancer's own nodes.
//!
//! A frame for a backend on a peer carries a [mark](redirector_ebpf::pipeline::mark), so that the peer's XDP program
//! does not balance it again. *Managed* VIPs belong to a controller, such as the one for Kubernetes.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use redirector_config::{Advertise, Config, Mode, PoolConfig, Prefix, ServiceConfig};
use redirector_ebpf::tables::names::kind as name_kind;
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::{Backend, Path};
use redirector_policy::backend::BackendId;
use redirector_types::node::NodeId;

use super::local_clients::XDP_END;
use super::{CompileError, DesiredTables};

/// Returns whether a backend's path ends at the node to which the path `to_peer` leads.
pub(super) fn ends_at(path: &Path, to_peer: &Path) -> bool {
    // Across routers, a peer shares its next hop with other hosts.
    let may_end_on_node = path.kind == kind::NODE || (path.kind == kind::SNAT && to_peer.kind != kind::HOP);
    may_end_on_node && path.neighbour == to_peer.neighbour
}

impl DesiredTables {
    /// Lists the attached interfaces and their VLANs, if the agent may put an IPv4 VIP on `lo`.
    pub(super) fn set_arp_interfaces(&mut self, config: &Config) {
        let floating = config.vips.iter().filter(|vip| vip.advertise == Advertise::Floating).map(|vip| vip.address);
        if floating.chain(self.local_vips()).any(|vip| vip.address().is_ipv4()) {
            self.arp_interfaces = self.host_interfaces.keys().cloned().collect();
        }
    }

    pub(super) fn set_starting_peers(&mut self, before: &Self) {
        let is_starting = |id: &NodeId| before.starting_peers.contains(id) || before.pool_inputs.lacks_member(*id);
        self.starting_peers = self.peers.keys().copied().filter(is_starting).collect();
    }

    /// Returns the peers that get the packets of these services without a mark, since they have no data plane to remove it
    /// yet. This is safe only for managed VIPs: a new member learns those after its first heartbeat, but would balance the
    /// packets of configured VIPs a second time.
    pub(super) fn unmarked_peers(&self, services: &[&ServiceConfig]) -> BTreeSet<NodeId> {
        let is_managed = services.iter().any(|service| self.managed_vips.contains(&service.vip));
        if is_managed { self.starting_peers.clone() } else { BTreeSet::new() }
    }

    /// Stops balancing the managed VIPs. A removed node gets unmarked packets from its former peers, and would send
    /// them back until its data plane is unloaded.
    pub(super) fn pass_managed_vips(&mut self) {
        self.passes_managed_vips = true;
        self.vips.retain(|address, vip| vip.id == 0 || !self.managed_vips.contains(address));
    }

    /// Gives removed backends a path without a mark once their node has left the cluster. They may still have connections,
    /// and a host without a data plane drops marked frames.
    pub(super) fn unmark_paths_to_former_members(&mut self, config: &Config) -> Result<(), CompileError> {
        let removed: Vec<(u16, Backend)> = self.removed_backends().map(|(id, backend)| (id, *backend)).collect();
        for (id, mut backend) in removed {
            let Some(path) = self.registry.paths.get(&backend.paths[0]).copied() else { continue };
            if path.kind != kind::NODE || self.peers.values().any(|peer| ends_at(&path, peer)) {
                continue;
            }
            let Some(name) = self.registry.name(name_kind::PATH, backend.paths[0].into()).map(str::to_owned) else {
                continue;
            };
            backend.paths[0] =
                self.registry.assign_path(&name, &Path { kind: kind::L2, ..path }, config.map_sizes.path_ids())?;
            Arc::make_mut(&mut self.registry.backends).insert(id, backend);
        }
        Ok(())
    }

    /// Returns the path to the backend with this address, and the name of its interface, if it runs on a node.
    pub(super) fn path_to_node<'a>(
        &self,
        config: &'a Config,
        pool: &PoolConfig,
        backend: IpAddr,
        unmarked_peers: &BTreeSet<NodeId>,
    ) -> Result<Option<(Path, &'a str)>, CompileError> {
        if pool.mode != Mode::L2 {
            return Ok(None);
        }
        if let Some(member) = config.members.iter().find(|member| member.address == backend)
            && let Some(&Path { interface, vlan, neighbour, mtu, .. }) = self.peers.get(&member.id)
        {
            let kind = if unmarked_peers.contains(&member.id) { kind::L2 } else { kind::NODE };
            let path = Path { kind, interface, vlan, neighbour, mtu, ..Path::default() };
            return Ok(Some((path, &member.interface)));
        }
        let own = config.members.iter().find(|member| member.id == config.node.id);
        let has_address =
            |name: &&String| self.host_interfaces.get(*name).is_some_and(|it| it.addresses.contains(&backend));
        let name = match (own, config.interfaces.iter().map(|interface| &interface.name).find(has_address)) {
            (Some(own), _) if own.address == backend => own.interface.as_str(),
            (Some(own), Some(_)) => return Err(CompileError::NotMemberAddress { backend, member: own.address }),
            (None, Some(name)) => name,
            (_, None) => return Ok(None),
        };
        let (interface, _) = self.interface(name)?;
        Ok(Some((Path { kind: kind::LOCAL, interface, ..Path::default() }, name)))
    }

    /// Sets `is_local` on the VIPs that a backend on this node may serve, even a removed one or one in a previous pool.
    /// Returns the names of these services.
    pub(super) fn mark_local_vips<'a>(&mut self, config: &'a Config, before: &Self) -> HashSet<&'a str> {
        let mut services = HashSet::new();
        let registry = &self.registry;
        let paths: HashSet<u16> =
            registry.paths.iter().filter(|(_, path)| path.kind == kind::LOCAL).map(|(id, _)| *id).collect();
        if paths.is_empty() {
            return services;
        }
        let local = registry.backends.values().filter(|backend| paths.contains(&backend.paths[0]));
        let pools: HashSet<u16> = local.map(|backend| backend.pool).collect();
        for service in &config.services {
            let Some(id) = registry.id(name_kind::SERVICE, &service.name).map(|id| id as u16) else { continue };
            let own = self.service_pools.get(&id).copied();
            let backup = own.and_then(|own| self.backups.get(&own).copied());
            let canary = self.canaries.get(&id).map(|canary| canary.pool.0);
            let mut used = [own, backup, canary].into_iter().flatten().chain(before.pools_with_flows(id));
            if used.any(|pool| pools.contains(&pool))
                && let Some(vip) = self.vips.get_mut(&service.vip)
            {
                vip.is_local = 1;
                services.insert(service.name.as_str());
            }
        }
        services
    }

    /// Returns the backends that run on a peer.
    pub fn backends_on(&self, peer: NodeId) -> impl Iterator<Item = BackendId> {
        let to_peer = self.peers.get(&peer);
        let ends_there = move |path: &Path| to_peer.is_some_and(|to_peer| ends_at(path, to_peer));
        let there = self.backends.iter().filter(move |(_, it)| self.paths.get(&it.paths[0]).is_some_and(ends_there));
        there.map(|(id, _)| BackendId(*id))
    }

    /// Returns whether a backend runs on this node, or on one of these peers.
    pub fn runs_here_or_on(&self, backend: BackendId, peers: &[NodeId]) -> bool {
        let Some(path) = self.backends.get(&backend.0).and_then(|it| self.paths.get(&it.paths[0])) else {
            return false;
        };
        path.kind == kind::LOCAL || peers.iter().filter_map(|id| self.peers.get(id)).any(|peer| ends_at(path, peer))
    }

    /// Returns the backends that run on this node.
    pub fn own_backends(&self) -> impl Iterator<Item = BackendId> {
        let ends_here = |path: &Path| path.kind == kind::LOCAL;
        let here = self.backends.iter().filter(move |(_, it)| self.paths.get(&it.paths[0]).is_some_and(ends_here));
        here.map(|(id, _)| BackendId(*id))
    }

    /// Returns the names of the pools with a backend on this node, also a removed one.
    pub fn local_pools(&self) -> impl Iterator<Item = &str> {
        let veth = self.interface_id(XDP_END);
        let ends_here = move |path: &Path| path.kind == kind::LOCAL || Some(path.interface) == veth;
        let is_local = move |backend: &&Backend| self.registry.paths.get(&backend.paths[0]).is_some_and(ends_here);
        let local = self.registry.backends.values().filter(is_local);
        local.map(|backend| self.registry.name(name_kind::POOL, backend.pool.into()).unwrap_or_default())
    }

    /// Returns the interfaces at which packets arrive from this node's own IPv4 addresses, with their indices: the checks
    /// of its own backends, and the packets of local clients.
    pub(super) fn accept_local_interfaces(&self) -> BTreeMap<&str, u32> {
        let checks = self.watched.values().filter_map(|checks| checks.services.as_ref());
        let own = checks.filter(|checks| checks.host.path.kind == kind::LOCAL);
        let with_ipv4 = own.filter(|checks| checks.services.iter().any(|(_, service)| service.vip.is_ipv4()));
        let checked = with_ipv4.map(|checks| (checks.host.interface.as_str(), checks.host.ifindex));
        let of_clients = self.local_clients.iter().flat_map(|clients| &clients.interfaces);
        checked.chain(of_clients.map(|(name, index)| (name.as_str(), *index))).collect()
    }

    /// Returns the VIPs whose packets the kernel must accept.
    pub fn local_vips(&self) -> BTreeSet<Prefix> {
        let with_backend = self.vips.iter().filter(|(_, vip)| vip.is_local != 0).map(|(address, _)| address);
        // While a translation is missing, the host's own sockets would answer at a managed VIP.
        with_backend.chain(&self.passed_vips).filter(|vip| !self.managed_vips.contains(vip)).copied().collect()
    }
}
