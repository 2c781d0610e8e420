//! Evaluates facts about one interface.

use redirector_config::XdpMode;
use redirector_dataplane::program::other_program;
use redirector_types::net::interface::AttachedMode;

use super::{INNER_MTU, TUNNEL_BYTES, driver, sysctl_name};
use crate::doctor::veth::{checksum_command, pass_command};
use crate::doctor::{Finding, Host, Interface, Level, Program};

/// Bytes of a page that a packet cannot use, if the driver puts each packet into one page: headroom, Ethernet and VLAN
/// headers, and the kernel's own data.
const PAGE_OVERHEAD: u32 = 598;

/// An MTU that worked with native XDP on every tested driver with 4 KiB pages.
const ONE_PAGE_MTU: u32 = 3000;

const RP_FILTER_STRICT: i64 = 1;

/// Evaluates an interface of this host.
pub(crate) fn interface(interface: &Interface, host: &Host) -> Vec<Finding> {
    let mut findings = vec![native(interface)];
    findings.extend(link(interface));
    findings.extend(lost_frames(interface));
    findings.extend(unfinished_checksums(interface));
    findings.extend(programs(interface));
    findings.extend(controller(interface));
    findings.extend(alb_bond(interface));
    findings.extend(guests(interface));
    if host.mode != XdpMode::Generic {
        findings.extend(native_limits(interface, host.mode));
    }
    findings.extend(tunnel_mtu(interface));
    findings.extend(queues(interface, host.cpus));
    findings.extend(offloads(interface));
    findings.extend(stack(interface));
    findings
}

/// Returns whether programs certainly run in generic mode on this interface.
fn is_generic(interface: &Interface) -> bool {
    if interface.programs.iter().any(|program| program.is_ours() && program.mode == AttachedMode::Generic) {
        return true;
    }
    match (&interface.trial, interface.features) {
        (Some(trial), _) => trial.is_err() && interface.native_mtu.is_none(),
        (None, Some(features)) => !features.native || lacks_guest_offloads(interface),
        (None, None) => lacks_guest_offloads(interface),
    }
}

/// Returns whether virtio_net rejects native XDP because the virtual machine's host merges segments and this cannot be
/// switched off.
fn lacks_guest_offloads(interface: &Interface) -> bool {
    interface.driver.as_deref() == Some("virtio_net") && interface.gro_hw_is_fixed == Some(true)
}

fn native(interface: &Interface) -> Finding {
    let name = &interface.name;
    let driver = format!("driver `{}`", interface.driver.as_deref().unwrap_or("unknown"));
    let warning = |message: String, fix: &str| Finding::warning(name, message).fix(fix);
    match (&interface.trial, interface.features) {
        (Some(Err(_)), _) if interface.native_mtu.is_some() => {
            Finding::ok(name, format!("native XDP works with a smaller MTU ({driver}, tested)"))
        }
        (None, _) if lacks_guest_offloads(interface) => warning(
            format!(
                "the {driver} rejects native XDP: this virtual machine's host does not offer `ctrl_guest_offloads`"
            ),
            "enable it on the host (QEMU: -device virtio-net-pci,ctrl_guest_offloads=on), or use mode = \"generic\", \
             several times slower",
        ),
        (Some(Err(error)), _) => warning(
            format!("the {driver} rejected a native XDP program: {error}"),
            "see the kernel's reason (dmesg | tail), or use mode = \"generic\", several times slower",
        ),
        (None, Some(features)) if !features.native => warning(
            format!("the {driver} has no native XDP: generic mode is used instead, several times slower"),
            "use a driver that supports it, such as mlx5, ice, i40e, ixgbe, bnxt, ena or virtio_net",
        ),
        (_, Some(features)) if !features.redirect => warning(
            format!("the {driver} has native XDP, but cannot redirect to other interfaces"),
            "configure paths so that packets leave through the interface they arrive on",
        ),
        (Some(Ok(())), _) => Finding::ok(name, format!("native XDP works ({driver}, tested)")),
        (None, Some(features)) if !features.transmit && !is_veth(interface) => {
            let message = "it accepts redirected packets only while a program is attached";
            Finding::note(name, format!("native XDP ({driver}); {message}"))
                .fix(format!("list {name} in the configuration"))
        }
        (None, Some(_)) => Finding::ok(name, format!("native XDP ({driver})")),
        (None, None) => Finding::note(name, format!("this kernel does not report whether the {driver} has native XDP"))
            .fix(format!("redirector doctor --test-attach {name} (briefly interrupts its traffic)")),
    }
}

