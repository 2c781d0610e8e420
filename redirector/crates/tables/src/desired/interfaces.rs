//! Desired entries of interfaces, and of the VLANs on them.
//!
//! A configuration may name a VLAN interface such as `eth0.12`. XDP then runs on the *NIC* below it, `eth0`, and paths
//! have that NIC and the tag. The kernel resolves next hops, and sends probes and announcements, on the VLAN interface.

use std::net::IpAddr;

use redirector_config::Config;
use redirector_ebpf::abi::INTERFACES_MAX;
use redirector_ebpf::tables::names::kind as name_kind;
use redirector_ebpf::tables::{Path, SegmentId, XdpInterface};

use super::local_clients::XDP_END;
use super::{CompileError, DesiredTables, HostInterface, Links};
use crate::address::mac_word;

/// The parent interface and the tag of a VLAN interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vlan {
    /// The name of the interface below it.
    pub nic: String,
    /// The 802.1Q VLAN id.
    pub id: u16,
}

impl HostInterface {
    fn entry(&self) -> XdpInterface {
        XdpInterface { mac: mac_word(self.mac), ifindex: self.index, mtu: self.mtu }
    }
}

/// Returns the name of the interface whose XDP program gets the frames of this one.
pub fn nic<'a>(links: &'a Links, interface: &'a str) -> &'a str {
    links.get(interface).and_then(|link| link.vlan.as_ref()).map_or(interface, |vlan| &vlan.nic)
}

/// Returns the name of the host's interface for a VLAN on the NIC of `interface`. That is `interface` itself if `id` is
/// 0, or the host has none.
pub(super) fn in_vlan<'a>(links: &'a Links, interface: &'a str, id: u16) -> &'a str {
    if id == 0 {
        return interface;
    }
    let nic = nic(links, interface);
    let is_wanted = |link: &HostInterface| link.vlan.as_ref().is_some_and(|vlan| vlan.id == id && vlan.nic == nic);
    links.iter().find(|(_, link)| is_wanted(link)).map_or(interface, |(name, _)| name)
}

impl DesiredTables {
    /// Returns the id of an attached interface.
    pub fn interface_id(&self, interface: &str) -> Option<u8> {
        let number = self.registry.id(name_kind::INTERFACE, nic(&self.host_interfaces, interface))? - 1;
        self.interfaces.get(number as usize).filter(|xdp_interface| xdp_interface.ifindex != 0).map(|_| number as u8)
    }

    /// Returns whether any path sends VLAN-tagged packets from this interface.
    pub fn has_vlans(&self, ifindex: u32) -> bool {
        let paths =
            self.paths.values().chain(self.peers.values()).chain(self.peer_paths.values()).chain(self.links.values());
        let egress =
            |path: &Path| self.interfaces.get(usize::from(path.interface)).map_or(0, |interface| interface.ifindex);
        paths.filter(|path| path.vlan != 0).any(|path| egress(path) == ifindex)
    }

    /// Returns whether the host has a VLAN on an attached interface that these tables lack.
    pub fn lacks_vlan(&self, links: &Links) -> bool {
        let is_known = |segment, link: &HostInterface| self.vlans.get(&segment) == Some(&link.entry());
        links.values().any(|link| self.segment_of(link).is_some_and(|segment| !is_known(segment, link)))
    }

    /// Returns the segment of a VLAN, if its NIC is attached.
    fn segment_of(&self, link: &HostInterface) -> Option<SegmentId> {
        let vlan = link.vlan.as_ref()?;
        Some(SegmentId::new(self.interface_id(&vlan.nic)?, vlan.id))
    }

    pub(super) fn add_interfaces(&mut self, config: &Config, links: &Links) -> Result<(), CompileError> {
        self.interfaces = vec![XdpInterface::default(); INTERFACES_MAX];
        for interface in &config.interfaces {
            let name = nic(links, &interface.name);
            let link = links.get(name).ok_or_else(|| CompileError::NoInterface(name.to_owned()))?;
            self.add_interface(name, link)?;
            self.host_interfaces.insert(name.to_owned(), link.clone());
        }
        // The veth for local clients stays out of `host_interfaces`: no path, check or announcement may use it.
        if config.node.local_clients
            && let Some(link) = links.get(XDP_END)
        {
            self.add_interface(XDP_END, link)?;
        }
        // Routes and the key `vlan` also lead into VLANs that the configuration does not name.
        for (name, link) in links {
            if let Some(segment) = self.segment_of(link) {
                self.vlans.insert(segment, link.entry());
                self.host_interfaces.insert(name.clone(), link.clone());
            }
        }
        Ok(())
    }

    fn add_interface(&mut self, name: &str, link: &HostInterface) -> Result<(), CompileError> {
        // Interface ids start at 0, ids in the registry at 1.
        let number = self.registry.assign(name_kind::INTERFACE, name, INTERFACES_MAX as u32 + 1)? - 1;
        self.interfaces[number as usize] = link.entry();
        Ok(())
    }

    /// Returns the id of an interface's NIC, and the interface itself.
    pub(super) fn interface(&self, interface: &str) -> Result<(u8, &HostInterface), CompileError> {
        let found = self.interface_id(interface).zip(self.host_interfaces.get(interface));
        found.ok_or_else(|| CompileError::NoInterface(interface.to_owned()))
    }

    /// Returns the id of a next hop. Registers it if it is new.
    pub(super) fn next_hop_id(&mut self, next_hop: IpAddr, interface: &str) -> Result<u32, CompileError> {
        Ok(self.registry.assign(name_kind::NEIGHBOUR, &format!("{next_hop}%{interface}"), self.next_hop_ids)?)
    }

    /// Returns the path to a next hop, without a tunnel. Registers the next hop if it is new. `interface` comes from
    /// [`in_vlan`].
    pub(super) fn plain_path(&mut self, interface: &str, vlan: u16, next_hop: IpAddr) -> Result<Path, CompileError> {
        let neighbour = self.next_hop_id(next_hop, interface)?;
        let (number, link) = self.interface(interface)?;
        let vlan = match &link.vlan {
            // The key `vlan` may repeat the interface's own tag, which the frame must not get twice.
            None if link.kernel_tag == Some(vlan) => 0,
            None => vlan,
            Some(own) if vlan == 0 || vlan == own.id => own.id,
            Some(own) => return Err(CompileError::OtherVlan { interface: interface.to_owned(), own: own.id, vlan }),
        };
        let mtu = link.mtu.min(u32::from(u16::MAX)) as u16;
        Ok(Path { interface: number, vlan, neighbour, mtu, ..Path::default() })
    }
}

#[cfg(test)]
mod tests {
    use crate::desired::compile_text;

    #[test]
    fn path_does_not_repeat_the_tag_that_the_kernel_adds() {
        let mut desired = compile_text("[[interface]]\nname = 'eth0'\n");
        desired.host_interfaces.get_mut("eth0").unwrap().kernel_tag = Some(12);
        let tags = [0, 12, 13].map(|vlan| desired.plain_path("eth0", vlan, [192, 0, 2, 2].into()).unwrap().vlan);
        assert_eq!(tags, [0, 0, 13]);
    }
}
