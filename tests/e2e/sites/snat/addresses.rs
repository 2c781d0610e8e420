//! The addresses of clients on two nodes: the source addresses that backends see, and MAC addresses that change.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::time::{Duration, Instant};
use std::{slice, thread};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Host, Lab, Role, Topology, client_addresses, source_addresses, vip4, vip6};
use redirector_status::problem::ProblemKind;
use socket2::{Domain, SockRef, Socket, Type};

use super::site::{Service, advertised, member, vip};
use crate::harness::backends::TRY;
use crate::harness::consensus::wait_until_redundant;
use crate::harness::examples::{SiteFiles, apply_host_profiles, wait_until_all_is_well};
use crate::harness::servers::{Worker, wait_for_connection};
use crate::harness::views::wait_for_problem;
use crate::harness::{Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, shell, wait_at_most, wait_until};

const SNAT_PORT: u16 = 8000;
const NAT_PORT: u16 = 8001;
/// Two services with `hash = "client"`, as the control and data ports of passive FTP.
const PAIRED_PORTS: [u16; 2] = [8021, 8022];

/// With this many connections, each node almost certainly owns the slot of one.
const CONNECTIONS: usize = 16;

/// Time limit for serving a new MAC address. The kernel trusts a confirmed entry for at least 15 s.
const NEW_MAC_TIMEOUT: Duration = Duration::from_secs(10);

fn vips() -> [IpAddr; 2] {
    [vip4(1).into(), vip6(1).into()]
}

/// The VIPs through which the backend in mode `nat` replies.
fn gateways() -> [IpAddr; 2] {
    [vip4(254).into(), vip6(254).into()]
}

/// Returns a service for each mode and family.
fn services() -> Vec<Service> {
    let snat = Role::Backend(1).addresses().map(|backend| Service::new(backend, SNAT_PORT));
    let nat = Role::Backend(2).addresses().map(|it| Service { mode: "nat", ..Service::new(it, NAT_PORT) });
    snat.into_iter().chain(nat).collect()
}

fn cluster_file() -> String {
    let [first, v6] = source_addresses(1);
    let second = source_addresses(11)[0];
    let paired = |port| Service { hash: "client", ..Service::new(Role::Backend(1).v4().into(), port) };
    let mut text = member(1, &[first, second, v6]) + &member(2, &source_addresses(2));
    text.extend(vips().into_iter().chain(gateways()).map(|address| advertised(address, "arp")));
    text.extend(services().iter().chain(&PAIRED_PORTS.map(paired)).map(Service::tables));
    text
}

#[test]
fn clients_keep_their_source_address_and_may_change_their_mac_address() -> Result<()> {
    let files = SiteFiles { cluster: cluster_file(), ..SiteFiles::example("snat")? };
    let cluster = &files.lab(&Topology { nodes: 2, backends: 2, mtu: 1500, ..Topology::for_test("snataddr") }, &[])?;
    apply_host_profiles(&cluster.lab, &[])?;
    cluster.lab.enable_forwarding()?;
    let lab = &cluster.lab;
    let mut servers = vec![start_greeter(&lab.host("b2")?, NAT_PORT)?];
    for port in PAIRED_PORTS.into_iter().chain([SNAT_PORT]) {
        servers.push(start_greeter(&lab.host("b1")?, port)?);
    }
    let clients = add_clients(lab)?;
    lab.start_agents()?;
    wait_until_all_is_well(lab)?;
    wait_until_redundant(cluster)?;

    each_client_has_one_source(lab)?;
    pools_that_change_to_dsr_lack_their_vips(cluster, &files)?;
    new_mac_is_served(lab, &clients, &[mac_change(1)])?;

    // Now the client sends no request for the VIP. A change of the MAC address deletes even permanent entries.
    let mut lines = vec![mac_change(2)];
    for vip in vips() {
        let holder = lab.topology().find(&lab.holder(vip)?).context("the holder is no host")?;
        lines.push(format!("neighbour replace {vip} lladdr {} dev eth0 nud permanent", holder.mac()));
    }
    new_mac_is_served(lab, &clients, &lines)?;

    let snat_clients: Vec<Client> = clients.into_iter().filter(|client| client.target.port() == SNAT_PORT).collect();
    idle_clients_are_served_without_agents_and_neighbour_entries(cluster, &snat_clients)
}

