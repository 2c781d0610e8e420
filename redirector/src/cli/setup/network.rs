//! Finds the interface and address at which other members reach this host, for `init` and `join`.

use std::net::IpAddr;

use anyhow::{Context as _, Result, bail};
use redirector_dataplane::host_addresses::is_reachable;
use redirector_types::net::interface::Interface;

/// What is known about this host's address.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Network {
    /// The interface by which members reach this host [default: found from the routes].
    #[arg(long, value_name = "IFACE")]
    pub(super) interface: Option<String>,
    /// The address at which members reach this host [default: that of the interface].
    #[arg(long)]
    pub(super) address: Option<IpAddr>,
}

impl Network {
    /// Returns `other` if neither an interface nor an address is given.
    pub(super) fn or(self, other: Self) -> Self {
        if self.interface.is_some() || self.address.is_some() { self } else { other }
    }

    /// Returns the name of the interface, and the address. Of several addresses, the first of the preferred family wins.
    pub(super) fn find(&self, interfaces: &[Interface], prefers_v6: bool) -> Result<(String, IpAddr)> {
        let wanted = interfaces.iter().filter(|interface| {
            is_reachable(interface) && self.interface.as_ref().is_none_or(|name| *name == interface.name)
        });
        let mut found: Vec<_> = wanted
            .filter_map(|interface| Some((interface.name.clone(), self.address_on(interface, prefers_v6)?)))
            .collect();
        if found.len() > 1 {
            bail!("{} and {} both have an address: choose one by `--interface`", found[0].0, found[1].0);
        }
        found.pop().with_context(|| {
            let address = self.address.map_or_else(String::new, |address| format!(" {address}"));
            let place = self.interface.as_deref().unwrap_or("this host");
            format!("{place} has no address{address}: check `ip address`, and use `--interface` or `--address`")
        })
    }

    fn address_on(&self, interface: &Interface, prefers_v6: bool) -> Option<IpAddr> {
        let addresses =
            interface.addresses.iter().map(|(address, _)| *address).filter(|address| !is_link_local(*address));
        let wanted = addresses.filter(|address| self.address.is_none_or(|wanted| wanted == *address));
        wanted.min_by_key(|address| address.is_ipv6() != prefers_v6)
    }
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_and_address_complete_each_other() {
        let interface = |name: &str, addresses: &[&str]| Interface {
            name: name.to_owned(),
            addresses: addresses.iter().map(|address| (address.parse().unwrap(), 24)).collect(),
            ..Interface::default()
        };
        let all = [
            interface("lo", &["127.0.0.1"]),
            interface("eth0", &["fe80::1", "2001:db8::1", "192.0.2.1", "192.0.2.2"]),
            interface("eth1", &["fe80::2"]),
            interface("eth2", &["198.51.100.1"]),
        ];
        // The number of interfaces, the flags, whether IPv6 is preferred, and the result.
        for (count, name, address, prefers_v6, expected) in [
            (3, None, None, false, "eth0 192.0.2.1"),
            (3, None, None, true, "eth0 2001:db8::1"),
            (4, None, None, false, "eth0 and eth2 both have an address"),
            (4, Some("eth2"), None, true, "eth2 198.51.100.1"),
            (4, None, Some("192.0.2.2"), false, "eth0 192.0.2.2"),
            (4, Some("eth1"), None, false, "eth1 has no address:"),
            (4, None, Some("192.0.2.3"), false, "this host has no address 192.0.2.3"),
        ] {
            let network = Network {
                interface: name.map(str::to_owned),
                address: address.map(|text: &str| text.parse().unwrap()),
            };
            let found = network.find(&all[..count], prefers_v6);
            let found = found.map_or_else(|error| error.to_string(), |(name, address)| format!("{name} {address}"));
            assert!(found.starts_with(expected), "{expected}: {found}");
        }
    }
}
