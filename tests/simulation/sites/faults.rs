//! What is broken in a site, for the checks of `status`.

use super::{Health, Kind, ServerId, Site};
use crate::status::Faults;

impl Site {
    /// Checks what `status` says on all nodes.
    pub(super) fn check_problems(&mut self) {
        let faults = self.faults();
        self.world.check_status(&faults);
    }

    fn faults(&self) -> Faults {
        let mut faults = self.world.node_faults();
        // The host of a removed node stays in the world until a new one replaces it.
        for removed in self.world.nodes().skip(self.layout.nodes.into()) {
            faults.broken.remove(&format!("n{removed}"));
            faults.affected.insert(format!("n{removed}"));
        }
        if self.running_hosts().any(|host| host.seen.members.values().any(|member| member.draining)) {
            faults.affected.insert("cluster".to_owned());
        }
        faults.affected.extend(self.world.segment.foreign_host.as_ref().map(|host| host.vip.to_string()));
        self.add_hardware_faults(&mut faults);
        self.add_server_faults(&mut faults);
        self.add_service_faults(&mut faults);
        faults
    }

    fn add_hardware_faults(&self, faults: &mut Faults) {
        for host in &self.world.hosts {
            if let Some(server) = host.lost_server {
                faults.affected.extend([format!("n{}", host.id), format!("b{server}"), "cluster".to_owned()]);
            }
            let Some(hardware) = host.plane.as_ref().map(|plane| &plane.hardware) else { continue };
            if !hardware.bad_metrics.is_empty() {
                // The slots that it gives away may have no second owner left.
                faults.affected.insert("cluster".to_owned());
                faults.broken.insert(format!("n{}", host.id));
            } else if hardware.flood_percent > 0 {
                faults.affected.insert(format!("n{}", host.id));
            }
        }
        for pool in self.layout.pools.iter().filter(|_| self.fabrics.has_fault()) {
            faults.affected.insert(pool.name.clone());
            faults.affected.extend(pool.servers.iter().map(|server| format!("b{server}")));
        }
    }

    fn add_server_faults(&self, faults: &mut Faults) {
        // A partition also fails the checks of the server on the other node, so repeated ones make it flap.
        if self.layout.has_servers_on_nodes() && !self.world.network.cuts.is_empty() {
            faults.affected.extend(self.world.nodes().map(|node| format!("b{node}")));
        }
        for server in self.servers.faulty() {
            let node = format!("n{server}");
            let has_failed_with_node = self.layout.has_servers_on_nodes() && faults.broken.contains(&node);
            if self.layout.kind == Kind::Floating {
                faults.broken.insert(node);
            } else if !has_failed_with_node && self.is_missed(server) {
                faults.broken.insert(format!("b{server}"));
            } else {
                faults.affected.insert(format!("b{server}"));
            }
        }
    }

    fn add_service_faults(&self, faults: &mut Faults) {
        for (index, service) in self.layout.services.iter().enumerate() {
            let servers = &self.layout.pools[service.pool].servers;
            if self.healthy_servers(&self.layout, index).is_empty() {
                faults.broken.insert(service.name.clone());
                faults.affected.insert(self.layout.vip().to_string());
            } else if servers.iter().any(|server| self.servers.health(*server) != Health::Up) {
                faults.affected.insert(service.name.clone());
            }
        }
    }

    /// Returns whether a service would use a server, if that passed its checks.
    fn is_missed(&self, server: ServerId) -> bool {
        let health = self.servers.health(server);
        self.layout.services.iter().enumerate().any(|(index, service)| {
            let pool = &self.layout.pools[service.pool];
            let has_other_role =
                health == Health::FailsProbe && (self.layout.kind == Kind::Database || pool.selects_role());
            !has_other_role && !health.passes(index) && pool.active().contains(&server)
        })
    }
}
