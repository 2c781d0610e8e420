//! Tables for the cluster file of a site with source NAT.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};

use lab::testbed::{Role, vip4, vip6};

/// Returns the port of the IPv4 VIP.
pub(super) fn vip(port: u16) -> SocketAddr {
    (vip4(1), port).into()
}

/// Returns the table of a member.
pub(super) fn member(node: u8, sources: &[IpAddr]) -> String {
    let address = Role::Node(node).v4();
    let sources: Vec<String> = sources.iter().map(IpAddr::to_string).collect();
    format!("[[member]]\nname = 'n{node}'\naddress = '{address}'\ninterface = 'eth0'\nsource = {sources:?}\n")
}

/// Returns the table of a VIP.
pub(super) fn advertised(address: impl Display, advertise: &str) -> String {
    format!("[[vip]]\naddress = '{address}'\nadvertise = '{advertise}'\n")
}

/// A TCP service with its own pool of one backend. VIP and backend have the same port.
pub(super) struct Service {
    pub(super) backend: SocketAddr,
    pub(super) mode: &'static str,
    pub(super) hash: &'static str,
}

impl Service {
    /// Returns a service in mode `snat`.
    pub(super) fn new(backend: IpAddr, port: u16) -> Self {
        Self { backend: (backend, port).into(), mode: "snat", hash: "flow" }
    }

    /// Returns the address to which its clients connect.
    pub(super) fn target(&self) -> SocketAddr {
        if self.backend.is_ipv4() { vip(self.backend.port()) } else { (vip6(1), self.backend.port()).into() }
    }

    /// Returns the tables of the service and its pool.
    pub(super) fn tables(&self) -> String {
        let Self { backend, mode, hash } = self;
        let (vip, address, port) = (self.target().ip(), backend.ip(), backend.port());
        let name = format!("tcp{port}-v{}", if vip.is_ipv4() { 4 } else { 6 });
        format!(
            "[[service]]\nname = '{name}'\nvip = '{vip}'\nprotocol = 'tcp'\nports = {port}\nhash = '{hash}'\n\
             pool = '{name}'\n[[pool]]\nname = '{name}'\nmode = '{mode}'\n\
             backend = [{{ name = 'only', address = '{address}', port = {port} }}]\n"
        )
    }
}
