//! Disables offloads. On veth they leave checksums incomplete and segments merged, and XDP would see such packets.

use anyhow::ensure;
use anyhow::{Context, Result};
use redirector_base::net::ethtool::{Ethtool, Switch};

use super::{Lab, stub};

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

impl Lab {
    /// Gives a host without XDP the TSO and GRO of a NIC. The switch segments its packets and finishes their checksums, so
    /// other hosts get what a wire would carry.
    pub fn enable_offloads(&self, host: &str) -> Result<()> {
        // A veth has no TSO while its peer has an XDP program.
        self.host("bridge")?.run(|| stub::detach(host).and_then(|()| disable(host)))??;
        self.host(host)?.run(|| {
            stub::detach("eth0")?;
            let ethtool = Ethtool::open("eth0")?;
            for feature in ["tx-checksum-ip-generic", "tx-generic-segmentation", "tx-tcp-segmentation", "rx-gro"] {
                ethtool.set_feature(&ethtool.features()?, feature, true)?;
                ensure!(ethtool.features()?.is_on(feature) == Some(true), "cannot enable {feature} on {host}");
            }
            Ok(())
        })?
    }
}