/// Checks that the interface is up and has a carrier.
pub(crate) fn link(interface: &Interface) -> Option<Finding> {
    let name = &interface.name;
    if !interface.up {
        return Some(Finding::error(name, "is down").fix(format!("ip link set dev {name} up")));
    }
    (!interface.carrier).then(|| {
        Finding::warning(name, "has no carrier: no link partner").fix("check cable, switch port, or the veth's peer")
    })
}

fn is_veth(interface: &Interface) -> bool {
    interface.kind.as_deref() == Some("veth")
}

/// Checks whether frames that XDP sends through this interface are lost. The program cannot notice this and counts them
/// as sent.
fn lost_frames(interface: &Interface) -> Option<Finding> {
    let name = &interface.name;
    let drops = interface.driver_drops.unwrap_or(0);
    // A veth accepts frames from XDP only while its peer polls for them. The peer polls if it has an XDP program or
    // GRO.
    if is_veth(interface) && interface.features.is_some_and(|features| features.native && !features.transmit) {
        let is_used = interface.programs.iter().any(Program::is_ours);
        let level = if is_used { Level::Error } else { Level::Warning };
        let message = "frames that XDP sends here are lost, because this veth's peer has no XDP program";
        return Some(
            Finding::new(level, name, format!("{message} ({drops} lost so far)"))
                .fix(pass_command(interface.far_end.as_ref())),
        );
    }
    (drops > 0).then(|| {
        let message = format!("the driver dropped {drops} frames that XDP had sent, since the interface came up");
        Finding::warning(name, message).fix(if is_veth(interface) {
            format!("if the number grows: {}", pass_command(interface.far_end.as_ref()))
        } else {
            format!("if the number grows, enlarge the transmit ring: ethtool -G {name} tx 4096")
        })
    })
}

/// Checks that a veth's peer finishes the checksums of the packets that it sends here.
fn unfinished_checksums(interface: &Interface) -> Option<Finding> {
    let effect = "checksums stay incomplete, so backends drop the packets that XDP sends on";
    let message = match interface.far_end_tx_checksum {
        _ if !is_veth(interface) => return None,
        Some(false) => return None,
        Some(true) => format!("its peer has checksum offload on: {effect}"),
        None => format!("its peer cannot be read from here; if that has checksum offload on, {effect}"),
    };
    Some(Finding::warning(&interface.name, message).fix(checksum_command(interface.far_end.as_ref())))
}

/// Checks what native XDP needs of the interface's NICs.
fn native_limits(interface: &Interface, mode: XdpMode) -> Vec<Finding> {
    let nics = &interface.hardware.nics;
    let known_limit = nics.iter().find_map(|nic| driver::mtu(interface, nic, mode));
    let mut findings = Vec::from_iter(known_limit.or_else(|| native_mtu(interface, mode)));
    findings.extend(nics.iter().filter_map(|nic| driver::queues(interface, nic)));
    if !is_generic(interface) {
        findings.extend(nics.iter().filter_map(|nic| driver::restart(interface, nic)));
    }
    findings
}

fn programs(interface: &Interface) -> Vec<Finding> {
    let ours = interface.programs.iter().filter(|program| program.is_ours());
    let ours = ours.map(|program| Finding::ok(&interface.name, format!("our program {program} is attached")));
    ours.chain(foreign_programs(interface)).collect()
}

/// Finds XDP programs that block ours.
pub(crate) fn foreign_programs(interface: &Interface) -> impl Iterator<Item = Finding> {
    let name = &interface.name;
    let foreign = interface.programs.iter().filter(|program| !program.is_ours());
    foreign.map(move |program| {
        Finding::error(name, format!("another XDP program, {program}, is attached; an interface can have only one"))
            .fix(other_program::fix(name, program.name.as_deref(), &program.holders))
    })
}

