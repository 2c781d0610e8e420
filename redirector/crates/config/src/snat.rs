//! Settings that mode `snat` implies: each source NAT address is a VIP that its member holds; services are stateful.

use std::net::IpAddr;

use crate::{Advertise, Config, DefaultAction, Echo, MemberConfig, Mode, Prefix, ServiceConfig, VipConfig};

impl MemberConfig {
    /// Returns its first source address in the family of `like`.
    pub fn source_for(&self, like: IpAddr) -> Option<IpAddr> {
        self.sources_for(like).next()
    }

    /// Returns the position of a source address among those of its family. Flows store it in place of the address.
    pub fn source_position(&self, source: IpAddr) -> Option<usize> {
        self.sources_for(source).position(|own| own == source)
    }

    fn sources_for(&self, like: IpAddr) -> impl Iterator<Item = IpAddr> {
        self.sources.iter().copied().filter(move |source| source.is_ipv6() == like.is_ipv6())
    }
}

impl Config {
    /// Returns the member that has `vip` as a source address.
    pub fn member_with_source(&self, vip: Prefix) -> Option<&MemberConfig> {
        self.members.iter().find(|member| vip.is_single() && member.sources.contains(&vip.address()))
    }

    /// Returns this node's first source address in the family of `like`. Health checks come from it.
    pub fn own_source(&self, like: IpAddr) -> Option<IpAddr> {
        self.members.iter().find(|member| member.id == self.node.id)?.source_for(like)
    }

    /// Returns the services that may send flows to a pool in mode `snat`.
    pub fn snat_services(&self) -> impl Iterator<Item = &ServiceConfig> {
        self.services_using(|pool| pool.mode == Mode::Snat)
    }

    /// Adds the implied settings: `stateful` where it is needed, and a VIP for each source address. The cluster commits
    /// them like all other defaults.
    pub(crate) fn add_implied(&mut self) {
        self.imply_stateful();
        for member in &self.members {
            for address in member.sources.iter().copied().map(Prefix::from) {
                match self.vips.iter_mut().find(|vip| vip.address == address) {
                    Some(vip) => prefer_member(vip, member),
                    None => self.vips.push(source_vip(address, member)),
                }
            }
        }
    }
}

/// Makes a member the first holder of the `[[vip]]` that the operator has written for its source address.
fn prefer_member(vip: &mut VipConfig, member: &MemberConfig) {
    if matches!(vip.advertise, Advertise::Auto | Advertise::Arp) {
        vip.advertise = Advertise::Arp;
        vip.nodes.retain(|name| *name != member.name);
        vip.nodes.insert(0, member.name.clone());
    }
}

fn source_vip(address: Prefix, member: &MemberConfig) -> VipConfig {
    VipConfig {
        address,
        default_action: DefaultAction::Drop,
        icmp_echo: Echo::Answer,
        advertise: Advertise::Arp,
        interface: None,
        nodes: vec![member.name.clone()],
        preempt: false,
        withdraw_when_down: false,
        last_resort: false,
        follows: None,
        prefix_length: None,
        one_active: None,
        probe: None,
        is_managed: false,
    }
}
