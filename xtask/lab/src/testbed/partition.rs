//! Partitions between hosts: nftables rules that drop frames in the fabric.

use anyhow::{Result, bail, ensure};

use super::{Fabric, Lab, Role};

const CUTS: &str = "lab_cuts";
const HEARTBEAT_PORT: u16 = 4200;
const AGENT_PORT: u16 = 4201;

/// Frames that a partition drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// All frames between the groups.
    BothWays,
    /// Frames from the first group to the second.
    OneWay,
    /// Only heartbeats, so that healthy nodes suspect each other.
    Heartbeats,
    /// Only messages between agents.
    Agents,
}

impl Lab {
    /// Partitions two groups of hosts until [`Lab::heal`], in addition to earlier partitions. Other hosts reach both
    /// groups.
    pub fn partition(&self, from: &[&str], to: &[&str], cut: Cut) -> Result<()> {
        ensure!(!from.is_empty() && !to.is_empty(), "name the hosts of two groups");
        for name in from.iter().chain(to) {
            self.member(name)?;
        }
        if let Some(both) = from.iter().find(|name| to.contains(name)) {
            bail!("{both} is in both groups");
        }
        let mut lines = table(self, CUTS);
        for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (from, to))) {
            let forth = format!("iifname {from} oifname {to}");
            let back = format!("iifname {to} oifname {from}");
            let port = match cut {
                Cut::BothWays | Cut::OneWay => None,
                Cut::Heartbeats => Some(HEARTBEAT_PORT),
                Cut::Agents => Some(AGENT_PORT),
            };
            for direction in [forth, back].iter().take(if cut == Cut::OneWay { 1 } else { 2 }) {
                match port {
                    None => lines.push(drop_rule(self, CUTS, direction)),
                    // Requests go to the port, and replies may come from it.
                    Some(port) => lines.extend(
                        ["dport", "sport"].map(|end| drop_rule(self, CUTS, &format!("{direction} udp {end} {port}"))),
                    ),
                }
            }
        }
        self.role(Role::Fabric).nft(&lines.join("\n"))
    }

    /// Adds a rule of nftables to the input of a backend, until [`Lab::heal`].
    pub fn refuse(&self, backend: &str, rule: &str) -> Result<()> {
        let chain = format!("add chain inet {CUTS} in {{ type filter hook input priority 0; }}");
        let lines = format!("add table inet {CUTS}\n{chain}\nadd rule inet {CUTS} in {rule}");
        self.host(backend)?.nft(&lines)
    }
}

pub(super) fn end_partitions(lab: &Lab) -> Result<()> {
    remove(lab, CUTS)?;
    let lines = format!("add table inet {CUTS}\ndelete table inet {CUTS}");
    lab.backends().iter().try_for_each(|backend| lab.host(backend)?.nft(&lines))
}

/// Drops packets to these prefixes on their way to a host, until [`unblock_delivery`].
pub(super) fn block_delivery(lab: &Lab, host: &str, prefixes: &[&str]) -> Result<()> {
    let name = block_table(host);
    let mut lines = table(lab, &name);
    lines.extend(prefixes.iter().map(|prefix| {
        let family = if prefix.contains(':') { "ip6" } else { "ip" };
        drop_rule(lab, &name, &format!("oifname {host} {family} daddr {prefix}"))
    }));
    lab.role(Role::Fabric).nft(&lines.join("\n"))
}

pub(super) fn unblock_delivery(lab: &Lab, host: &str) -> Result<()> {
    remove(lab, &block_table(host))
}

fn block_table(host: &str) -> String {
    format!("lab_block_{host}")
}

fn family(lab: &Lab) -> &'static str {
    if lab.topology().fabric == Fabric::Switched { "bridge" } else { "inet" }
}

/// Returns the lines that create a table with a chain, if it is missing.
fn table(lab: &Lab, name: &str) -> Vec<String> {
    let family = family(lab);
    let chain = "type filter hook forward priority 0; policy accept;";
    vec![format!("add table {family} {name}"), format!("add chain {family} {name} cut {{ {chain} }}")]
}

fn drop_rule(lab: &Lab, table: &str, what: &str) -> String {
    format!("add rule {} {table} cut {what} drop", family(lab))
}

fn remove(lab: &Lab, table: &str) -> Result<()> {
    // Deleting a missing table fails, so create it first.
    let family = family(lab);
    lab.role(Role::Fabric).nft(&format!("add table {family} {table}\ndelete table {family} {table}"))
}
