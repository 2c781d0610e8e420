//! Steers [clients on this host](redirector_tables::desired::local_clients) through XDP. All functions block.
//!
//! The veth pair, the routes and the rules outlive the agent, as the XDP programs do.
//!
//! The agent repairs these changes every 2 s. `unload` undoes them, as does a restart without the setting.
//!
//! | change | purpose |
//! |---|---|
//! | the veth pair `redirector0` and `redirector1` | XDP runs on the latter, as one of the 16 interfaces |
//! | the routing table 4200, and rules of priority 0 | lead packets for VIPs into `redirector0` |
//! | the nftables table `inet redirector_clients` | sets the marks 0x1061 to 0x1063 |
//! | masquerading there, if the host forwards | gives containers the node's address; needs conntrack |
//! | `accept_local` on each interface, if the kernel accepts a VIP | requests may return by way of another node |
//! | `src_valid_mark` there, if `rp_filter` is strict | the filter stays strict, and accepts the VIP's replies |

use std::net::Ipv4Addr;
use std::path::Path;
use std::{fs, io};

use redirector_base::net::ethtool::{Ethtool, Switch};
use redirector_base::net::interface;
use redirector_base::netlink::nftables::Table;
use redirector_base::netlink::policy_routing;
use redirector_base::netlink::{self, nftables, veth_pair};
use redirector_tables::desired::local_clients::{CLIENT_END, LocalClients, TABLE, XDP_END, is_own_rule};
use redirector_types::net::nftables::Family;
use redirector_types::net::route::RouteTable;

use super::host_setup::{self, HostSetupError};

/// The MAC address of both ends. It is locally administered, and never leaves the host.
const MAC: [u8; 6] = [0x02, 0x52, 0x44, 0x4c, 0x43, 0x01];

/// Placeholders that no packet uses: on an interface without an address, even a loose `rp_filter` is strict.
const CLIENT_END_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 42);
const XDP_END_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 43);

/// The rules that were last written to nftables.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct WrittenRules {
    chains: nftables::Chains,
    fingerprint: Option<u64>,
}

/// The indices of the veth pair.
#[derive(Clone, Copy)]
struct Ends {
    client: u32,
    xdp: u32,
}

/// Creates the veth pair unless it exists. No packet enters it before [`keep`]. `directory` has the pins.
pub fn create_veth(directory: &Path) -> Result<(), HostSetupError> {
    host_setup::note_change(directory)?;
    if interface::index(CLIENT_END).is_err() {
        veth_pair::create([CLIENT_END, XDP_END], MAC)?;
    }
    Ok(())
}

/// Adds what the host lacks of the setup, and removes what is no longer wanted.
pub fn keep(directory: &Path, wanted: &LocalClients, written: &mut WrittenRules) -> Result<(), HostSetupError> {
    create_veth(directory)?;
    let ends = Ends {
        client: bring_up_end(CLIENT_END, CLIENT_END_ADDRESS, wanted)?,
        xdp: bring_up_end(XDP_END, XDP_END_ADDRESS, wanted)?,
    };
    let interfaces = wanted.interfaces.keys().cloned().collect::<Vec<_>>();
    host_setup::keep_src_valid_mark(directory, &interfaces)?;

    // Most programs need no marks, so a failure of nftables must not keep the routes out.
    let marks = ensure_nftables(wanted, ends, written);
    for family in [Family::V4, Family::V6] {
        match wanted.steering(family) {
            Some(steering) => {
                policy_routing::sync_table(family, TABLE, &steering.routes(ends.client))?;
                policy_routing::keep_first_rules(family, &wanted.routing_rules(), is_own_rule)?;
            }
            None => remove_routing(family)?,
        }
    }
    Ok(marks?)
}

/// Removes the whole setup, if an agent with these pins may have made it.
pub fn remove(directory: &Path) -> Result<(), HostSetupError> {
    if !host_setup::is_changed(directory)? {
        return Ok(());
    }
    remove_routing(Family::V4)?;
    remove_routing(Family::V6)?;
    nftables::remove(Table::LocalClients)?;
    veth_pair::delete(CLIENT_END)?;
    host_setup::keep_src_valid_mark(directory, &[])
}

fn remove_routing(family: Family) -> Result<(), netlink::Error> {
    policy_routing::keep_first_rules(family, &[], is_own_rule)?;
    policy_routing::sync_table(family, TABLE, &RouteTable::new())
}

/// Returns the index of the end.
fn bring_up_end(name: &str, address: Ipv4Addr, wanted: &LocalClients) -> Result<u32, HostSetupError> {
    let index = configure_end(name, wanted).map_err(|source| HostSetupError::Veth { name: name.to_owned(), source })?;
    veth_pair::bring_up_end(index, wanted.mtu, address)?;
    Ok(index)
}

fn configure_end(name: &str, wanted: &LocalClients) -> io::Result<u32> {
    // With checksum offload, XDP would forward partial checksums. Switching it off also disables TSO.
    let ethtool = Ethtool::open(name)?;
    if ethtool.switch(Switch::TxChecksum) != Some(false) {
        ethtool.switch_off(Switch::TxChecksum)?;
    }

    // Both ends receive packets from this host's own addresses.
    ensure_sysctl(&format!("ipv4/conf/{name}/accept_local"), "1")?;
    ensure_sysctl(&format!("ipv4/conf/{name}/rp_filter"), "2")?;
    if wanted.steering(Family::V6).is_some() {
        ensure_sysctl(&format!("ipv6/conf/{name}/disable_ipv6"), "0")?;
    }
    interface::index(name)
}

fn ensure_nftables(wanted: &LocalClients, ends: Ends, written: &mut WrittenRules) -> Result<(), netlink::Error> {
    let mut chains = nftables::Chains::default();
    for (family, forwarding) in [(Family::V4, "ipv4/ip_forward"), (Family::V6, "ipv6/conf/all/forwarding")] {
        let Some(steering) = wanted.steering(family) else { continue };
        // A NAT rule enables conntrack for the whole host. Only a host that forwards, for containers, needs the rule.
        if has_sysctl(forwarding, "0") {
            chains.prerouting.extend(wanted.marks_for_programs(steering, ends.xdp));
        } else {
            chains.prerouting.extend(wanted.marks_for_containers(steering, ends.xdp));
            chains.source_nat.push(steering.source_nat(ends.client));
        }
    }

    // A firewall may flush the ruleset between the write and its fingerprint. A missing table must not pass as unchanged.
    let present = nftables::fingerprint(Table::LocalClients)?;
    let is_missing = present.is_none() && chains != nftables::Chains::default();
    if is_missing || written.chains != chains || written.fingerprint != present {
        nftables::replace(Table::LocalClients, &chains)?;
        *written = WrittenRules { chains, fingerprint: nftables::fingerprint(Table::LocalClients)? };
    }
    Ok(())
}

fn has_sysctl(name: &str, value: &str) -> bool {
    fs::read_to_string(format!("/proc/sys/net/{name}")).is_ok_and(|present| present.trim() == value)
}

fn ensure_sysctl(name: &str, value: &str) -> io::Result<()> {
    if has_sysctl(name, value) { Ok(()) } else { fs::write(format!("/proc/sys/net/{name}"), value) }
}
