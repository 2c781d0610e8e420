//! VIPs that a node's kernel accepts: what the configuration closes is closed on every way into the node.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use fixtures::packet::{Packet, udp_between};
use lab::testbed::{Role, Topology, client_addresses, vip4, vip6};
use redirector::api::view::ProblemKind;
use redirector_base::net::interface;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_ebpf::pipeline::mark::Mark;
use xtask::step;

use crate::harness::examples::SiteFiles;
use crate::harness::views::problems;
use crate::harness::{Cluster, wait_until};

/// The port of a UDP service with `clients`, and of a TCP service for the probe.
const RESTRICTED: u16 = 5000;
const WITHOUT_SERVICE: u16 = 5001;
const AGENT_PORT: u16 = 4201;
const CONSOLE_PORT: u16 = 4202;
const NODE: Role = Role::Node(1);
/// Time limit of one attempt to connect.
const ATTEMPT: Duration = Duration::from_millis(300);

/// The VIPs with a backend on n1.
fn local_vips() -> [IpAddr; 2] {
    [vip4(1).into(), vip6(1).into()]
}

fn floating_vips() -> [IpAddr; 2] {
    [vip4(2).into(), vip6(2).into()]
}

/// Returns the cluster file. `more_clients6` continues the lists of the IPv6 services.
fn site(more_clients6: &str) -> String {
    let mut text = String::new();
    for id in [1, 2] {
        text += &format!("[[member]]\nname = \"n{id}\"\naddress = '{}'\ninterface = 'eth0'\n", Role::Node(id).v4());
    }
    for vip in floating_vips() {
        text += &format!("[[vip]]\naddress = '{vip}'\nadvertise = 'floating'\n");
    }
    // Prefixes that overlap, that touch, and that end with the last address.
    let others4 = "'192.0.2.0/25', '192.0.2.7', '192.0.2.128/25', '240.0.0.0/4'".to_owned();
    let others6 = format!("'2001:db8::/32', 'ff00::/8'{more_clients6}");
    for (number, (vip, others)) in local_vips().into_iter().zip([others4, others6]).enumerate() {
        text += &format!("[[vip]]\naddress = '{vip}'\nadvertise = 'arp'\n");
        for protocol in ["tcp", "udp"] {
            text += &format!(
                "[[service]]\nname = '{protocol}{number}'\nvip = '{vip}'\nprotocol = '{protocol}'\nports = {RESTRICTED}\n\
                 pool = 'here'\nclients = ['{}', {others}]\n",
                client_addresses(vip)[0]
            );
        }
    }
    text + &format!(
        "[[pool]]\nname = 'here'\nprobe = {{ kind = 'tcp', port = {RESTRICTED}, target = 'vip' }}\n\
         backend = [{{ name = 'n1', address = '{}' }}]\n",
        NODE.v4()
    )
}

#[test]
fn closed_ports_of_a_vip_are_closed_on_every_way_into_a_node() -> Result<()> {
    let files = SiteFiles { cluster: site(""), ..SiteFiles::example("two-servers")? };
    let cluster = files.lab(&Topology { nodes: 2, backends: 0, ..Topology::for_test("closed") }, &[])?;
    run(&cluster, files)
}

fn run(cluster: &Cluster, files: SiteFiles) -> Result<()> {
    let lab = &cluster.lab;
    let node = lab.host("n1")?;
    let peer = lab.client().namespace().to_owned();
    node.ip(&[format!("link add side address {} up type veth peer name side netns {peer}", NODE.mac())])?;
    lab.client().ip(&["link set side up"])?;

    let bind = |port| anyhow::Ok(node.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)))??);
    let servers = [bind(RESTRICTED)?, bind(WITHOUT_SERVICE)?];
    servers.iter().try_for_each(|server| server.set_nonblocking(true))?;
    let probed = node.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, RESTRICTED)))??;
    probed.set_nonblocking(true)?;
    write_with_open_console(cluster, &files)?;
    lab.start_agents()?;

    status_names_the_port_that_probes_keep_open(cluster, files, &probed)?;
    only_listed_clients_arrive(cluster, &servers)?;
    cluster_ports_do_not_answer(cluster, &probed)?;

    nft(cluster, "flush ruleset")?;
    wait_until("the agent restores its table", || Ok(nft(cluster, "list tables")?.contains("redirector")))?;
    status_names_a_filter_that_cannot_be_written(cluster)?;
    lab.process("n1-agent")?.stop()?;
    only_listed_clients_arrive(cluster, &servers)?;
    cluster.run_ok("n1", &["unload"])?;
    ensure!(!nft(cluster, "list tables")?.contains("redirector"), "`unload` has left the table");
    Ok(())
}

