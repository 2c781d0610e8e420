//! Host profiles: what other software and other operators have done to a server. Without one, a node has the kernel's
//! defaults.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use fastrand::Rng;
use xtask::step;

use super::{Fabric, Host, Lab, Role, network, retry};

/// The file whose presence says that the nodes have a network manager.
const MANAGED: &str = "network-manager";

/// Docker's rules, as `iptables` writes them. No container has a published port.
const DOCKER_RULES: &str = r#"
table ip filter {
    chain FORWARD {
        type filter hook forward priority filter; policy drop;
        oifname "docker0" ct state related,established accept
        iifname "docker0" accept
    }
}
table ip6 filter {
    chain FORWARD { type filter hook forward priority filter; policy drop; }
}
table ip nat {
    chain DOCKER { iifname "docker0" return; }
    chain PREROUTING { type nat hook prerouting priority -100; fib daddr type local jump DOCKER; }
    chain OUTPUT { type nat hook output priority -100; ip daddr != 127.0.0.0/8 fib daddr type local jump DOCKER; }
    chain POSTROUTING { type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 oifname != "docker0" masquerade; }
}
"#;

/// A way in which real servers differ from a new network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostProfile {
    /// `rp_filter = 1`, as on RHEL.
    StrictRpFilter,
    /// A stateful firewall that opens only the ports that the guides list.
    Firewall,
    /// Docker's bridge and rules. It switches IPv4 forwarding on, with the policy `drop`.
    Docker,
    /// Further addresses on `eth0`, in the node's subnets and outside.
    ExtraAddresses,
    /// Removes the addresses that it does not know, at [`Lab::reload_network_managers`].
    NetworkManager,
}

impl HostProfile {
    pub const ALL: [Self; 5] =
        [Self::StrictRpFilter, Self::Firewall, Self::Docker, Self::ExtraAddresses, Self::NetworkManager];

    /// Draws each profile with a chance of one half.
    pub fn draw(seed: u64) -> Vec<Self> {
        let mut random = Rng::with_seed(seed);
        Self::ALL.into_iter().filter(|_| random.bool()).collect()
    }
}

impl Lab {
    /// Gives all nodes these profiles, and prints them. `ports` are those of other software on the nodes, which a firewall
    /// opens for TCP and UDP.
    pub fn apply_profiles(&self, profiles: &[HostProfile], ports: &[u16]) -> Result<()> {
        println!("  host profiles: {profiles:?}");
        for number in 1..=self.topology.nodes {
            let host = self.role(Role::Node(number));
            for profile in profiles {
                match profile {
                    HostProfile::StrictRpFilter => host.sysctl(&[("ipv4/conf/all/rp_filter", "1")])?,
                    HostProfile::Firewall => host.nft(&firewall_rules(ports))?,
                    HostProfile::Docker => install_docker(&host)?,
                    HostProfile::ExtraAddresses => host.ip(&extra_addresses(self.topology.fabric, number))?,
                    HostProfile::NetworkManager => fs::write(self.directory.join(MANAGED), "")?,
                }
            }
        }
        Ok(())
    }

    /// Lets the nodes' network managers remove the VIPs from their interfaces, if they have that profile. Waits until the VIPs are back.
    pub fn reload_network_managers(&self) -> Result<()> {
        if !self.directory.join(MANAGED).exists() {
            return Ok(());
        }
        let mut removed = BTreeSet::new();
        for node in self.nodes() {
            for vip in self.local_vips(&node)? {
                self.host(&node)?.ip(&[format!("address delete {vip}")])?;
                removed.insert(vip);
            }
        }
        // A floating VIP may come back on another node.
        retry(|| {
            let present = self.nodes().iter().map(|node| self.local_vips(node)).collect::<Result<Vec<_>>>()?.concat();
            ensure!(removed.iter().all(|vip| present.contains(vip)), "of {removed:?}, only {present:?} are back");
            Ok(())
        })
    }

    /// Returns the VIPs of a node with their interfaces, as `ip address` takes them.
    fn local_vips(&self, node: &str) -> Result<Vec<String>> {
        let addresses = step::read(self.host(node)?.command("ip").args(["-oneline", "address", "show"]))?;
        let vip = |line: &str| {
            let [_, device, _, address, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
            (address.starts_with("10.77.100.") || address.starts_with("fd77::100:"))
                .then(|| format!("{address} dev {device}"))
        };
        Ok(addresses.lines().filter_map(vip).collect())
    }

    /// Lets all nodes forward, as the guide says for mode `nat`.
    pub fn enable_forwarding(&self) -> Result<()> {
        self.nodes().iter().try_for_each(|node| self.host(node)?.sysctl(network::ROUTER))
    }
}

/// Returns the rules of a firewall such as ufw, with the ports that `docs/security.md` lists.
pub(crate) fn firewall_rules(ports: &[u16]) -> String {
    let further: String = ports.iter().map(|port| format!(", {port}")).collect();
    format!(
        "table inet host_firewall {{
            chain input {{
                type filter hook input priority filter; policy drop;
                iif lo accept
                icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert, nd-router-advert, mld-listener-query }} accept
                ct state invalid drop
                ct state established,related accept
                tcp dport {{ 4201{further} }} accept
                udp dport {{ 4200, 4201, 4203, 3784, 4784{further} }} accept
            }}
            chain forward {{ type filter hook forward priority filter; policy drop; }}
        }}\n"
    )
}

fn install_docker(host: &Host) -> Result<()> {
    host.sysctl(&[("ipv4/ip_forward", "1")])?;
    host.ip(&["link add docker0 up type bridge", "address add 172.17.0.1/16 dev docker0"])?;
    host.nft(DOCKER_RULES)
}

fn extra_addresses(fabric: Fabric, node: u8) -> [String; 4] {
    let (bits4, bits6) = if fabric == Fabric::Switched { (16, 64) } else { (32, 128) };
    let addresses = [
        format!("10.77.8.{node}/{bits4}"),
        format!("192.168.88.{node}/24"),
        format!("fd77::8:{node}/{bits6}"),
        format!("2001:db8:88::{node}/64"),
    ];
    addresses.map(|address| format!("address add {address} dev eth0"))
}
