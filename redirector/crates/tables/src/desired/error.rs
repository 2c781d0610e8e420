//! Why a valid configuration cannot run on this host.

use std::net::IpAddr;

use redirector_config::Prefix;

use super::ids::IdsExhausted;
use super::routes;

/// A valid configuration cannot run on this host.
#[derive(Debug, thiserror::Error)]
pub enum CompileError {
    #[error("interface `{0}` does not exist on this host; run `ip link` to list interfaces")]
    NoInterface(String),
    #[error("interface `{name}` does not exist on this host, which has {}: correct `name` in [[interface]]", existing.join(", "))]
    UnknownInterface { name: String, existing: Vec<String> },
    #[error("{interface} is a port of the {kind} {controller}: name {controller} in the configuration instead")]
    Port { interface: String, kind: String, controller: String },
    #[error("interface `{interface}` is in VLAN {own}, not in {vlan}: remove `vlan`, or name another interface")]
    OtherVlan { interface: String, own: u16, vlan: u16 },
    /// Two links to a node would fail together.
    #[error("two links to node {node} use the NIC of `{interface}`: remove one, or move it to another NIC")]
    SharedNic { node: String, interface: String },
    #[error("interface `{interface}` has no {family} address for the tunnel to {remote}: set `source` on the path")]
    NoSource { interface: String, family: &'static str, remote: IpAddr },
    #[error(
        "this host does not have {address}, the address of node {node}: if this is another node, correct `name` in \
         [node], otherwise the address in its [[member]]"
    )]
    NotHere { node: String, address: IpAddr },
    #[error(
        "VIP {vip} would take the packets for this host's own address {address} on {interface}: choose an unused \
         address as the VIP. If the host has that address only as a VIP, stop the program that has added it, such as \
         keepalived, or remove it from {interface}"
    )]
    OwnAddress { vip: Prefix, address: IpAddr, interface: String },
    #[error(
        "packets to VIP {0} pass to the kernel, which would send them back to the router: run `ip address add {0} dev \
         lo` on every node, or do not set `pass`"
    )]
    NotAccepted(Prefix),
    /// A backend has an address of this node by which its peers do not know it.
    #[error("backend {backend} has an address of this node: use the address of its [[member]], {member}")]
    NotMemberAddress { backend: IpAddr, member: IpAddr },
    /// The replies of a backend on this node would not pass XDP.
    #[error(
        "pool `{pool}` has mode `snat` and a backend on this node, {backend}: write `local_clients = true` in [node], and \
         restart the agent"
    )]
    NoLocalClients { pool: String, backend: IpAddr },
    /// The kernel gives XDP no routes for translated replies.
    #[error(
        "pool `{pool}` has mode `nat`, but IP forwarding is off: run `sysctl -w {setting}=1`, and make it persistent"
    )]
    NoForwarding { pool: String, setting: &'static str },
    #[error(
        "pool `{pool}` probes by `{program}`, which this node does not allow with these arguments: add the whole \
         command to `check_commands` in [node], and restart the agent"
    )]
    CommandNotAllowed { pool: String, program: String },
    #[error(
        "VIP {vip} is checked by `{program}`, which this node does not allow with these arguments: add the whole \
         command to `check_commands` in [node], and restart the agent"
    )]
    LocalCommandNotAllowed { vip: Prefix, program: String },
    #[error(
        "interface `{interface}` has no {} address, so VIP {vip} cannot answer the probes of pool `{pool}`: add an \
         address, or remove `target` from [pool.probe]",
        if vip.is_ipv6() { "IPv6" } else { "IPv4" }
    )]
    NoProbeSource { pool: String, interface: String, vip: IpAddr },
    /// The kernel's route to a backend cannot carry its packets.
    #[error(transparent)]
    Route(#[from] routes::RouteError),
    #[error(transparent)]
    Full(#[from] IdsExhausted),
}
