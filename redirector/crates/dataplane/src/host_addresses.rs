//! Checks a configuration against this host's interfaces, addresses and sysctls, and finds the subnets of its VIPs.

use std::fs;
use std::net::{IpAddr, UdpSocket};

use redirector_base::{net, netlink};
use redirector_config::{
    Advertise, Config, DefaultAction, Diagnostics, Echo, InterfaceConfig, Mode, Prefix, VipConfig,
};
use redirector_tables::desired::CompileError;
use redirector_tables::desired::local_vips::passed_to_holder;
use redirector_types::net::interface::Interface;

/// Checks that the addresses in a configuration are valid on this host.
///
/// # Errors
/// - [`CompileError::NotHere`] if no interface has the address of this node's member.
/// - [`CompileError::OwnAddress`] if a VIP covers an address of this host.
/// - [`CompileError::NoForwarding`] if a pool has mode `nat`, but IP forwarding is off.
/// - [`CompileError::NotAccepted`] if a VIP passes packets to the kernel, which does not accept them.
pub fn check(config: &Config, interfaces: &[Interface]) -> Result<(), CompileError> {
    check_member(config, interfaces)?;
    check_own(config, interfaces)?;
    check_forwarding(config)?;
    // A socket can bind to an address only if the kernel accepts packets to it.
    check_accepted(config, |address| UdpSocket::bind((address, 0)).is_ok())
}

/// Decides by this host's subnets how the VIPs without `advertise` are reached. `running` are the VIPs so far.
pub fn decide_advertise(config: &mut Config, running: &[VipConfig]) {
    if config.vips.iter().any(|vip| config.depends_on_subnets(vip)) {
        config.decide_advertise(&subnets(config), running);
    }
}

/// Checks that [`decide_advertise`] finds a subnet for each new VIP. A host that has no address yet cannot tell.
pub fn check_advertise(file: &str, config: &Config, running: &[VipConfig]) -> Result<(), Diagnostics> {
    let subnets = subnets(config);
    if subnets.is_empty() { Ok(()) } else { config.check_advertise(file, &subnets, running) }
}

/// Returns the subnets of the configured interfaces, each with its interface's name.
pub fn subnets(config: &Config) -> Vec<(String, Prefix)> {
    let addresses = netlink::interface::addresses().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the subnets of this host: new VIPs without `advertise` count as routed");
        Vec::new()
    });
    let mut subnets = Vec::new();
    for InterfaceConfig { name, .. } in &config.interfaces {
        let index = net::interface::index(name).ok();
        let own = addresses.iter().filter(|(interface, ..)| Some(*interface) == index);
        subnets.extend(own.map(|&(_, address, length)| (name.clone(), Prefix::around(address, length))));
    }
    subnets
}

/// Returns whether packets from the network to the interface's addresses must reach this host. On a loopback or dummy
/// interface, an address only makes the kernel accept a VIP's packets.
pub fn is_reachable(interface: &Interface) -> bool {
    interface.name != "lo" && interface.kind.as_deref() != Some("dummy")
}

/// Rejects another host's address for this node's own member: its agent could not listen there.
pub fn check_member(config: &Config, interfaces: &[Interface]) -> Result<(), CompileError> {
    let Some(own) = config.members.iter().find(|member| member.id == config.node.id) else { return Ok(()) };
    let mut addresses = interfaces.iter().flat_map(|interface| &interface.addresses);
    if addresses.any(|(address, _)| *address == own.address) {
        Ok(())
    } else {
        Err(CompileError::NotHere { node: own.name.clone(), address: own.address })
    }
}

/// Checks that this host has the configured interfaces. Other checks would blame routes or subnets for a missing one.
pub fn check_interfaces(config: &Config, interfaces: &[Interface]) -> Result<(), CompileError> {
    /// Most interfaces that the error lists. A host with containers has hundreds, and its NICs come first.
    const LISTED_MAX: usize = 16;

    let names = interfaces.iter().map(|interface| &interface.name);
    match config.interfaces.iter().find(|configured| names.clone().all(|name| *name != configured.name)) {
        Some(missing) => Err(CompileError::UnknownInterface {
            name: missing.name.clone(),
            existing: names.take(LISTED_MAX).cloned().collect(),
        }),
        None => Ok(()),
    }
}

/// Rejects an interface that is a port of a bridge or of a bond. The host's addresses and next hops are on that device, so
/// checks would get no responses.
pub fn check_ports(config: &Config, interfaces: &[Interface]) -> Result<(), CompileError> {
    for port in interfaces.iter().filter(|found| config.interfaces.iter().any(|it| it.name == found.name)) {
        if let Some(above) = interfaces.iter().find(|above| port.controller == Some(above.index))
            && let Some(kind @ ("bridge" | "bond" | "team")) = above.kind.as_deref()
        {
            let interface = port.name.clone();
            let controller = above.name.clone();
            return Err(CompileError::Port { interface, kind: kind.to_owned(), controller });
        }
    }
    Ok(())
}