fn controller(interface: &Interface) -> Option<Finding> {
    let name = &interface.name;
    if let Some(controller) = &interface.controller {
        let above = &controller.name;
        let kind = controller.kind.as_deref().unwrap_or("controller");
        return Some(match kind {
            "bridge" => Finding::error(
                name,
                format!("is a port of the bridge {above}, which has the node's addresses"),
            )
            .fix(format!(
                "name {above} in the configuration, with generic XDP; for native XDP, move the addresses to {name} \
                     and run: ip link set dev {name} nomaster"
            )),
            "openvswitch" => {
                let why = format!("the node's addresses are on {above}, so packets to its MAC address bypass XDP");
                Finding::warning(name, format!("is a port of the {kind} {above}: {why}"))
                    .fix(format!("use an interface outside the {kind}: ip link set dev {name} nomaster"))
            }
            _ => Finding::error(name, format!("is a member of the {kind} {above}: attach XDP to {above}"))
                .fix(format!("name {above} in the configuration instead of {name}")),
        });
    }
    match interface.kind.as_deref() {
        Some("bond") => {
            let needs = "driver support in all members, and a mode other than broadcast and balance-tlb";
            Some(Finding::note(name, format!("is a bond: native XDP needs {needs}")))
        }
        Some(kind @ ("vlan" | "macvlan" | "ipvlan")) => {
            let finding = Finding::warning(name, format!("is a {kind}: XDP on it is generic"));
            Some(finding.fix("use the interface below it, or an 802.1Q VLAN with the MAC address of that interface"))
        }
        _ => None,
    }
}

fn alb_bond(interface: &Interface) -> Option<Finding> {
    let bond = interface.alb_bond.as_ref()?;
    let message = format!("{bond} has mode balance-alb: clients send to MAC addresses that XDP does not serve");
    let fix = format!("change the mode of {bond} to balance-tlb, active-backup or 802.3ad");
    Some(Finding::error(&interface.name, message).fix(fix))
}

/// The kernel hands a guest's large segments to the bridge as they are, and XDP cannot split them.
fn guests(interface: &Interface) -> Option<Finding> {
    let port = interface.guest_ports.first()?;
    let message = format!("uploads to a VIP stall if they come from a guest with TSO, such as the one behind {port}");
    let fix = "in each VM or container of this host that uses a VIP: ethtool -K eth0 tso off gso off";
    Some(Finding::note(&interface.name, message).fix(fix))
}

/// Checks the MTU by the test, or else by the features that the driver reports.
fn native_mtu(interface: &Interface, mode: XdpMode) -> Option<Finding> {
    let Interface { name, mtu, page, .. } = interface;
    let refusal = driver::refusal_level(mode);
    if let Some(largest) = interface.native_mtu {
        let message = format!("MTU {mtu}: too large for native XDP with this driver; {largest} works (tested)");
        return Some(Finding::new(refusal, name, message).fix(format!("ip link set dev {name} mtu {largest}")));
    }
    if *mtu <= page.saturating_sub(PAGE_OVERHEAD) || is_generic(interface) {
        return None;
    }

    let frags = interface.features.map(|features| (features.receive_frags, features.transmit_frags));
    let (level, message) = match frags {
        Some((true, true)) => (Level::Ok, "larger than a page, and supported by the driver's XDP"),
        Some((true, false)) => {
            (Level::Warning, "packets larger than a page are received, but cannot be redirected to it")
        }
        Some((false, _)) => (refusal, "with native XDP, the driver supports only packets that fit into a page"),
        None => (Level::Warning, "with native XDP, many drivers support only packets that fit into a page"),
    };
    let finding = Finding::new(level, name, format!("MTU {mtu}: {message}"));
    let test_hint =
        format!("`redirector doctor --test-attach {name}` finds the largest possible MTU, but interrupts traffic");
    Some(match level {
        Level::Ok => finding,
        _ => finding.fix(format!("ip link set dev {name} mtu {ONE_PAGE_MTU} ({test_hint})")),
    })
}

