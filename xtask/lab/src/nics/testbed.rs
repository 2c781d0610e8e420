//! A virtual machine with two NICs, and the hosts around it.
//!
//! ```text
//!   c1 ─────────┐        ┌──────────── b1   backend; decapsulates on eth1
//!   b2, b3 ─────┤        │
//!   in VLAN 12  │        │
//!              br0      bra
//!               └─ VM ───┘
//!              eth0    eth1
//! ```
//!
//! `b1` is on both bridges. `b3` is the client of the backend `b2`. As members of a bond, both NICs are on `br0`.

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, Result};
use xtask::arch::Arch;

use super::{Nic, Wiring};
use crate::testbed::{Between, Host, Lab, Process, Role, Topology, VIPS4, vip4};
use crate::traffic::HTTP_PORT;
use crate::vm::{Initramfs, Kernel, Machine, SERVE, Shell, Userspace};

/// Time limit for the boot and for each command. On a busy machine, an emulated CPU takes minutes to load the data plane.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// MTU of the bridges. The machine's and the client's differ.
const BRIDGE_MTU: u32 = 9000;
/// MTU of the machine's NICs unless a test changes it. It has room for a tunnel and a VLAN tag.
pub(super) const MTU: u32 = 1600;
pub(super) const VLAN: u16 = 12;
pub(super) const BOND_VLAN: &str = "bond0.12";

/// Makes the machine's shell use iproute2 instead of busybox' own command.
const IP: &str = "ip() { /bin/ip \"$@\"; }\n";

/// The machine's script. `start MODE` returns when the agent replies or has ended.
const WORK: &str = r#"
file=/etc/redirector/node.toml
start() {
    redirector run --mode $1 >/run/agent.log 2>&1 &
    agent=$!
    until redirector apply $file --dry-run >/dev/null 2>&1; do
        kill -0 $agent 2>/dev/null || { busybox cat /run/agent.log; return 1; }
        busybox sleep 1
    done
}
stop() {
    kill $agent
    wait $agent
}
"#;

/// A service, and the way of its packets through the machine.
pub(super) struct Way {
    pub(super) name: &'static str,
    /// Number of its VIP.
    vip: u8,
    mode: &'static str,
    /// Number of its backend.
    backend: u8,
    path: &'static str,
}

impl Way {
    pub(super) fn target(&self) -> SocketAddr {
        (vip4(self.vip), HTTP_PORT).into()
    }

    pub(super) fn is_tunnel(&self) -> bool {
        self.mode != "l2"
    }
}

