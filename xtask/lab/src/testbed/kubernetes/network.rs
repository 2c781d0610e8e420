//! The network of the pods. Those of worker N are in 198.18.N.0/24 and fd18:N::/64, on a bridge.

use std::net::IpAddr;

use anyhow::Result;
use serde_json::json;

use super::Kubernetes;
use crate::testbed::Role;

/// The device that connects the pods of a worker.
pub(crate) const POD_BRIDGE: &str = "cni0";
/// The VXLAN device of a worker.
pub(crate) const TUNNEL: &str = "flannel.1";

/// It leaves room for the headers of VXLAN.
const POD_MTU: u32 = 1450;

/// How packets get from a worker to the pods of another one.
#[derive(Clone, Copy, Debug)]
pub enum PodNetwork {
    /// As in most clusters: kube-proxy in mode `iptables`, over a VXLAN device with the routes and the MTU of Flannel.
    Vxlan,
    /// kube-proxy in mode `nftables`, over plain routes.
    Routed,
}

impl PodNetwork {
    pub(super) fn proxy_mode(self) -> &'static str {
        match self {
            Self::Vxlan => "iptables",
            Self::Routed => "nftables",
        }
    }
}

impl Kubernetes {
    /// Does what the daemon of a CNI plugin does when it starts. A second call restores what is missing.
    pub fn start_cni(&self, worker: &str) -> Result<()> {
        let own: u8 = worker.trim_start_matches('n').parse()?;
        let peers = (1..=self.lab.topology().nodes).filter(|number| *number != own);
        let script: String = match self.pod_network {
            PodNetwork::Vxlan => [create_tunnel(own)].into_iter().chain(peers.map(route_through_tunnel)).collect(),
            PodNetwork::Routed => peers.map(route_directly).collect(),
        };
        self.lab.host(worker)?.feed("sh", "dash", &["-e"], &script)?;

        let ranges = json!([[{ "subnet": format!("198.18.{own}.0/24") }], [{ "subnet": format!("fd18:{own}::/64") }]]);
        let bridge = json!({
            "type": "bridge",
            "bridge": POD_BRIDGE,
            "mtu": POD_MTU,
            "isDefaultGateway": true,
            "hairpinMode": true,
            "ipam": { "type": "host-local", "ranges": ranges },
        });
        let network = json!({ "cniVersion": "1.0.0", "name": "lab", "plugins": [bridge] });
        self.write_to_disk(worker, "var/lib/cni/lab.d/lab.conflist", &network.to_string())
    }
}

/// Returns the worker that has this address in the VXLAN network. With policy `Cluster`, it gives that to connections.
pub fn translating_worker(snat_address: IpAddr) -> String {
    match snat_address {
        IpAddr::V4(address) => format!("n{}", address.octets()[2]),
        IpAddr::V6(address) => format!("n{:x}", address.segments()[1]),
    }
}

fn tunnel_mac(worker: u8) -> String {
    format!("02:00:00:18:00:{worker:02x}")
}

fn create_tunnel(own: u8) -> String {
    let mac = tunnel_mac(own);
    let vxlan = format!("vxlan id 1 local {} dev eth0 dstport 8472 nolearning", Role::Node(own).v4());
    format!(
        "[ -e /proc/sys/net/ipv4/conf/{TUNNEL} ] || ip link add {TUNNEL} address {mac} type {vxlan}
         ip link set {TUNNEL} mtu {POD_MTU} up
         ip address replace 198.18.{own}.0/32 dev {TUNNEL}
         ip address replace fd18:{own}::ffff/128 dev {TUNNEL} nodad noprefixroute\n"
    )
}

fn route_through_tunnel(peer: u8) -> String {
    let mac = tunnel_mac(peer);
    let underlay = Role::Node(peer).v4();
    format!(
        "bridge fdb replace {mac} dev {TUNNEL} dst {underlay}
         ip neighbour replace 198.18.{peer}.0 lladdr {mac} dev {TUNNEL}
         ip neighbour replace fd18:{peer}::ffff lladdr {mac} dev {TUNNEL}
         ip route replace 198.18.{peer}.0/24 via 198.18.{peer}.0 dev {TUNNEL} onlink
         ip route replace fd18:{peer}::/64 via fd18:{peer}::ffff dev {TUNNEL} onlink\n"
    )
}

fn route_directly(peer: u8) -> String {
    let [v4, v6] = Role::Node(peer).addresses();
    format!("ip route replace 198.18.{peer}.0/24 via {v4}\nip route replace fd18:{peer}::/64 via {v6}\n")
}
