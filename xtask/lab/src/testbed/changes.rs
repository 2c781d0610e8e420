//! Changes of a host's network, and of the switch. [`Lab::heal`] does not undo them.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use redirector_base::net::arp_nd::packet::announcement;
use redirector_base::net::interface;
use redirector_base::net::packet_socket::PacketSocket;

use super::stub::Stub;
use super::{Lab, Role, Topology, network, offload};

impl Lab {
    /// Deletes a node's `eth0`.
    pub fn delete_link(&self, node: &str) -> Result<()> {
        self.role(self.node(node)?).ip(&["link delete eth0"])
    }

    /// Creates a node's `eth0` again, with its addresses.
    pub fn create_link(&self, node: &str) -> Result<()> {
        let role = self.node(node)?;
        let topology = Topology { between: false, ..self.topology.clone() };
        let fabric = self.role(Role::Fabric);
        let stub = Stub::pass()?;
        fabric.ip(&network::fabric_end(&topology, role))?;
        fabric.run(|| stub.attach(node).and_then(|()| offload::disable(node)))??;
        self.role(role).run(|| offload::disable("eth0"))??;
        self.role(role).ip(&network::host_end(&topology, role))
    }

    /// Makes a node's `eth0` a port of the new bridge `br0`, and moves its addresses there.
    pub fn join_bridge(&self, node: &str) -> Result<()> {
        let role = self.node(node)?;
        let [v4, v6] = role.addresses();
        self.role(role).ip(&[
            &format!("link add br0 mtu {} type bridge mcast_snooping 0", self.topology.mtu),
            "link set eth0 master br0",
            &format!("address add {v4}/16 dev br0"),
            &format!("address add {v6}/64 dev br0 nodad"),
            "address flush dev eth0 scope global",
            "link set br0 up",
        ])
    }

    /// Undoes [`Lab::join_bridge`].
    pub(crate) fn leave_bridge(&self, node: &str) -> Result<()> {
        let role = self.node(node)?;
        let topology = Topology { between: false, ..self.topology.clone() };
        self.role(role).ip(&[vec!["link delete br0".to_owned()], network::host_end(&topology, role)].concat())
    }

    /// Replaces a node's `eth0` by a bond of that name with two members. `mode` has its options, as `ip link` takes them.
    /// Returns the switch's ends of the members.
    pub fn create_bond(&self, node: &str, mode: &str) -> Result<[String; 2]> {
        let role = self.node(node)?;
        let mtu = self.topology.mtu;
        let switch = self.role(Role::Fabric);
        let host = self.role(role);
        let stub = Stub::pass()?;
        let ports = [0, 1].map(|number| format!("{node}m{number}"));
        host.ip(&["link delete eth0"])?;
        for port in &ports {
            // Fails for the first bond.
            let _ = switch.ip(&[format!("link delete {port}")]);
            switch.ip(&[format!(
                "link add {port} mtu {mtu} type veth peer name {port} mtu {mtu} netns {}",
                host.namespace()
            )])?;
            switch.run(|| stub.attach(port).and_then(|()| offload::disable(port)))??;
            host.run(|| offload::disable(port))??;
        }
        let add = |bond: &str| format!("link add {bond} mtu {mtu} type bond miimon 100 mode {mode}");
        let join = |controller: &str| ports.clone().map(|port| format!("link set {port} master {controller}"));
        let mut controller = "br0";
        if mode.starts_with("802.3ad") {
            switch.ip(&[add(node), format!("link set {node} master br0 up")])?;
            controller = node;
        }
        let up = ports.clone().map(|port| format!("link set {port} up"));
        switch.ip(&[join(controller), up].concat())?;
        host.ip(&[&[add("eth0")][..], &join("eth0"), &network::host_end(&self.topology, role)].concat())?;
        Ok(ports)
    }

    /// Lets the client tell a node by an ARP reply that it has a backend's address.
    pub fn forge_arp_reply(&self, node: &str, backend: Role) -> Result<()> {
        let mut frames = announcement(IpAddr::V4(backend.v4()), Role::Client.mac_bytes(), false).split_off(1);
        frames[0][..6].copy_from_slice(&self.node(node)?.mac_bytes());
        self.client().run(|| {
            ensure!(PacketSocket::open(interface::index("eth0")?)?.send(&mut frames) == 1, "cannot send the reply");
            Ok(())
        })?
    }

    /// Lets a host announce an address at a MAC address that no host has. So packets for it are lost, and get no reset.
    pub(crate) fn announce_from(&self, host: Role, address: IpAddr) -> Result<()> {
        let mut frames = announcement(address, [0x02, 0, 0, 0x77, 0x99, 0x98], false);
        self.role(host).run(|| {
            let sent = PacketSocket::open(interface::index("eth0")?)?.send(&mut frames);
            ensure!(sent > 0, "cannot announce {address}");
            Ok(())
        })?
    }

    /// Lets the switch send multicast frames only to members. It asks for them every second.
    pub fn start_snooping(&self) -> Result<()> {
        let times = "mcast_startup_query_interval 100 mcast_query_interval 100 mcast_query_response_interval 50 \
                     mcast_last_member_interval 20";
        self.role(Role::Fabric).ip(&[
            format!("link set br0 type bridge {times}"),
            "link set br0 type bridge mcast_snooping 1 mcast_querier 1".to_owned(),
        ])
    }

    /// Lets the switch send multicast frames to all hosts again.
    pub fn stop_snooping(&self) -> Result<()> {
        self.role(Role::Fabric).ip(&["link set br0 type bridge mcast_snooping 0 mcast_querier 0"])
    }
}
