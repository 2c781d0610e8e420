//! Resolves `advertise = "auto"`, the default. A VIP in the nodes' subnet is unreachable unless a node answers ARP or
//! ND.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use crate::parse::diagnostic::Diagnostics;
use crate::{Advertise, Config, Forward, InterfaceName, Prefix, VipConfig};

impl Config {
    /// Returns whether [`Self::decide_advertise`] may change a VIP.
    pub fn depends_on_subnets(&self, vip: &VipConfig) -> bool {
        match vip.advertise {
            Advertise::Auto => true,
            Advertise::Arp => vip.interface.is_none() && self.member_with_source(vip.address).is_some(),
            Advertise::None | Advertise::Route | Advertise::Floating => false,
        }
    }

    /// Rejects a new VIP without `advertise` that is outside all `subnets`. No client could reach it, so it is probably
    /// mistyped. `file` names the file in the error; the other arguments are those of [`Self::decide_advertise`].
    pub fn check_advertise(
        &self,
        file: &str,
        subnets: &[(String, Prefix)],
        running: &[VipConfig],
    ) -> Result<(), Diagnostics> {
        let known: HashSet<Prefix> = running.iter().map(|vip| vip.address).collect();
        let mut automatic = self.vips.iter().filter(|vip| vip.advertise == Advertise::Auto).map(|vip| vip.address);
        let Some(vip) = automatic.find(|vip| !known.contains(vip) && is_outside(subnets, vip.address())) else {
            return Ok(());
        };

        let own = self.interfaces.iter().flat_map(|interface| subnets_of(subnets, &interface.name, vip.address()));
        let own: Vec<String> = own.map(|subnet| subnet.to_string()).collect();
        let own = if own.is_empty() { "it has none for this IP version".to_owned() } else { own.join(", ") };
        let fix =
            "correct the address, or set `advertise` of this VIP: \"route\" for BGP, or \"none\" for static routes";
        Err(Diagnostics::of_whole_file(file, format!("the VIP {vip} is in no subnet of this node ({own})"), fix))
    }

    /// Replaces each [`Advertise::Auto`], and finds the interface of each source NAT address.
    ///
    /// `subnets` are this host's, each with the name of its interface. `running` are the VIPs of the running
    /// configuration.
    pub fn decide_advertise(&mut self, subnets: &[(String, Prefix)], running: &[VipConfig]) {
        // Peers behind routers do not share this host's subnets.
        let is_one_segment = self.members.iter().all(|member| member.forward == Forward::L2);
        let held = running.iter().filter(|vip| vip.advertise == Advertise::Arp);
        let held: HashMap<Prefix, &VipConfig> = held.map(|vip| (vip.address, vip)).collect();

        let mut vips = std::mem::take(&mut self.vips);
        for vip in vips.iter_mut().filter(|vip| self.depends_on_subnets(vip)) {
            let is_auto = vip.advertise == Advertise::Auto;
            let subnets = if is_one_segment || !is_auto { subnets } else { &[] };
            let address = vip.address.address();
            if vip.address.is_single()
                && let Some(interface) =
                    self.interfaces.iter().find(|interface| is_on_link(subnets, &interface.name, address))
            {
                vip.advertise = Advertise::Arp;
                vip.interface = (interface.name != self.first_interface()).then(|| InterfaceName::of(interface));
            } else if let Some(before) = held.get(&vip.address)
                && subnets_of(subnets, before.interface_on(self), address).next().is_none()
            {
                // This node has lost its own address on that interface, so it cannot know the subnet. Keep the running
                // setting: otherwise a change made here would withdraw the VIP on all nodes.
                vip.advertise = Advertise::Arp;
                vip.interface.clone_from(&before.interface);
            } else if is_auto {
                vip.advertise = Advertise::None;
            }
        }
        self.vips = vips;
    }
}

/// Returns the subnets of an interface in the family of `like`.
fn subnets_of(subnets: &[(String, Prefix)], interface: &str, like: IpAddr) -> impl Iterator<Item = Prefix> {
    let own = subnets.iter().filter(move |(name, _)| name == interface).map(|(_, subnet)| *subnet);
    own.filter(move |subnet| match subnet.address() {
        IpAddr::V4(_) => like.is_ipv4(),
        IpAddr::V6(address) => like.is_ipv6() && !address.is_unicast_link_local(),
    })
}

fn is_outside(subnets: &[(String, Prefix)], address: IpAddr) -> bool {
    subnets.iter().all(|(_, subnet)| !subnet.contains(address))
}

fn is_on_link(subnets: &[(String, Prefix)], interface: &str, address: IpAddr) -> bool {
    subnets_of(subnets, interface, address).any(|subnet| subnet.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_address_in_a_subnet_gets_a_holder_and_keeps_it() {
        let subnets = [("eth0", "192.0.2.1", 24), ("eth1", "2001:db8::1", 64), ("docker0", "172.17.0.1", 16)];
        let subnets =
            subnets.map(|(name, own, length)| (name.to_owned(), Prefix::around(own.parse().unwrap(), length)));
        let routed = "[[member]]\nname = \"n1\"\naddress = '192.0.2.1'\ninterface = 'eth0'\nforward = 'udp'";
        for (address, more, advertise, interface) in [
            ("192.0.2.10", "", Advertise::Arp, None),
            ("192.0.2.10", "preempt = true", Advertise::Arp, None),
            ("2001:db8::10", "", Advertise::Arp, Some("eth1")),
            ("192.0.2.10", "advertise = 'none'", Advertise::None, None),
            ("192.0.2.10", routed, Advertise::None, None),
            ("192.0.2.16/28", "", Advertise::None, None),
            ("172.17.0.10", "", Advertise::None, None),
        ] {
            let node = "node = { id = 1 }\ninterface = [{ name = 'eth0' }, { name = 'eth1' }]";
            let mut config = crate::parse("test", &format!("{node}\n[[vip]]\naddress = '{address}'\n{more}")).unwrap();
            let mut without_addresses = config.clone();
            assert_eq!(config.check_advertise("test", &subnets[..2], &[]).is_err(), address == "172.17.0.10");
            assert!(config.check_advertise("test", &[], &config.vips).is_ok());
            config.decide_advertise(&subnets, &[]);
            assert_eq!(
                (config.vips[0].advertise, config.vips[0].interface.as_deref()),
                (advertise, interface),
                "{address}"
            );
            without_addresses.decide_advertise(&[], &config.vips);
            assert_eq!(without_addresses, config);
        }
    }
}
