//! A network interface, as the kernel lists it.

use std::net::IpAddr;

use serde::Serialize;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Interface {
    pub name: String,
    /// The kernel's interface index.
    pub index: u32,
    /// Its MAC address; zero if it has none.
    pub mac: [u8; 6],
    /// Its MTU in bytes.
    pub mtu: u32,
    /// Whether it is up.
    pub up: bool,
    /// Whether it has a carrier.
    pub carrier: bool,
    /// Its addresses and their prefix lengths.
    pub addresses: Vec<(IpAddr, u8)>,
    /// The kind of a virtual interface: `veth`, `bond`, `vlan`, `bridge`. `None` for physical ones.
    pub kind: Option<String>,
    /// Index of the bond or bridge that it is a member of.
    pub controller: Option<u32>,
    /// Index of the interface below a VLAN, or of a veth's peer.
    pub lower: Option<u32>,
    /// XDP programs that are attached.
    pub xdp: Vec<Attached>,
    /// The id of an 802.1Q VLAN whose lower interface is in this network namespace.
    pub vlan: Option<u16>,
}

impl Interface {
    /// Returns the interface below a VLAN, if XDP can serve the VLAN there. That needs the same MAC address, and one tag.
    pub fn below_vlan<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        let lower = self.vlan.and(self.lower)?;
        let fits = |nic: &&Self| nic.mac == self.mac && nic.kind.as_deref() != Some("vlan");
        all.iter().find(|nic| nic.index == lower).filter(fits)
    }

    /// Returns the interface whose XDP program gets this one's frames.
    pub fn nic<'a>(&'a self, all: &'a [Self]) -> &'a Self {
        self.below_vlan(all).unwrap_or(self)
    }
}

/// An XDP program on an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Attached {
    pub mode: AttachedMode,
    /// The kernel's id of the program.
    pub program: u32,
}

/// The XDP mode of an attached program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AttachedMode {
    /// In the driver.
    Native,
    /// In the kernel's stack.
    Generic,
    /// On the NIC.
    Hardware,
}
