//! Detects faults of the host's network setup: a lost address or subnet, or IP forwarding that is off. Peers do not
//! notice these, because XDP still answers heartbeats and ARP, but clients fail.

use std::collections::BTreeSet;

use redirector_config::{Config, Prefix};
use redirector_dataplane::host_addresses;
use redirector_status::local::HostFault;

use crate::host::interfaces::InterfaceStates;

#[derive(Default)]
pub(super) struct HostFaults {
    /// The VIPs with a holder that have been in a subnet of this host.
    on_link: BTreeSet<Prefix>,
    of_addresses: Option<HostFault>,
    of_settings: Option<HostFault>,
}

impl HostFaults {
    pub(super) fn check_addresses(&mut self, config: &Config, links: &InterfaceStates) {
        let is_on_link = |vip: &Prefix| links.subnets.iter().any(|(_, subnet)| subnet.contains(vip.address()));
        // With a prefix length, a floating VIP needs no other address in its subnet.
        let held = config.vips.iter().filter(|vip| vip.has_holder() && vip.prefix_length.is_none());
        // An interface that goes down loses its IPv6 addresses. That is reported as a lost carrier, not here.
        let has_carrier = |name: &str| links.without_carrier.iter().all(|other| other != name);
        let vips = held.filter(|vip| has_carrier(vip.interface_on(config))).map(|vip| vip.address);
        self.on_link = vips.filter(|vip| is_on_link(vip) || self.on_link.contains(vip)).collect();
        let lost_subnet = self.on_link.iter().copied().find(|vip| !is_on_link(vip)).map(HostFault::Subnet);
        self.of_addresses = links.missing_address.map(HostFault::OwnAddress).or(lost_subnet);
    }

    pub(super) fn check_settings(&mut self, config: &Config) {
        self.of_settings = host_addresses::check_forwarding(config).is_err().then_some(HostFault::Forwarding);
    }

    pub(super) fn first(&self) -> Option<HostFault> {
        self.of_addresses.or(self.of_settings)
    }
}
