//! What the product must do in a VLAN on a bond of both NICs.

use anyhow::{Context as _, Result, bail, ensure};

use super::Mode;
use super::checks::{ensure_answered, ensure_clean, ensure_uploaded, settings};
use super::testbed::{BOND_VLAN, MTU, ON_BOND, Testbed, VLAN};
use crate::testbed::Role;

/// Time limit for the agent to notice a new member.
const WAIT_SECONDS: u32 = 120;

/// Runs the product in one mode, and removes it. Returns what has worked.
pub(super) fn check_mode(testbed: &mut Testbed, mode: Mode) -> Result<String> {
    // Only a new configuration is refused.
    testbed.run("busybox rm -rf /var/lib/redirector")?;
    create_bond(testbed, "balance-alb")?;
    let Err(error) = testbed.run("redirector load") else { bail!("balance-alb was not refused") };
    ensure!(format!("{error:#}").contains("bond0 has mode balance-alb"), "the reason is missing: {error:#}");
    testbed.run("ip link delete bond0")?;

    create_bond(testbed, "active-backup")?;
    let before = settings(testbed)?;
    testbed.run(&format!("start {}", mode.name()))?;
    ensure_served(testbed).context("after the start")?;
    let of_bond = testbed.run("ethtool -k bond0")?;
    ensure!(of_bond.contains("large-receive-offload: off"), "the bond has LRO:\n{of_bond}");

    // Only the agent can give the new member its settings.
    testbed.run("ip link set eth1 master bond0")?;
    let setting = match mode {
        Mode::Native => "rx-vlan-offload: off",
        Mode::Generic => "generic-receive-offload: off",
    };
    let has_it = format!("ethtool -k eth1 | busybox grep -q '{setting}'");
    testbed.run(&format!(
        "for _ in $(busybox seq {WAIT_SECONDS}); do {has_it} && break; busybox sleep 1; done; {has_it}"
    ))?;
    testbed.run("ip link set eth0 nomaster")?;
    ensure_served(testbed).context("on a new member")?;
    let stats = testbed.run("redirector get stats")?;
    ensure!(!stats.contains("too-big") && !stats.contains("mtu-exceeded"), "segments were merged:\n{stats}");

    // The second start finds the programs attached, and leaves them where they are.
    testbed.run("stop && start auto")?;
    ensure_served(testbed).context("after a restart")?;
    let expected = match mode {
        Mode::Native => "bond0",
        Mode::Generic => "bond0.12@bond0",
    };
    let attached = testbed.run("ip -oneline link show | busybox grep xdp | busybox cut -d: -f2")?;
    ensure!(attached == expected, "XDP is attached to {attached}, expected {expected}");

    testbed.run("stop && redirector unload")?;
    ensure_clean(testbed, &before).context("after `unload`")?;
    testbed.run("ip link delete bond0")?;
    Ok("works, also on a new member; refuses balance-alb".to_owned())
}

/// Creates a bond with `eth0` as its only member, and a VLAN on it that has the machine's address.
fn create_bond(testbed: &mut Testbed, mode: &str) -> Result<()> {
    let commands = [
        format!("ip link add bond0 mtu {MTU} type bond miimon 100 mode {mode}"),
        // With a member's own address, the bond would share it with that NIC after it has left.
        "ip link set bond0 address 02:00:00:77:99:01".to_owned(),
        "ip link set eth0 master bond0".to_owned(),
        "ip link set bond0 up".to_owned(),
        format!("ip link add link bond0 name {BOND_VLAN} up type vlan id {VLAN}"),
        format!("ip address add {}/16 dev {BOND_VLAN}", Role::Node(1).v4()),
    ];
    testbed.run(&commands.join(" && ")).map(drop)
}

/// Sends requests from a client that must first ask for the VIP by ARP.
fn ensure_served(testbed: &Testbed) -> Result<()> {
    let client = testbed.tagged_client()?;
    let target = ON_BOND.target();
    client.ip(&[format!("route replace {} dev eth0", target.ip()), "neighbour flush dev eth0".to_owned()])?;
    ensure_answered(testbed, &client, target)?;
    ensure_uploaded(&client, target)
}