/// Starts a TCP server that sends its client's address, and closes the connection.
fn start_greeter(host: &Host, port: u16) -> Result<Worker> {
    const BACKLOG: i32 = 4096;

    let listener = host.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)))??;
    SockRef::from(&listener).listen(BACKLOG)?;
    listener.set_nonblocking(true)?;
    Ok(Worker::start(move || match listener.accept() {
        // Clients report what they miss.
        Ok((mut stream, client)) => drop(stream.write_all(client.ip().to_canonical().to_string().as_bytes())),
        Err(_) => wait_for_connection(slice::from_ref(&listener)),
    }))
}

/// Connects from an address of this network namespace. Returns the address that the backend sees.
fn read_greeting(source: IpAddr, target: SocketAddr, timeout: Duration) -> Result<IpAddr> {
    let socket = Socket::new(Domain::for_address(target), Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    socket.connect_timeout(&target.into(), timeout).with_context(|| format!("from {source} to {target}"))?;
    socket.set_read_timeout(Some(timeout))?;
    Ok(io::read_to_string(socket).with_context(|| format!("from {source} to {target}"))?.parse()?)
}

/// Returns the source addresses that the backend sees for connections of a client.
fn seen_sources(lab: &Lab, client: IpAddr, ports: &[u16]) -> Result<BTreeSet<IpAddr>> {
    let see = |port: &u16| read_greeting(client, vip(*port), REPLY_TIMEOUT);
    lab.client().run(|| ports.iter().cycle().take(CONNECTIONS).map(see).collect())?
}

/// RFC 4787, REQ-2.
fn each_client_has_one_source(lab: &Lab) -> Result<()> {
    let clients = client_addresses(vip4(1).into());
    let mut all = BTreeSet::new();
    let mut split = 0;
    for client in &clients {
        let seen = seen_sources(lab, *client, &PAIRED_PORTS)?;
        split += usize::from(seen.len() > 1);
        all.extend(seen);
    }
    let figures = format!("{split} of {} clients have several of the source addresses {all:?}", clients.len());
    ensure!(split == 0 && all.len() > 1, "{figures}");
    println!("{figures}");
    Ok(())
}

/// b1 has no VIP. Its IPv6 address loses its only pool with source NAT, while its IPv4 address keeps two.
fn pools_that_change_to_dsr_lack_their_vips(cluster: &Cluster, files: &SiteFiles) -> Result<()> {
    let apply = |files: &SiteFiles| {
        files.write(&cluster.lab)?;
        cluster.run_ok("n1", &["apply", "--force", &cluster.file("n1")])
    };
    let mut changed = SiteFiles { cluster: cluster_file(), ..SiteFiles::example("snat")? };
    for service in services().into_iter().filter(|service| service.mode == "snat") {
        let tables = service.tables();
        let dsr = tables.replace("'snat'", "'l2'").replace(&format!(", port = {SNAT_PORT}"), "");
        changed.cluster = changed.cluster.replace(&tables, &dsr);
    }
    apply(&changed)?;
    for vip in vips().into_iter().rev() {
        wait_for_problem(cluster, "n1", ProblemKind::BackendLacksVip, &format!("not at {vip}:"))?;
    }
    apply(files)?;
    wait_until_all_is_well(&cluster.lab)
}

/// An address of the lab's client that uses one service.
struct Client {
    source: IpAddr,
    /// The nodes' next hop towards the source. No other client has it, so each needs its own repair.
    next_hop: IpAddr,
    target: SocketAddr,
}

impl Client {
    /// Waits until it has had [`CONNECTIONS`] connections in a row.
    fn wait_until_served(&self, limit: Duration) -> Result<()> {
        wait_at_most(limit, &format!("{} serves {}", self.target, self.source), || {
            Ok((0..CONNECTIONS).all(|_| read_greeting(self.source, self.target, TRY).is_ok()))
        })
    }
}

/// Gives each service a client in the nodes' subnet, and one for which the lab's client is the router.
fn add_clients(lab: &Lab) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for (number, service) in (1..).zip(services()) {
        let target = service.target();
        let addresses = client_addresses(target.ip());
        let near = addresses[usize::from(number)];
        let router = addresses[usize::from(number) + 10];
        let far: IpAddr = match target {
            SocketAddr::V4(_) => Ipv4Addr::new(198, 51, 100, number).into(),
            SocketAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number.into()).into(),
        };
        lab.client().ip(&[format!("address add {far} dev lo")])?;
        for node in lab.nodes() {
            lab.host(&node)?.ip(&[format!("route add {far} via {router}")])?;
        }
        let gateway = gateways()[usize::from(target.is_ipv6())];
        lab.host("b2")?.ip(&[near, far].map(|client| format!("route add {client} via {gateway}")))?;
        clients.push(Client { source: near, next_hop: near, target });
        clients.push(Client { source: far, next_hop: router, target });
    }
    Ok(clients)
}

