//! The per-interface sysctls that VIPs need, and how to read and write them.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::HostSetupError;

/// The directory with the IPv4 settings of each interface, and of `all`.
const CONF: &str = "/proc/sys/net/ipv4/conf";

/// The directory with the IPv6 settings.
const CONF6: &str = "/proc/sys/net/ipv6/conf";

/// A sysctl of one interface. VIPs need none for IPv6, which answers only for the addresses of the receiving interface.
#[derive(Clone, Copy)]
pub(super) struct Sysctl<'a> {
    directory: &'static str,
    pub(super) interface: &'a str,
    name: &'static str,
    /// Identifies the sysctl in the undo log. It must stay the same across versions.
    pub(super) id: u32,
    /// The values that work. The agent writes the first one.
    pub(super) values: &'static [u32],
}

/// The kernel answers ARP only for addresses of the interface that got the request. On `all`, that cuts off a container
/// whose veth has no address.
pub(super) const ARP_IGNORE: Sysctl<'_> =
    Sysctl { directory: CONF, interface: "all", name: "arp_ignore", id: 0, values: &[1, 2, 8] };
/// The kernel answers ARP as usual, except for addresses with the scope `host`.
pub(super) const ARP_IGNORE_HOST_SCOPE: Sysctl<'_> = Sysctl { values: &[3], ..ARP_IGNORE };
/// The kernel's own ARP requests never name a VIP as their sender.
pub(super) const ARP_ANNOUNCE: Sysctl<'_> =
    Sysctl { directory: CONF, interface: "all", name: "arp_announce", id: 1, values: &[2] };
/// Only for backends on this node: their checks come from an address of this host.
pub(super) const ACCEPT_LOCAL: Sysctl<'_> =
    Sysctl { directory: CONF, interface: "lo", name: "accept_local", id: 2, values: &[1] };
/// XDP's route lookup needs an ingress interface that forwards. `lo` is safe: no other host's packets arrive there.
pub(super) const FORWARDING: Sysctl<'_> =
    Sysctl { directory: CONF, interface: "lo", name: "forwarding", id: 10, values: &[1] };
pub(super) const FORWARDING6: Sysctl<'_> = Sysctl { directory: CONF6, id: 11, ..FORWARDING };
/// The interface keeps its routes from router advertisements when any interface begins to forward.
pub(super) const KEEP_ROUTERS: Sysctl<'_> = Sysctl { name: "accept_ra", id: 12, values: &[2], ..FORWARDING6 };
/// The reverse path filter sees the mark of replies to local clients.
pub(super) const SRC_VALID_MARK: Sysctl<'_> =
    Sysctl { directory: CONF, interface: "all", name: "src_valid_mark", id: 3, values: &[1] };
/// The reverse path filter is strict. The agent only reads this.
pub(super) const STRICT_RP_FILTER: Sysctl<'_> =
    Sysctl { directory: CONF, interface: "all", name: "rp_filter", id: 4, values: &[1] };

impl Sysctl<'_> {
    pub(super) fn on<'a>(&self, interface: &'a str) -> Sysctl<'a> {
        Sysctl { directory: self.directory, interface, name: self.name, id: self.id, values: self.values }
    }

    pub(super) fn full_name(&self) -> String {
        format!("{}/{}", self.interface, self.name)
    }

    pub(super) fn has_required_value(&self) -> Result<bool, HostSetupError> {
        Ok(self.values.contains(&self.read()?))
    }

    pub(super) fn path(&self) -> PathBuf {
        Path::new(self.directory).join(self.full_name())
    }

    pub(super) fn read(&self) -> Result<u32, HostSetupError> {
        let value = fs::read_to_string(self.path()).and_then(|text| text.trim().parse().map_err(io::Error::other));
        value.map_err(|source| HostSetupError::Setting { path: self.path(), value: self.values[0], source })
    }

    /// Writes a former value, unless an operator has changed the setting since.
    pub(super) fn restore(&self, former: u32) -> Result<(), HostSetupError> {
        if self.read()? == self.values[0] { self.write(former) } else { Ok(()) }
    }

    pub(super) fn write(&self, value: u32) -> Result<(), HostSetupError> {
        let written = fs::write(self.path(), value.to_string());
        written.map_err(|source| HostSetupError::Setting { path: self.path(), value, source })
    }
}

/// Returns the names in [`CONF`].
pub(super) fn interface_names() -> Vec<String> {
    let entries = fs::read_dir(CONF).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}
