//! Builds the network of a lab: namespaces, links, addresses, routes, XDP stubs.

use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use redirector_base::proc::bpf_mounts;
use xtask::step;

use super::host::{Host, ip_batch};
use super::stub::Stub;
use super::topology::{Between, Fabric, Role, Topology, VIPS4, VIPS6, client_addresses, mac_text};
use super::{Lab, namespace, offload};

/// The client's MTU. Other hosts have a larger one, with room for encapsulation.
const CLIENT_MTU: u16 = 1500;

/// Time limit for new links to come up, on an emulated CPU too.
const LINKS_TIMEOUT: Duration = Duration::from_secs(60);

/// Settings of every host. A new namespace inherits those of IPv4 from the machine, so the kernel's defaults are written.
/// There is no duplicate address detection: a real host has finished it long before the first packet.
const EVERYWHERE: &[(&str, &str)] = &[
    ("ipv4/ip_forward", "0"),
    ("ipv4/conf/all/rp_filter", "0"),
    ("ipv4/conf/default/rp_filter", "0"),
    ("ipv6/conf/all/accept_dad", "0"),
    ("ipv6/conf/default/accept_dad", "0"),
];
/// Settings of all hosts but the nodes. No ICMP redirects, since the client would bypass the nodes. Multipath by ports, so
/// that flows of one client enter at different nodes.
const AROUND_NODES: &[(&str, &str)] = &[
    ("ipv4/conf/all/accept_redirects", "0"),
    ("ipv4/conf/default/accept_redirects", "0"),
    ("ipv4/conf/all/send_redirects", "0"),
    ("ipv4/conf/default/send_redirects", "0"),
    ("ipv6/conf/default/accept_ra", "0"),
    ("ipv6/conf/default/accept_redirects", "0"),
    ("ipv4/fib_multipath_hash_policy", "1"),
    ("ipv6/fib_multipath_hash_policy", "1"),
    ("ipv4/ip_local_port_range", "10000 65000"),
];
/// A backend has the VIPs on `lo`. It must not answer ARP for them, nor use them as source of ARP requests.
const BACKEND: &[(&str, &str)] = &[("ipv4/conf/all/arp_ignore", "1"), ("ipv4/conf/all/arp_announce", "2")];
/// A bridge passes frames on as a switch does, without the packet filters of the IP layer.
const SWITCH: &[(&str, &str)] = &[("bridge/bridge-nf-call-iptables", "0"), ("bridge/bridge-nf-call-ip6tables", "0")];
pub(super) const ROUTER: &[(&str, &str)] = &[("ipv4/ip_forward", "1"), ("ipv6/conf/all/forwarding", "1")];

/// Builds the network. After an error, the caller must take down the lab.
pub(super) fn build(lab: &Lab) -> Result<()> {
    let topology = lab.topology();
    let roles = topology.hosts();
    let fabric = lab.role(Role::Fabric);
    let all: Vec<Host> = std::iter::once(fabric.clone()).chain(roles.iter().map(|&role| lab.role(role))).collect();
    let namespaces: Vec<String> = all.iter().map(|host| format!("netns add {}", host.namespace())).collect();
    ip_batch(Command::new("ip"), &namespaces).context("making the network namespaces")?;

    for (host, role) in all.iter().zip(std::iter::once(&Role::Fabric).chain(&roles)) {
        host.sysctl(EVERYWHERE)?;
        if !matches!(role, Role::Node(_)) {
            host.sysctl(AROUND_NODES)?;
        }
        match role {
            Role::Backend(_) => host.sysctl(BACKEND)?,
            Role::Fabric if topology.fabric == Fabric::Routed => host.sysctl(ROUTER)?,
            // Without the kernel module, the settings are missing and no bridge filters.
            Role::Fabric if fs::exists("/proc/sys/net/bridge")? => host.sysctl(SWITCH)?,
            _ => {}
        }
    }

    let mut lines = vec!["link set lo up".to_owned()];
    if topology.fabric == Fabric::Switched {
        lines.push("link add br0 type bridge mcast_snooping 0".into());
        lines.push("link set br0 up".into());
    }
    if topology.between {
        for bridge in Between::ALL.map(Between::bridge) {
            lines.push(format!("link add {bridge} type bridge mcast_snooping 0"));
            lines.push(format!("link set {bridge} up"));
        }
    }
    for &role in &roles {
        lines.extend(fabric_end(topology, role));
    }
    fabric.ip(&lines)?;
    for &role in &roles {
        lab.role(role).ip(&host_end(topology, role))?;
    }
    if topology.fabric == Fabric::Routed && topology.nodes > 0 {
        fabric.ip(&vip_routes(topology))?;
    }

    let stub = Stub::pass()?;
    fabric.run(|| {
        for interface in roles.iter().flat_map(|role| topology.ends(*role)) {
            stub.attach(&interface)?;
            offload::disable(&interface)?;
        }
        anyhow::Ok(())
    })??;
    for &role in &roles {
        lab.role(role).run(|| {
            // On nodes and backends the redirector and its decapsulator attach their programs, which fails if there is
            // one.
            if role == Role::Client {
                stub.attach("eth0")?;
            }
            topology.interfaces(role).into_iter().try_for_each(offload::disable)
        })??;
    }
    all.iter().try_for_each(wait_for_links)
}