fn write_with_open_console(cluster: &Cluster, files: &SiteFiles) -> Result<()> {
    files.write(&cluster.lab)?;
    let path = cluster.lab.config_file("n1");
    let mut file: toml::Table = std::fs::read_to_string(&path)?.parse()?;
    if let Some(node) = file["node"].as_table_mut() {
        node.insert("http".to_owned(), format!("[::]:{CONSOLE_PORT}").into());
    }
    Ok(std::fs::write(path, toml::to_string(&file)?)?)
}

fn nft(cluster: &Cluster, command: &str) -> Result<String> {
    step::read(cluster.lab.host("n1")?.command("nft").arg(command))
}

fn exposures(cluster: &Cluster) -> Result<Vec<String>> {
    Ok(problems(cluster, "n1", ProblemKind::VipExposed)?.into_iter().map(|problem| problem.cause).collect())
}

/// Accepts and closes the waiting connections. Returns their sources.
fn accept_all(listener: &TcpListener) -> Vec<IpAddr> {
    std::iter::from_fn(|| listener.accept().ok()).map(|(_, from)| from.ip().to_canonical()).collect()
}

/// The members have IPv4 addresses, so n1 cannot know the IPv6 address from which n2 probes.
fn status_names_the_port_that_probes_keep_open(
    cluster: &Cluster,
    mut files: SiteFiles,
    probed: &TcpListener,
) -> Result<()> {
    let mut sources = BTreeSet::new();
    wait_until("the probes of n2 arrive", || {
        sources.extend(accept_all(probed));
        Ok(Role::Node(2).addresses().iter().all(|address| sources.contains(address)))
    })?;
    let open = SocketAddr::from((vip6(1), RESTRICTED)).to_string();
    wait_until("`status` names the port", || Ok(matches!(&exposures(cluster)?[..], [cause] if cause.contains(&open))))?;

    cluster.lab.wait_for_voters()?;
    files.cluster = site(&format!(", '{}', '{}'", NODE.v6(), Role::Node(2).v6()));
    write_with_open_console(cluster, &files)?;
    cluster.run_ok("n2", &["apply", &cluster.file("n2")])?;
    wait_until("`status` names no problem", || {
        accept_all(probed);
        Ok(cluster.run("n1", &["status"])?.status.success())
    })
}

/// A way past the checks of XDP.
#[derive(Clone, Copy, Debug)]
enum Way {
    ThreePriorityTags,
    Broadcast,
    Multicast,
    MarkOfMember,
    InterfaceWithoutXdp,
    Fragments,
}

impl Way {
    const ALL: [Self; 6] = [
        Self::ThreePriorityTags,
        Self::Broadcast,
        Self::Multicast,
        Self::MarkOfMember,
        Self::InterfaceWithoutXdp,
        Self::Fragments,
    ];

    fn send(self, sockets: &Senders, packet: Packet) {
        let packet = packet.from(Role::Client.mac_bytes()).to(NODE.mac_bytes());
        match self {
            Self::ThreePriorityTags => {
                let frame = packet.bytes();
                sockets.fabric.send(&mut [[&frame[..12], &[0x81, 0, 0, 0].repeat(3), &frame[12..]].concat()])
            }
            Self::Broadcast => sockets.fabric.send(&mut [packet.to([0xff; 6]).bytes()]),
            Self::Multicast => sockets.fabric.send(&mut [packet.to([0x33, 0x33, 0, 0, 0, 1]).bytes()]),
            Self::MarkOfMember => {
                let marked = Packet { mark: Some(Mark::DELIVER), ..packet.from(Role::Node(2).mac_bytes()) };
                sockets.fabric.send(&mut [marked.bytes()])
            }
            Self::InterfaceWithoutXdp => sockets.side.send(&mut [packet.bytes()]),
            Self::Fragments => sockets.side.send(&mut packet.fragments(sockets.next_id(), 24)),
        };
    }
}

