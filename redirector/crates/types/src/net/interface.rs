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
    /// Index of the interface below a VLAN in this network namespace, or of a veth's peer in any.
    pub lower: Option<u32>,
    /// XDP programs that are attached.
    pub xdp: Vec<Attached>,
    /// The id of an 802.1Q VLAN whose lower interface is in this network namespace.
    pub vlan: Option<u16>,
    /// Whether it is a bond in mode `balance-alb`.
    pub is_alb_bond: bool,
}

impl Interface {
    /// Returns the interface below a VLAN, if XDP can serve the VLAN there. That needs the same MAC address, and one tag.
    /// On a stacked device, a VLAN may have a program of its own instead.
    pub fn below_vlan<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        let lower = self.vlan.and(self.lower)?;
        let fits = |nic: &&Self| nic.mac == self.mac && nic.kind.as_deref() != Some("vlan");
        let nic = all.iter().find(|nic| nic.index == lower).filter(fits)?;
        (self.xdp.is_empty() || !nic.is_stacked()).then_some(nic)
    }

    /// Returns the interface whose XDP program gets this one's frames.
    pub fn nic<'a>(&'a self, all: &'a [Self]) -> &'a Self {
        self.below_vlan(all).unwrap_or(self)
    }

    /// Returns whether it gets its frames from other devices.
    pub fn is_stacked(&self) -> bool {
        self.has_parent() || matches!(self.kind.as_deref(), Some("bond" | "bridge" | "team"))
    }

    fn has_parent(&self) -> bool {
        matches!(self.kind.as_deref(), Some("vlan" | "macvlan" | "macvtap" | "ipvlan" | "ipvtap"))
    }

    /// Returns the device below a VLAN, macvlan or ipvlan.
    pub fn parent<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        let lower = self.lower.filter(|_| self.has_parent())?;
        all.iter().find(|device| device.index == lower)
    }

    /// Returns this interface, and then level by level all devices from which it gets frames: ports, members and parents.
    pub fn with_lower_devices<'a>(&'a self, all: &'a [Self]) -> Vec<&'a Self> {
        let mut found = vec![self];
        let mut next = 0;
        while let Some(&upper) = found.get(next) {
            let ports = all.iter().filter(|device| device.controller == Some(upper.index));
            for device in ports.chain(upper.parent(all)) {
                if found.iter().all(|known| known.index != device.index) {
                    found.push(device);
                }
            }
            next += 1;
        }
        found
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_devices_are_found_at_any_depth() {
        let device = |index, kind: &str, controller, lower| Interface {
            index,
            kind: Some(kind.to_owned()),
            controller,
            lower,
            ..Interface::default()
        };
        let all = [
            device(1, "bridge", None, None),
            device(2, "vlan", Some(1), Some(4)),
            device(3, "vlan", Some(1), Some(4)),
            device(4, "bond", None, None),
            device(5, "veth", Some(4), Some(6)),
            // Neither a veth's peer nor another VLAN of the bond hands frames to the bridge.
            device(6, "veth", None, Some(5)),
            device(7, "vlan", None, Some(4)),
        ];
        let found: Vec<u32> = all[0].with_lower_devices(&all).iter().map(|device| device.index).collect();
        assert_eq!(found, [1, 2, 3, 4, 5]);
    }
}