/// Rejects VIPs that are addresses of this host, since XDP would then take all packets to them: heartbeats, those of
/// the agent, and SSH.
fn check_own(config: &Config, interfaces: &[Interface]) -> Result<(), CompileError> {
    for interface in interfaces.iter().filter(|interface| is_reachable(interface)) {
        for &(address, _) in &interface.addresses {
            // Another node may have accepted a managed VIP. Rejecting it here would block all further changes.
            if let Some(vip) = config.vips.iter().find(|vip| !vip.is_managed && vip.address.contains(address)) {
                return Err(CompileError::OwnAddress { vip: vip.address, address, interface: interface.name.clone() });
            }
        }
    }
    Ok(())
}

/// Rejects mode `nat` on a host that does not forward. The agent does not switch that on: it opens the host's other
/// networks too, and an IPv6 router ignores router advertisements.
pub fn check_forwarding(config: &Config) -> Result<(), CompileError> {
    for (v6, family, setting) in
        [(false, "ipv4", "net.ipv4.ip_forward"), (true, "ipv6", "net.ipv6.conf.all.forwarding")]
    {
        let is_off = |interface: &InterfaceConfig| {
            let file = format!("/proc/sys/net/{family}/conf/{}/forwarding", interface.name);
            fs::read_to_string(file).is_ok_and(|value| value.trim() == "0")
        };
        let mut pools = config.pools.iter().filter(|pool| pool.mode == Mode::Nat);
        if let Some(pool) = pools.find(|pool| pool.backends.iter().any(|backend| backend.address.is_ipv6() == v6))
            && config.interfaces.iter().all(is_off)
        {
            return Err(CompileError::NoForwarding { pool: pool.name.clone(), setting });
        }
    }
    Ok(())
}

/// Rejects VIPs whose packets pass to the kernel although it does not accept them. It would send them back to the
/// router, in circles until their TTL expires.
fn check_accepted(config: &Config, accepts: impl Fn(IpAddr) -> bool) -> Result<(), CompileError> {
    let passes =
        config.vips.iter().filter(|vip| vip.default_action == DefaultAction::Pass || vip.icmp_echo == Echo::Pass);
    // The agent adds two kinds of VIPs to the host itself: these ones, and floating VIPs.
    let of_agent = passed_to_holder(config);
    let passes = passes.filter(|vip| vip.advertise != Advertise::Floating && !of_agent.contains(&vip.address));
    match passes.map(|vip| vip.address).find(|vip| !accepts(vip.address())) {
        Some(vip) => Err(CompileError::NotAccepted(vip)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(vips: &str) -> Config {
        let text = format!("[node]\nid = 1\nname = \"n1\"\n[[interface]]\nname = \"eth0\"\n{vips}");
        redirector_config::parse("redirector.toml", &text).unwrap()
    }

    fn interface(name: &str, address: &str) -> Interface {
        Interface { name: name.to_owned(), addresses: vec![(address.parse().unwrap(), 24)], ..Interface::default() }
    }

    #[test]
    fn vip_that_covers_an_address_of_the_host_is_rejected() {
        let config = config("[[vip]]\naddress = \"192.0.2.0/24\"\n");
        check_own(&config, &[interface("eth0", "198.51.100.1"), interface("lo", "192.0.2.7")]).unwrap();
        let rejected = check_own(&config, &[interface("eth1", "192.0.2.7")]).unwrap_err().to_string();
        assert!(rejected.contains("192.0.2.0/24") && rejected.contains("192.0.2.7 on eth1"), "{rejected}");
    }

    #[test]
    fn member_has_an_address_of_its_own_host() {
        let member =
            |id, last| format!("[[member]]\nname = \"n{id}\"\naddress = \"192.0.2.{last}\"\ninterface = \"eth0\"\n");
        let files = "ca = \"a\"\ncertificate = \"b\"\nprivate_key = \"c\"\nkey = \"000102030405060708090a0b0c0d0e0f\"";
        let swapped = config(&format!("[cluster]\n{files}\n{}{}", member(1, 2), member(2, 1)));
        let rejected = check_member(&swapped, &[interface("eth0", "192.0.2.1")]).unwrap_err().to_string();
        assert!(rejected.contains("192.0.2.2") && rejected.contains("node n1"), "{rejected}");
        check_member(&swapped, &[interface("eth0", "192.0.2.1"), interface("eth1", "192.0.2.2")]).unwrap();
    }

    #[test]
    fn kernel_must_accept_passed_vips() {
        let passed = config("[[vip]]\naddress = \"192.0.2.1\"\nicmp_echo = \"pass\"\n");
        check_accepted(&passed, |address| address == IpAddr::from([192, 0, 2, 1])).unwrap();
        let rejected = check_accepted(&passed, |_| false).unwrap_err().to_string();
        assert!(rejected.contains("ip address add 192.0.2.1 dev lo"), "{rejected}");
        check_accepted(&config("[[vip]]\naddress = \"192.0.2.1\"\n"), |_| false).unwrap();
    }
}