fn tunnel_mtu(interface: &Interface) -> Option<Finding> {
    let Interface { name, mtu, .. } = interface;
    let needed = INNER_MTU + TUNNEL_BYTES;
    (*mtu < needed).then(|| {
        let message = format!("packets of {INNER_MTU} bytes do not fit into a tunnel; clients get ICMP packet too big");
        Finding::note(name, format!("MTU {mtu}: {message}"))
            .fix(format!("if it carries tunnels: ip link set dev {name} mtu {needed}, on switches and backends too"))
    })
}

fn queues(interface: &Interface, cpus: usize) -> Option<Finding> {
    let name = &interface.name;
    let queues = interface.queues?;
    if queues as usize >= cpus {
        return None;
    }
    let message = format!(
        "{queues} receive queue{} for {cpus} CPUs: the other CPUs stay idle",
        if queues == 1 { "" } else { "s" }
    );
    let fix = format!("ethtool -L {name} combined {cpus}, if the NIC supports it");
    // Virtual interfaces have no interrupts to distribute.
    let level = if queues <= 1 && interface.kind.is_none() { Level::Warning } else { Level::Note };
    Some(Finding::new(level, name, message).fix(fix))
}

fn offloads(interface: &Interface) -> Vec<Finding> {
    let name = &interface.name;
    let faults = [
        (
            interface.lro == Some(true),
            Finding::note(name, "LRO is on; the agent switches that off while XDP is attached"),
        ),
        (
            // The driver uses the same flag for accepting incomplete checksums and for verifying complete ones.
            interface.driver.as_deref() == Some("virtio_net")
                && interface.rx_checksum == Some(true)
                && is_generic(interface),
            Finding::warning(
                name,
                "virtual machines on the same host send incomplete checksums, and generic XDP cannot reply to such \
                 packets: `packet too big`, `unreachable` and resets are lost, and uploads through a tunnel may hang",
            )
            .fix("use native XDP, or disable it on the host (QEMU: -device virtio-net-pci,guest_csum=off)"),
        ),
        (
            interface.rx_checksum == Some(false),
            Finding::note(name, "the CPU verifies the checksums of packets that are passed to this host")
                .fix(format!("ethtool -K {name} rx on")),
        ),
        (
            interface.vlan_stripping == Some(true),
            Finding::note(name, "the NIC removes VLAN tags; the agent switches that off if this interface has VLANs"),
        ),
    ];
    faults.into_iter().filter_map(|(applies, finding)| applies.then_some(finding)).collect()
}

/// Checks how the kernel's network stack handles packets that XDP passes to it.
fn stack(interface: &Interface) -> Vec<Finding> {
    let name = &interface.name;
    let key = sysctl_name(name);
    let mut findings = Vec::new();
    if interface.rp_filter == Some(RP_FILTER_STRICT) {
        let message = "rp_filter is strict: packets whose replies would leave through another interface are dropped";
        findings.push(
            Finding::note(name, message)
                .fix(format!("sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.{key}.rp_filter=2")),
        );
    }
    // XDP asks the kernel for the route of such a reply. The kernel returns one only if it would forward packets
    // itself.
    let effect = "off: resets and ICMP errors go to the sender's MAC address, which a router with VRRP may not accept; \
                  those counted as `reply-via-kernel` need a running agent";
    if interface.forwarding4 == Some(false) {
        findings.push(
            Finding::note(name, format!("IPv4 forwarding is {effect}"))
                .fix(format!("sysctl -w net.ipv4.conf.{key}.forwarding=1")),
        );
    }
    if interface.forwarding6 == Some(false) {
        let keep = format!("if it learns routes from router advertisements, also net.ipv6.conf.{key}.accept_ra=2");
        findings.push(
            Finding::note(name, format!("IPv6 forwarding is {effect}"))
                .fix(format!("sysctl -w net.ipv6.conf.all.forwarding=1 ({keep})")),
        );
    }
    findings
}