/// Returns the `ip` line that gives the client a new MAC address. Linux does not announce it.
fn mac_change(number: u8) -> String {
    format!("link set eth0 address {}", mac(number))
}

fn mac(number: u8) -> String {
    format!("02:00:00:77:99:{number:02x}")
}

fn new_mac_is_served(lab: &Lab, clients: &[Client], change: &[String]) -> Result<()> {
    // The nodes start with confirmed entries, whatever an earlier case has left.
    flush_neighbours(lab, clients)?;
    wait_until_served(lab, clients, WAIT_TIMEOUT).context("before the change")?;

    lab.client().ip(change)?;
    let changed = Instant::now();
    wait_until_served(lab, clients, NEW_MAC_TIMEOUT)?;
    println!("all {} clients are served {:.1?} after the change", clients.len(), changed.elapsed());
    Ok(())
}

/// The kernel's garbage collection deletes these entries a minute after the agent has stopped verifying them.
fn idle_clients_are_served_without_agents_and_neighbour_entries(cluster: &Cluster, clients: &[Client]) -> Result<()> {
    let lab = &cluster.lab;
    // Only the kernels learn this address, since XDP sends nothing to the clients before the agents stop.
    lab.client().ip(&[mac_change(3)])?;
    let learn = |client: &Client| format!("neighbour replace {} lladdr {} dev eth0", client.next_hop, mac(3));
    for node in lab.nodes() {
        lab.host(&node)?.ip(&clients.iter().map(|client| learn(client) + " nud stale").collect::<Vec<_>>())?;
        // A node has used only the next hops of its own VIPs' clients.
        let held = lab.held_vips(&node)?;
        let used = clients.iter().filter(|client| held.contains(&client.target.ip())).count();
        wait_until("XDP has the new MAC address", || {
            let next_hops = cluster.run_ok(&node, &["maps", "dump", "NEXT_HOP_USE"])?;
            Ok(next_hops.matches(&mac(3)).count() >= used)
        })?;
        // Otherwise the kernel would resolve the next hops, and send the replies.
        shell(lab, &node, "nft 'table inet wall { chain forward { type filter hook forward priority 0; drop; }; }'")?;
    }
    lab.nodes().iter().try_for_each(|node| lab.kill_agent(node).map(drop))?;
    flush_neighbours(lab, clients)?;
    wait_until_served(lab, clients, WAIT_TIMEOUT).context("without agents and neighbour entries")
}

fn flush_neighbours(lab: &Lab, clients: &[Client]) -> Result<()> {
    let flush: Vec<String> = clients.iter().map(|client| format!("neighbour flush to {}", client.next_hop)).collect();
    lab.nodes().iter().try_for_each(|node| lab.host(node)?.ip(&flush))
}

fn wait_until_served(lab: &Lab, clients: &[Client], limit: Duration) -> Result<()> {
    lab.client().run(|| {
        thread::scope(|scope| {
            let waits: Vec<_> =
                clients.iter().map(|client| scope.spawn(move || client.wait_until_served(limit))).collect();
            waits.into_iter().try_for_each(|thread| thread.join().expect("waiting does not panic"))
        })
    })?
}
