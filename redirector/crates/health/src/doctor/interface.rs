//! Gathers facts about one interface.

use std::fmt;

use redirector_base::net::ethtool::{Ethtool, Switch};
use redirector_base::netlink;
use redirector_base::netlink::{VethPeer, XdpFeatures};
use redirector_dataplane::network::stacked;
use redirector_dataplane::program::drivers::Hardware;
use redirector_dataplane::program::other_program;
use redirector_types::net::interface::{Attached, AttachedMode, Interface as KernelInterface};
use serde::Serialize;

use super::{TestMode, attach_test, driver_drops, net_setting};

/// The names of our programs, truncated to 15 characters by the kernel.
const OUR_PROGRAMS: [&str; 3] = ["redirector", "redirector_deca", "redirector_pass"];

/// Facts about one interface. `None` means unknown.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Interface {
    /// Its name in `ip link`.
    pub name: String,
    /// The kind of a virtual interface: `veth`, `bond`, `vlan`.
    pub kind: Option<String>,
    /// The driver's name, as in `ethtool -i`.
    pub driver: Option<String>,
    /// The NICs that would run its program: itself, or the members of a bond.
    pub hardware: Hardware,
    /// Whether it is up.
    pub up: bool,
    /// Whether it has a carrier.
    pub carrier: bool,
    /// Its MTU in bytes.
    pub mtu: u32,
    /// Size of a memory page, which limits the MTU of some drivers.
    pub page: u32,
    pub far_end: Option<VethPeer>,
    /// Whether the veth's peer leaves checksums unfinished.
    pub far_end_tx_checksum: Option<bool>,
    /// The bond or bridge that it is a member of.
    pub controller: Option<Controller>,
    /// The bond in mode `balance-alb` that it is, or that it is a VLAN of.
    pub alb_bond: Option<String>,
    /// The ports of a bridge that lead to this host's virtual machines and containers.
    pub guest_ports: Vec<String>,
    /// XDP programs that are attached to it.
    pub programs: Vec<Program>,
    /// The XDP features that its driver reports.
    pub features: Option<XdpFeatures>,
    /// Result of attaching a program in native mode, with the error text. `None` if not tested.
    pub trial: Option<Result<(), String>>,
    /// Frames that the driver dropped after XDP sent them, since the interface came up.
    pub driver_drops: Option<u64>,
    /// The largest MTU that works with native XDP, if the current one is too large.
    pub native_mtu: Option<u32>,
    /// The number of receive queues in use.
    pub queues: Option<u32>,
    /// Whether the NIC merges received segments (LRO).
    pub lro: Option<bool>,
    /// Whether the NIC, or a virtual machine's host, merges segments and this cannot be switched off.
    pub gro_hw_is_fixed: Option<bool>,
    /// Whether the NIC verifies received checksums.
    pub rx_checksum: Option<bool>,
    /// Whether the NIC computes checksums of sent packets.
    pub tx_checksum: Option<bool>,
    /// Whether the NIC removes VLAN tags from received packets.
    pub vlan_stripping: Option<bool>,
    /// The stricter of `net.ipv4.conf.all.rp_filter` and the interface's.
    pub rp_filter: Option<i64>,
    /// `net.ipv4.conf.X.forwarding`.
    pub forwarding4: Option<bool>,
    /// `net.ipv6.conf.all.forwarding`. For IPv6 the kernel ignores the interface's own setting.
    pub forwarding6: Option<bool>,
}

/// The bond or bridge above an interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Controller {
    pub name: String,
    /// Its kind: `bond`, `bridge`, `team`.
    pub kind: Option<String>,
}

/// An XDP program that is attached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Program {
    /// The kernel's program id.
    pub id: u32,
    /// Its name, truncated to 15 characters by the kernel.
    pub name: Option<String>,
    pub mode: AttachedMode,
    /// The processes that have it open, each as name and pid.
    pub holders: Vec<String>,
}