/// The ways of an untagged client's packets.
pub(super) const WAYS: [Way; 3] = [
    Way { name: "same NIC", vip: 1, mode: "l2", backend: 1, path: r#"interface = "eth0""# },
    Way { name: "other NIC", vip: 2, mode: "l2", backend: 1, path: "interface = \"eth1\"\nnext_hop = \"10.78.2.1\"" },
    Way { name: "tunnel", vip: 3, mode: "ipip", backend: 1, path: "interface = \"eth1\"\nremote = \"10.78.2.1\"" },
];
pub(super) const TAGGED: Way =
    Way { name: "VLAN", vip: 4, mode: "l2", backend: 2, path: "interface = \"eth0\"\nvlan = 12" };
pub(super) const ON_BOND: Way = Way { path: r#"interface = "bond0.12""#, ..TAGGED };

/// A machine that is up. Dropping it ends everything.
pub(super) struct Testbed {
    lab: Lab,
    machine: Process,
    shell: Shell,
}

impl Testbed {
    /// Boots a machine with these NICs, and starts the hosts around it.
    pub(super) fn start(qemu: &Path, kernel: &Kernel, product: &Path, nics: &[Nic; 2], wiring: Wiring) -> Result<Self> {
        // Several machines run at once.
        static STARTED: AtomicU32 = AtomicU32::new(0);
        let name = format!("nics{}x", STARTED.fetch_add(1, Relaxed));
        let topology = Topology { nodes: 0, backends: 3, between: true, ..Topology::for_test(&name) };
        let mut lab = Lab::up(&topology)?;
        lab.serve()?;
        connect_hosts(&lab)?;
        start_decap(&lab, product)?;
        let archive = initramfs(&lab, kernel, product, nics, wiring)?;
        let socket = lab.directory().join("machine");
        // A driver uses as many queues as there are CPUs.
        let cpus = nics.iter().map(|nic| nic.queues).max().unwrap_or(1);
        let mut devices = vec!["-smp".to_owned(), cpus.to_string()];
        devices.extend(Shell::device(&socket));
        for (number, nic) in nics.iter().enumerate() {
            devices.extend(nic_device(&lab, number, nic, wiring)?);
        }
        let mut command = lab.host("bridge")?.command(qemu);
        command.args(Machine { arch: Arch::Amd64, kernel, initramfs: &archive, devices: &devices }.args());
        let machine = lab.spawn("bridge", "machine", command)?;
        let shell = Shell::connect(&socket, COMMAND_TIMEOUT).with_context(|| machine.log_tail())?;
        Ok(Self { lab, machine, shell })
    }

    /// Runs a command in the machine.
    pub(super) fn run(&mut self, command: &str) -> Result<String> {
        self.shell.run(command)
    }

    /// Returns whether the machine runs. It halts when its kernel panics.
    pub(super) fn is_up(&self) -> bool {
        self.machine.alive()
    }

    /// Returns the last lines of the machine's console and of the agent, and the counters of both NICs.
    pub(super) fn logs(&mut self) -> String {
        let mut logs = format!("console of the machine:\n{}", self.machine.log_tail());
        for command in [
            "busybox tail -n 30 /run/agent.log",
            "redirector get stats",
            "ip -s link show eth0 && ip -s link show eth1",
            "(ethtool -S eth0; ethtool -S eth1) | busybox grep -v ': 0$'",
        ] {
            let output = self.run(command).unwrap_or_else(|error| format!("{error:#}"));
            let _ = write!(logs, "\n{command}:\n{output}");
        }
        logs
    }

    pub(super) fn client(&self) -> Host {
        self.lab.client()
    }

    /// Returns the client whose frames have a VLAN tag.
    pub(super) fn tagged_client(&self) -> Result<Host> {
        self.lab.host("b3")
    }

    /// Sets the MTU of the machine's NICs.
    pub(super) fn set_mtu(&mut self, mtu: u32) -> Result<()> {
        self.run(&format!("ip link set eth0 mtu {mtu} && ip link set eth1 mtu {mtu}")).map(drop)
    }
}

/// Configures VIPs, routes and the VLAN. The lab itself is built for nodes in network namespaces.
fn connect_hosts(lab: &Lab) -> Result<()> {
    let mut ends = Vec::new();
    for (host, interfaces) in [("c1", &["eth0"][..]), ("b1", &["eth0", "eth1"])] {
        ends.push(host.to_owned());
        let lines: Vec<_> = interfaces.iter().map(|name| format!("link set {name} mtu {BRIDGE_MTU}")).collect();
        lab.host(host)?.ip(&lines)?;
    }
    ends.push(Role::Backend(1).end(lab.topology().fabric, Between::A));
    let lines: Vec<_> = ends.iter().map(|end| format!("link set {end} mtu {BRIDGE_MTU}")).collect();
    lab.host("bridge")?.ip(&lines)?;

    let machine = Role::Node(1).v4();
    let mac = Role::Node(1).mac();
    lab.client().ip(&["link set eth0 mtu 1500".to_owned(), format!("route add {VIPS4} via {machine}")])?;
    lab.host("b1")?
        .ip(&["route replace 10.77.3.0/24 dev eth0".to_owned(), format!("route add local {VIPS4} dev lo")])?;
    lab.host("b2")?.ip(&[format!("route add local {VIPS4} dev lo")])?;
    // The machine's kernel does not answer ARP in the VLAN.
    lab.host("b3")?.ip(&[
        "link set eth0 mtu 1500".to_owned(),
        format!("neighbour add {machine} lladdr {mac} dev eth0"),
        format!("route add {VIPS4} via {machine}"),
    ])?;
    ["b2", "b3"].iter().try_for_each(|host| lab.join_vlan(host, VLAN))
}

fn start_decap(lab: &Lab, product: &Path) -> Result<()> {
    let [source, _] = Role::Node(1).addresses_on(Between::A);
    let file = lab.directory().join("decap.toml");
    let text = format!("[decap]\ninterface = \"eth1\"\nsources = [\"{source}\"]\nvips = [\"{VIPS4}\"]\n");
    fs::write(&file, text).with_context(|| format!("write {}", file.display()))?;
    let mut command = lab.host("b1")?.command(product);
    command.args(["run", "--decap", "--config"]).arg(file);
    lab.spawn("b1", "decap", command).map(drop)
}

/// Creates the far end of a NIC, and returns the emulator's arguments for both ends.
fn nic_device(lab: &Lab, number: usize, nic: &Nic, wiring: Wiring) -> Result<[String; 4]> {
    let (bridge, mac) = match number {
        0 => ("br0", Role::Node(1).mac_bytes()),
        _ => ("bra", Role::Node(1).mac_on(Between::A)),
    };
    let bridge = if wiring == Wiring::Bond { "br0" } else { bridge };
    let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
    let tap = format!("nic{number}");
    let queues = nic.queues;
    let (tap_flag, nic_options) = if queues > 1 { (" multi_queue", ",mq=on") } else { ("", "") };
    lab.host("bridge")?.ip(&[
        format!("tuntap add dev {tap} mode tap vnet_hdr{tap_flag}"),
        format!("link set {tap} mtu {BRIDGE_MTU} master {bridge} up"),
    ])?;
    // The virtual functions of an `igb` take the slots from 16 behind its own.
    let device = nic.device;
    let slot = 4 * (number + 1);
    Ok([
        "-netdev".to_owned(),
        format!("tap,id={tap},ifname={tap},script=no,downscript=no,queues={queues}"),
        "-device".to_owned(),
        format!("{device},netdev={tap},mac={mac},addr={slot},romfile={nic_options}"),
    ])
}

fn initramfs(
    lab: &Lab,
    kernel: &Kernel,
    product: &Path,
    nics: &[Nic; 2],
    wiring: Wiring,
) -> Result<std::path::PathBuf> {
    let initramfs = Initramfs::new(lab.directory().join("root"), Userspace::of_host())?;
    initramfs.program(product, "redirector")?;
    initramfs.installed("ip")?;
    initramfs.installed("ethtool")?;
    // The order decides which NIC is eth0.
    let mut modules: Vec<&str> = nics.iter().flat_map(|nic| nic.modules).chain(&["8021q"]).copied().collect();
    let setup = match wiring {
        Wiring::Separate => network() + &write_config(&["eth0", "eth1"], WAYS.iter().chain([&TAGGED]), ""),
        Wiring::Bond => {
            modules.push("bonding");
            // Loading the module creates a bond.
            let network = "ip link set lo up\nip link delete bond0\n".to_owned();
            network + &write_config(&[BOND_VLAN], [&ON_BOND], "advertise = \"arp\"")
        }
    };
    initramfs.modules(kernel, &modules)?;
    let archive = lab.directory().join("initramfs");
    initramfs.pack(&[IP, &setup, WORK, SERVE].concat(), &archive)?;
    Ok(archive)
}

/// Returns the shell commands that configure separate NICs.
fn network() -> String {
    let mut lines = String::from("ip link set lo up\n");
    let addresses = [Role::Node(1).v4().into(), Role::Node(1).addresses_on(Between::A)[0]];
    for (number, address) in addresses.iter().enumerate() {
        let _ = writeln!(lines, "ip address add {address}/16 dev eth{number}");
        let _ = writeln!(lines, "ip link set eth{number} mtu {MTU} up");
    }
    // The next hop is resolved there. Without it, the NICs also drop tagged frames.
    let _ = writeln!(lines, "ip link add link eth0 name vlan{VLAN} type vlan id {VLAN} && ip link set vlan{VLAN} up");
    lines
}

/// Returns the shell commands that write the product's configuration. `vip_keys` are added to each VIP.
fn write_config<'a>(interfaces: &[&str], ways: impl IntoIterator<Item = &'a Way>, vip_keys: &str) -> String {
    let mut text = String::from(
        "[map_sizes]\nflows4 = 65536\nflows6 = 65536\n\
         [shedding]\ncount_softirq = false\n",
    );
    for name in interfaces {
        let _ = writeln!(text, "[[interface]]\nname = \"{name}\"");
    }
    for Way { name, vip, mode, backend, path } in ways {
        let name = name.replace(' ', "-");
        let vip = vip4(*vip);
        let address = Role::Backend(*backend).v4();
        let _ = writeln!(
            text,
            r#"
[[vip]]
address = "{vip}"
default_action = "reject"
{vip_keys}

[[service]]
name = "{name}"
vip = "{vip}"
protocol = "tcp"
ports = {HTTP_PORT}
pool = "{name}"

[[pool]]
name = "{name}"
mode = "{mode}"

[[pool.backend]]
name = "b{backend}"
address = "{address}"

[[pool.backend.path]]
{path}"#
        );
    }
    format!("busybox mkdir -p /etc/redirector\nbusybox cat >/etc/redirector/node.toml <<'END'\n{text}END\n")
}
