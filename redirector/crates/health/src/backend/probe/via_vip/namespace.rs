//! A network namespace for the sockets of probes. It has no name, and ends with this process.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;

use redirector_base::namespace::{create_network, enter_network};
use redirector_base::{net, netlink, worker};

use super::StartError;

/// The namespace's interface. This process handles its packets.
const INTERFACE: &str = "probes";
/// Smaller than the MTU of every path by more than the headers of a tunnel, and enough for IPv6 (RFC 8200, section 5).
pub(super) const MTU: u32 = 1280;
/// The network namespace of the thread that opens it.
const CURRENT: &str = "/proc/thread-self/ns/net";

#[derive(Debug)]
pub(super) struct Namespace {
    own: File,
    host: File,
    /// Index of the interface.
    interface: u32,
}

impl Namespace {
    /// Creates the namespace. Returns the file for the packets of its interface, too.
    pub(super) fn create() -> Result<(Self, File), StartError> {
        let host = File::open(CURRENT).map_err(StartError::Namespace)?;
        // A thread of its own, because it stays in the namespace.
        let created = worker::in_new_thread(|| -> Result<_, StartError> {
            create_network().map_err(StartError::Namespace)?;
            // Each probe leaves a closed connection. If it kept its port for a minute, ports would run out.
            fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0").map_err(StartError::Namespace)?;
            let packets = net::interface::create_tun(INTERFACE).map_err(StartError::Interface)?;
            let interface = net::interface::index(INTERFACE).map_err(StartError::Interface)?;
            netlink::set_interface_up(interface, MTU)?;
            Ok((File::open(CURRENT).map_err(StartError::Namespace)?, interface, packets))
        });
        let (own, interface, packets) = created?;
        Ok((Self { own, host, interface }, packets))
    }

    /// Adds an address. Responses to it reach the namespace's sockets.
    pub(super) fn add_address(&self, address: IpAddr) -> Result<(), StartError> {
        worker::in_new_thread(|| {
            enter_network(&self.own).map_err(StartError::Namespace)?;
            Ok(netlink::add_address(self.interface, address)?)
        })
    }

    /// Calls `open` in the namespace. A socket stays in the namespace that it was opened in.
    pub(super) fn open<T>(&self, open: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        enter_network(&self.own)?;
        let opened = open();
        if let Err(error) = enter_network(&self.host) {
            tracing::error!(%error, "cannot leave the network namespace for probes");
            // From there, all other probes of this thread would fail. The data plane keeps forwarding.
            std::process::abort();
        }
        opened
    }
}
