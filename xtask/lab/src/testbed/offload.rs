//! Disables offloads. On veth they leave checksums incomplete and segments merged, and XDP would see such packets.

use anyhow::{Context, Result};
use redirector_base::net::ethtool::{Ethtool, Switch};

const OFFLOADS: [(&str, Switch); 5] = [
    ("tx checksumming", Switch::TxChecksum),
    ("TSO", Switch::TcpSegmentation),
    ("GSO", Switch::GenericSegmentation),
    ("GRO", Switch::GenericReceive),
    // XDP reads the VLAN tag from the packet.
    ("LRO and VLAN acceleration", Switch::Flags),
];

/// Disables offloads of an interface in the network namespace of this thread. Call it after attaching an XDP program,
/// since that enables GRO on a veth.
pub(super) fn disable(interface: &str) -> Result<()> {
    let ethtool = Ethtool::open(interface).with_context(|| format!("cannot use ethtool on `{interface}`"))?;
    for (what, switch) in OFFLOADS {
        match ethtool.switch_off(switch) {
            // An XDP program on the peer fixes TSO of this side. That is fine if it is off.
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) && ethtool.switch(switch) == Some(false) => {}
            result => result.with_context(|| format!("cannot disable {what} on {interface}"))?,
        }
    }
    Ok(())
}
