//! Reads carriers, addresses and XDP modes of the configured interfaces.

use std::net::IpAddr;

use redirector_base::netlink;
use redirector_config::{Config, Prefix, XdpMode};
use redirector_dataplane::host_addresses;
use redirector_dataplane::network::stacked;
use redirector_types::net::interface::AttachedMode;

/// State of the configured interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InterfaceStates {
    /// Interfaces with a carrier.
    pub carried: usize,
    /// Interfaces with XDP in the configured mode.
    pub attached: usize,
    /// Whether all interfaces have XDP, in any mode.
    pub is_attached: bool,
    /// Names of the interfaces without a carrier.
    pub without_carrier: Vec<String>,
    /// The first of them that does not exist at all.
    pub missing: Option<String>,
    /// Why an interface is not usable, if it has become a port of a bridge or of a bond, or a bond in a wrong mode.
    pub port_problem: Option<String>,
    /// The subnets of the interfaces, each with its interface's name.
    pub subnets: Vec<(String, Prefix)>,
    /// The address of this node's member, if no interface has it.
    pub missing_address: Option<IpAddr>,
}

/// Returns the state of the configured interfaces, or `None` if the kernel does not list them.
pub async fn read(config: &Config) -> Option<InterfaceStates> {
    let all = match netlink::interfaces().await {
        Ok(all) => all,
        Err(error) => {
            tracing::warn!(%error, "cannot read the interfaces: it is unknown whether XDP is attached");
            return None;
        }
    };
    let port_problem = host_addresses::check_ports(config, &all).err().map(|error| error.to_string());
    let port_problem = port_problem.or_else(|| stacked::check_bonds(config, &all).err().map(|error| error.to_string()));
    let own = config.members.iter().find(|member| member.id == config.node.id);
    let missing_address = own.filter(|_| host_addresses::check_member(config, &all).is_err()).map(|own| own.address);
    let mut states = InterfaceStates { is_attached: true, port_problem, missing_address, ..InterfaceStates::default() };
    for interface in &config.interfaces {
        let found = all.iter().find(|found| found.name == interface.name);
        let fits = |mode| match interface.mode {
            XdpMode::Auto => true,
            XdpMode::Native => mode != AttachedMode::Generic,
            XdpMode::Generic => mode == AttachedMode::Generic,
        };
        if found.is_none() {
            states.missing.get_or_insert_with(|| interface.name.clone());
        }
        if found.is_some_and(|found| found.carrier) {
            states.carried += 1
        } else {
            states.without_carrier.push(interface.name.clone())
        }
        let subnet = |(address, length): &(_, u8)| (interface.name.clone(), Prefix::around(*address, *length));
        states.subnets.extend(found.iter().flat_map(|found| &found.addresses).map(subnet));
        let nic = found.map(|found| found.nic(&all));
        states.attached += usize::from(nic.is_some_and(|nic| nic.xdp.iter().any(|xdp| fits(xdp.mode))));
        states.is_attached &= nic.is_some_and(|nic| !nic.xdp.is_empty());
    }
    Some(states)
}