/// Waits until all veths of a host pass frames. The kernel acts on a new carrier up to a second later, or later still on
/// a busy machine. The first ARP request would be lost until then, and is repeated only after a second.
fn wait_for_links(host: &Host) -> Result<()> {
    let deadline = Instant::now() + LINKS_TIMEOUT;
    let passes_frames = |link: &str| {
        link.contains(" state UP ") && (!link.contains("bridge_slave") || link.contains(" state forwarding "))
    };
    loop {
        let links = step::read(host.command("ip").args(["-details", "-oneline", "link", "show", "type", "veth"]))?;
        let Some(link) = links.lines().find(|link| !passes_frames(link)) else { return Ok(()) };
        ensure!(Instant::now() < deadline, "a link of {} is not up after {LINKS_TIMEOUT:?}: {link}", host.name());
        thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the `ip` lines that create the links to a host and configure the fabric's side.
pub(super) fn fabric_end(topology: &Topology, role: Role) -> Vec<String> {
    let name = role.name(topology.fabric);
    let mtu = mtu(topology, role);
    let namespace = namespace(&topology.name, &name);
    let mac = role.mac();
    let mut lines =
        vec![format!("link add {name} mtu {mtu} type veth peer name eth0 address {mac} mtu {mtu} netns {namespace}")];
    if topology.fabric == Fabric::Switched {
        lines.push(format!("link set {name} master br0"));
    }
    for &between in topology.fabrics_of(role) {
        let end = role.end(topology.fabric, between);
        let mac = role.mac_on(between);
        let interface = between.interface();
        let peer = format!("name {interface} address {} mtu {mtu} netns {namespace}", mac_text(mac));
        lines.push(format!("link add {end} mtu {mtu} type veth peer {peer}"));
        lines.push(format!("link set {end} master {}", between.bridge()));
    }
    lines.extend(link_up(topology, role));
    lines
}

/// Returns the `ip` lines that bring the fabric's side of a host's links up, also after they were down.
fn link_up(topology: &Topology, role: Role) -> Vec<String> {
    let name = role.name(topology.fabric);
    if topology.fabric == Fabric::Switched {
        return topology.ends(role).iter().map(|end| format!("link set {end} up")).collect();
    }
    let [router4, router6] = Role::Fabric.addresses();
    let [reach4, reach6] = match role {
        Role::Client => ["10.77.3.0/24".into(), "fd77::3:0/112".into()],
        _ => role.addresses().map(|address| address.to_string()),
    };
    vec![
        format!("address replace {router4}/32 dev {name}"),
        format!("address replace {router6}/128 dev {name} nodad"),
        format!("link set {name} up"),
        format!("route replace {reach4} dev {name}"),
        format!("route replace {reach6} dev {name}"),
    ]
}

/// Returns the `ip` lines that reconnect a host. They include the VIPs' routes: a router removes those over a link that
/// goes down.
pub(super) fn plug(topology: &Topology, role: Role) -> Vec<String> {
    let mut lines = link_up(topology, role);
    if topology.fabric == Fabric::Routed && matches!(role, Role::Node(_)) {
        lines.extend(vip_routes(topology));
    }
    lines
}

/// Returns the `ip` lines for the host's side of its links.
pub(super) fn host_end(topology: &Topology, role: Role) -> Vec<String> {
    let mut lines = vec!["link set lo up".to_owned()];
    let (bits4, bits6) = match topology.fabric {
        Fabric::Switched => (16, 64),
        Fabric::Routed => (32, 128),
    };
    for address in role.addresses() {
        let addresses = if role == Role::Client { client_addresses(address) } else { vec![address] };
        let (bits, flags) = if address.is_ipv4() { (bits4, "") } else { (bits6, " nodad") };
        lines.extend(addresses.iter().map(|address| format!("address add {address}/{bits} dev eth0{flags}")));
    }
    lines.push("link set eth0 up".into());
    for between in topology.fabrics_of(role) {
        let [v4, v6] = role.addresses_on(*between);
        let interface = between.interface();
        lines.push(format!("address add {v4}/16 dev {interface}"));
        lines.push(format!("address add {v6}/64 dev {interface} nodad"));
        lines.push(format!("link set {interface} up"));
    }
    if topology.fabric == Fabric::Routed {
        let [router4, router6] = Role::Fabric.addresses();
        let [own4, own6] = role.addresses();
        lines.push(format!("route add {router4} dev eth0"));
        let mtu = mtu(topology, role).min(CLIENT_MTU);
        lines.push(format!("route add default via {router4} src {own4} mtu {mtu}"));
        lines.push(format!("route add {router6} dev eth0"));
        lines.push(format!("route add default via {router6} dev eth0 src {own6} mtu {mtu}"));
    } else if matches!(role, Role::Backend(_)) {
        // A bridge silently drops frames that exceed the MTU of the client's link.
        let mtu = topology.mtu.min(CLIENT_MTU);
        lines.push(format!("route add 10.77.3.0/24 dev eth0 mtu {mtu}"));
        lines.push(format!("route add fd77::3:0/112 dev eth0 mtu {mtu}"));
    } else if role == Role::Client && topology.nodes > 0 {
        lines.extend(vip_routes(topology));
    }
    lines
}

/// Returns the routes of all VIPs over all nodes: for the client in a switched lab, for the router in a routed one.
fn vip_routes(topology: &Topology) -> Vec<String> {
    let nodes: Vec<Role> = (1..=topology.nodes).map(Role::Node).collect();
    [steer(topology, VIPS4, &nodes), steer(topology, VIPS6, &nodes)].into()
}

/// Returns the `ip` line that routes a VIP, or a prefix of VIPs, over these nodes.
pub(super) fn steer(topology: &Topology, vips: &str, nodes: &[Role]) -> String {
    let v6 = vips.contains(':');
    let hops: String = nodes
        .iter()
        .map(|node| {
            let address = node.addresses()[usize::from(v6)];
            let device = match topology.fabric {
                Fabric::Switched => "eth0".to_owned(),
                Fabric::Routed => node.name(topology.fabric),
            };
            format!(" nexthop via {address} dev {device}")
        })
        .collect();
    format!("route replace {vips}{hops}")
}

fn mtu(topology: &Topology, role: Role) -> u16 {
    if role == Role::Client { CLIENT_MTU } else { topology.mtu }
}

/// Mounts the BPF file system for pins, unless it is mounted.
pub(crate) fn mount_bpffs() -> Result<()> {
    if bpf_mounts().context("cannot read /proc/mounts")?.iter().any(|point| point == "/sys/fs/bpf") {
        return Ok(());
    }
    step::read(Command::new("mount").args(["-t", "bpf", "bpf", "/sys/fs/bpf"])).map(drop)
}