/// Sockets at the far ends of n1's interfaces.
struct Senders {
    fabric: PacketSocket,
    side: PacketSocket,
    fragment_id: std::cell::Cell<u32>,
}

impl Senders {
    fn next_id(&self) -> u32 {
        self.fragment_id.replace(self.fragment_id.get() + 1)
    }
}

/// On each way, a datagram of a listed client follows the forbidden ones. It proves that the way leads to the server.
fn only_listed_clients_arrive(cluster: &Cluster, servers: &[UdpSocket]) -> Result<()> {
    let open = |name| PacketSocket::open(interface::index(name)?);
    let sockets = Senders {
        fabric: cluster.lab.host("bridge")?.run(|| open("n1"))??,
        side: cluster.lab.client().run(|| open("side"))??,
        fragment_id: 1.into(),
    };
    for vip in local_vips() {
        let clients = client_addresses(vip);
        for way in Way::ALL {
            let allowed = format!("allowed: {way:?} to {vip}");
            let send = |client: IpAddr, port: u16, text: &str| {
                // With the TTL of health checks, for which the filter has exceptions.
                let packet = udp_between((client, 40_000).into(), (vip, port).into()).ttl(2);
                way.send(&sockets, Packet { payload: text.into(), ..packet });
            };
            let mut arrived = Vec::new();
            wait_until(&allowed, || {
                send(clients[1], RESTRICTED, &format!("forbidden client: {way:?} to {vip}"));
                send(clients[0], WITHOUT_SERVICE, &format!("forbidden port: {way:?} to {vip}"));
                send(clients[0], RESTRICTED, &allowed);
                arrived.extend(servers.iter().flat_map(received));
                Ok(arrived.contains(&allowed))
            })?;
            ensure!(!arrived.iter().any(|text| text.contains("forbidden")), "the servers got {arrived:?}");
        }
    }
    Ok(())
}

fn received(server: &UdpSocket) -> Vec<String> {
    let mut buffer = [0; 256];
    let mut texts = Vec::new();
    while let Ok(length) = server.recv(&mut buffer) {
        texts.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
    }
    texts
}

fn cluster_ports_do_not_answer(cluster: &Cluster, listener: &TcpListener) -> Result<()> {
    let client = cluster.lab.client();
    let connect =
        |address: IpAddr, port: u16| client.run(|| TcpStream::connect_timeout(&(address, port).into(), ATTEMPT));
    wait_until("the console answers at the node's address", || Ok(connect(NODE.v6().into(), CONSOLE_PORT)?.is_ok()))?;
    nft(cluster, "add table inet seen; add chain inet seen in { type filter hook input priority 0; }")?;
    nft(cluster, &format!("add rule inet seen in ether saddr {} udp dport {AGENT_PORT} counter", Role::Client.mac()))?;

    for vip in floating_vips() {
        cluster.wait_for_success("n1", &["move", &vip.to_string(), "n1"])?;
        wait_until("n1 answers at the VIP", || {
            accept_all(listener);
            Ok(connect(vip, RESTRICTED)?.is_ok())
        })?;
        client.run(|| UdpSocket::bind((client_addresses(vip)[0], 0))?.send_to(b"hello", (vip, AGENT_PORT)))??;
        for port in [AGENT_PORT, CONSOLE_PORT] {
            let result = connect(vip, port)?;
            ensure!(
                result.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut),
                "{vip}, {port}: {result:?}"
            );
        }
    }
    let rules = nft(cluster, "list ruleset")?;
    println!("{rules}");
    ensure!(rules.contains("packets 0 "), "a datagram has reached the agent at a VIP");
    Ok(())
}

/// Only its owner can change a table with the flag `owner`. The table ends with that process.
fn status_names_a_filter_that_cannot_be_written(cluster: &Cluster) -> Result<()> {
    let script = "(echo 'delete table inet redirector; add table inet redirector { flags owner; }'; cat) | nft -i";
    let mut owner = cluster.lab.host("n1")?.command("sh").args(["-c", script]).stdin(Stdio::piped()).spawn()?;
    let named = wait_until("`status` names the filter", || Ok(exposures(cluster)?.concat().contains("nftables")));
    // This closes its input.
    owner.wait()?;
    named?;
    // `status` has no such problem either while the agent is late.
    wait_until("the filter is back", || {
        Ok(nft(cluster, "list tables")?.contains("redirector") && exposures(cluster)?.is_empty())
    })
}