impl Program {
    /// Returns whether the program is one of ours.
    pub(crate) fn is_ours(&self) -> bool {
        self.name.as_deref().is_some_and(|name| OUR_PROGRAMS.contains(&name))
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = match self.mode {
            AttachedMode::Native => "native",
            AttachedMode::Generic => "generic",
            AttachedMode::Hardware => "on the NIC",
        };
        write!(f, "`{}` ({mode}, id {})", self.name.as_deref().unwrap_or("?"), self.id)
    }
}

/// Reads the facts about an interface. `all` are the interfaces of this host, among them its bond or bridge.
pub(super) async fn gather(
    interface: KernelInterface,
    all: &[KernelInterface],
    mode: TestMode,
) -> Result<Interface, netlink::Error> {
    let alb_bond = stacked::alb_bond(&interface, all).map(|bond| bond.0);
    let leads_to_guest = |device: &&KernelInterface| matches!(device.kind.as_deref(), Some("tun" | "veth"));
    let ports = interface.with_lower_devices(all).into_iter().skip(1);
    let guest_ports = ports.filter(leads_to_guest).map(|port| port.name.clone()).collect();
    let KernelInterface { name, index, mtu, up, carrier, kind, controller, xdp, .. } = interface;
    let controller = controller.map(|index| match all.iter().find(|other| other.index == index) {
        Some(found) => Controller { name: found.name.clone(), kind: found.kind.clone() },
        None => Controller { name: format!("number {index}"), kind: None },
    });
    // If another program is attached, the test would only report that.
    let trial = (mode == TestMode::Try && xdp.is_empty())
        .then(|| attach_test::attach(index).map_err(|error| error.to_string()));
    let far_end = if kind.as_deref() == Some("veth") { netlink::far_end(index).await? } else { None };
    let ethtool = Ethtool::open(&name).ok();
    let ethtool = ethtool.as_ref();
    let native_mtu = match (&trial, ethtool) {
        (Some(Err(_)), Some(ethtool)) => attach_test::native_mtu(ethtool, index, mtu),
        _ => None,
    };
    let features = ethtool.and_then(|ethtool| ethtool.features().ok());
    let is_on = |feature| features.as_ref()?.is_on(feature);
    let is_changeable = |feature| features.as_ref()?.is_changeable(feature);
    Ok(Interface {
        driver: ethtool.and_then(Ethtool::driver),
        hardware: Hardware::read([(name.as_str(), mtu)]),
        page: rustix::param::page_size() as u32,
        programs: programs(&xdp),
        features: netlink::xdp_features(index).await?,
        trial,
        far_end_tx_checksum: far_end.as_ref().and_then(VethPeer::has_checksum_offload),
        far_end,
        driver_drops: driver_drops(&name),
        native_mtu,
        queues: ethtool.and_then(Ethtool::queues),
        lro: is_on("rx-lro"),
        gro_hw_is_fixed: is_on("rx-gro-hw").map(|is_on| is_on && is_changeable("rx-gro-hw") == Some(false)),
        rx_checksum: ethtool.and_then(|ethtool| ethtool.switch(Switch::RxChecksum)),
        tx_checksum: ethtool.and_then(|ethtool| ethtool.switch(Switch::TxChecksum)),
        vlan_stripping: is_on("rx-vlan-hw-parse"),
        rp_filter: effective(&name, "rp_filter"),
        forwarding4: net_setting(&format!("ipv4/conf/{name}/forwarding")).map(|value| value != 0),
        forwarding6: net_setting("ipv6/conf/all/forwarding").map(|value| value != 0),
        name,
        kind,
        up,
        carrier,
        mtu,
        controller,
        alb_bond,
        guest_ports,
    })
}

/// Returns the attached programs with their names, which only root can read.
pub(super) fn programs(attached: &[Attached]) -> Vec<Program> {
    let programs = attached.iter().map(|&Attached { program: id, mode }| Program {
        id,
        name: other_program::name(id),
        mode,
        holders: other_program::holders(id),
    });
    programs.collect()
}

/// Returns the effective value of a setting: the kernel uses the greater of the interface's and `all`.
pub(super) fn effective(interface: &str, setting: &str) -> Option<i64> {
    let for_all = net_setting(&format!("ipv4/conf/all/{setting}"))?;
    Some(for_all.max(net_setting(&format!("ipv4/conf/{interface}/{setting}"))?))
}
