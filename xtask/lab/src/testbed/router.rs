//! A router between the shared segment of a switched lab and its backends or its client.
//!
//! ```text
//!   c1   n1 .. nN                 b1 .. bB
//!    |    |     |                  |     |
//!   =+====+=====+= br0 ─ router ─ =+=====+= br1
//! ```

use std::net::IpAddr;

use anyhow::{Result, ensure};

use super::{Fabric, Lab, Role, VIPS6, network};

impl Lab {
    /// Makes the host `bridge` the default router of all nodes and backends.
    pub(super) fn add_default_router(&self) -> Result<()> {
        let near = Role::Fabric.addresses();
        let router = self.role(Role::Fabric);
        router.sysctl(network::ROUTER)?;
        // A bridge without an address of its own takes the lowest one of its ports, which may change.
        router.ip(&[format!("link set br0 address {}", Role::Fabric.mac())])?;
        router.ip(&add_addresses(near, "br0"))?;
        let hosts = [self.nodes(), self.backends()].concat();
        hosts.iter().try_for_each(|host| self.host(host)?.ip(&near.map(default_route)))
    }

    /// Moves the client to a subnet of its own. The host `bridge` becomes the default router of all hosts.
    pub(crate) fn move_client_behind_router(&self) -> Result<()> {
        ensure!(self.topology.fabric == Fabric::Switched, "the client of a routed lab is behind a router already");
        self.add_default_router()?;
        let far = Role::Fabric.addresses_behind_router();
        let router = self.role(Role::Fabric);
        router.ip(&["link set c1 nomaster"])?;
        router.ip(&add_addresses(far, "c1"))?;

        let client = self.client();
        client.ip(&[&format!("route delete {VIPS6}"), "address flush dev eth0 scope global"])?;
        client.ip(&add_addresses(Role::Client.addresses_behind_router(), "eth0"))?;
        client.ip(&far.map(default_route))?;
        for backend in self.backends() {
            self.host(&backend)?.ip(&["route delete 10.77.3.0/24", "route delete fd77::3:0/112"])?;
        }
        Ok(())
    }

    /// Moves all backends to a subnet of their own, with [`Role::addresses_behind_router`]. The host `bridge` becomes the
    /// default router of backends and nodes.
    pub fn move_backends_behind_router(&self) -> Result<()> {
        ensure!(self.topology.fabric == Fabric::Switched, "the backends of a routed lab are behind a router already");
        let near = Role::Fabric.addresses();
        let far = Role::Fabric.addresses_behind_router();
        let router = self.role(Role::Fabric);
        router.sysctl(network::ROUTER)?;
        router.ip(&["link add br1 up type bridge mcast_snooping 0"])?;
        for number in 1..=self.topology.backends {
            let role = Role::Backend(number);
            let backend = self.role(role);
            router.ip(&[format!("link set {} master br1", backend.name())])?;
            backend.ip(&["address flush dev eth0 scope global", "route delete fd77::3:0/112"])?;
            backend.ip(&add_addresses(role.addresses_behind_router(), "eth0"))?;
            backend.ip(&far.map(default_route))?;
        }
        router.ip(&add_addresses(near, "br0"))?;
        router.ip(&add_addresses(far, "br1"))?;
        self.nodes().iter().try_for_each(|node| self.host(node)?.ip(&near.map(default_route)))
    }
}

pub(super) fn default_route(router: IpAddr) -> String {
    format!("route replace default via {router}")
}

pub(super) fn add_addresses([v4, v6]: [IpAddr; 2], device: &str) -> [String; 2] {
    [format!("address replace {v4}/16 dev {device}"), format!("address replace {v6}/64 dev {device} nodad")]
}
