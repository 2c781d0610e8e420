//! What XDP cannot do on a device that gets its frames from other devices, such as a bond or a bridge.

use redirector_config::Config;
use redirector_types::net::interface::Interface;

/// A configured interface is a bond in mode `balance-alb`, or a VLAN on one.
#[derive(Debug, thiserror::Error)]
#[error(
    "the bond {0} has mode balance-alb, so clients send to the MAC addresses of its members, which XDP does not \
     serve: change its mode to balance-tlb, active-backup or 802.3ad"
)]
pub struct AlbBond(pub String);

/// Rejects a configured interface that has an [`alb_bond`].
pub fn check_bonds(config: &Config, all: &[Interface]) -> Result<(), AlbBond> {
    let mut configured = all.iter().filter(|interface| is_configured(config, interface));
    configured.find_map(|interface| alb_bond(interface, all)).map_or(Ok(()), Err)
}

/// Finds a bond that writes its members' MAC addresses into the ARP replies of an interface. Below a bridge it does no
/// harm: the kernel then gives each frame the bond's address.
pub fn alb_bond(interface: &Interface, all: &[Interface]) -> Option<AlbBond> {
    let mut parents = std::iter::successors(Some(interface), |device| device.parent(all));
    parents.find(|device| device.is_alb_bond).map(|bond| AlbBond(bond.name.clone()))
}

/// Turns the configured VLANs on stacked devices into plain interfaces, so that each gets a program of its own. Generic
/// XDP needs that, because the kernel removes a frame's tag before it hands the frame to a bond or bridge. Returns
/// whether there were any.
pub fn separate_vlans(config: &Config, all: &mut [Interface]) -> bool {
    let mut found = false;
    for position in 0..all.len() {
        let interface = &all[position];
        if is_configured(config, interface) && interface.below_vlan(all).is_some_and(Interface::is_stacked) {
            all[position].lower = None;
            found = true;
        }
    }
    found
}

fn is_configured(config: &Config, interface: &Interface) -> bool {
    config.interfaces.iter().any(|configured| configured.name == interface.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(interface: &str) -> Config {
        let text = format!("[node]\nid = 1\nname = \"n1\"\n[[interface]]\nname = \"{interface}\"\n");
        redirector_config::parse("redirector.toml", &text).unwrap()
    }

    /// Returns `eth0` of this kind, and its VLAN `eth0.12`.
    fn with_vlan(kind: Option<&str>) -> Vec<Interface> {
        let device = Interface { name: "eth0".into(), index: 1, kind: kind.map(Into::into), ..Interface::default() };
        let kind = Some("vlan".into());
        let vlan = Interface { name: "eth0.12".into(), index: 2, kind, ..Interface::default() };
        vec![device, Interface { lower: Some(1), vlan: Some(12), ..vlan }]
    }

    #[test]
    fn only_configured_vlans_on_stacked_devices_get_their_own_program() {
        for (kind, configured, expected) in [
            (Some("bond"), "eth0.12", "eth0.12"),
            (Some("bridge"), "eth0.12", "eth0.12"),
            (Some("bridge"), "eth0", "eth0"),
            (Some("veth"), "eth0.12", "eth0"),
            (None, "eth0.12", "eth0"),
        ] {
            let mut all = with_vlan(kind);
            assert_eq!(separate_vlans(&config(configured), &mut all), expected == "eth0.12");
            assert_eq!(all[1].nic(&all).name, expected, "{configured} on {kind:?}");
            assert_eq!(all[1].vlan, Some(12), "paths need the tag, so that they do not repeat it");
        }
    }

    #[test]
    fn alb_bond_is_rejected_unless_it_is_below_a_bridge() {
        let mut all = with_vlan(Some("bond"));
        check_bonds(&config("eth0"), &all).unwrap();
        all[0].is_alb_bond = true;
        for name in ["eth0", "eth0.12"] {
            let message = check_bonds(&config(name), &all).unwrap_err().to_string();
            assert!(message.starts_with("the bond eth0 has mode balance-alb"), "{message}");
        }
        all[0].controller = Some(3);
        all.push(Interface { name: "br0".into(), index: 3, kind: Some("bridge".into()), ..Interface::default() });
        check_bonds(&config("br0"), &all).unwrap();
    }
}
