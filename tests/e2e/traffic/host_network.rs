//! A node follows the network of its host.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, UdpSocket};

use anyhow::{Result, ensure};
use lab::testbed::{Config, Role, Topology, vip6};
use lab::traffic::{HTTP_PORT, fetch};
use redirector::api::view::ProblemKind;
use redirector_base::bpf::link::Link;
use redirector_base::net::arp_nd::packet::solicited_node;
use redirector_base::net::interface;
use redirector_dataplane::program::load;
use redirector_ebpf::tables::path::PERMANENT;
use redirector_tables::address::ip;
use xtask::step;

use crate::harness::backends::{wait_for_port, wait_for_state};
use crate::harness::views::{paths, problems, wait_for_event, wait_for_problem};
use crate::harness::vips::neighbour;
use crate::harness::{Cluster, REPLY_TIMEOUT, wait_for, wait_until};

const NODE: Role = Role::Node(1);

/// Runs steps on a single node that holds the first VIP of each family. The client routes the others to it.
fn on_single_node(name: &str, steps: &[fn(&mut Cluster) -> Result<()>]) -> Result<()> {
    let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test(name) };
    let mut config = Config::standard(&topology);
    config.vip[..2].iter_mut().for_each(|vip| vip.advertise = "arp".into());
    let mut cluster = Cluster::up(&topology, config)?;
    let on_link = cluster.config.vip[..2].iter().map(|vip| format!("route add {} dev eth0", vip.address));
    cluster.lab.client().ip(&on_link.collect::<Vec<_>>())?;
    wait_until_served(&cluster)?;
    steps.iter().try_for_each(|step| step(&mut cluster))
}

fn wait_until_served(cluster: &Cluster) -> Result<()> {
    wait_for_port(cluster, HTTP_PORT, &["b1", "b2"])
}

#[test]
fn node_follows_its_addresses_neighbours_and_interface() -> Result<()> {
    on_single_node(
        "hostnet",
        &[tunnels_keep_their_source, permanent_entry_wins, new_mac_is_announced, new_interface_gets_xdp],
    )
}

fn tunnels_keep_their_source(cluster: &mut Cluster) -> Result<()> {
    // With another MTU, the paths show when the agent has seen the new addresses.
    let ensure_kept = |mtu: u16| {
        cluster.lab.host("n1")?.ip(&[format!("link set eth0 mtu {mtu}")])?;
        wait_until("the paths have the new MTU", || Ok(paths(cluster, "n1")?.iter().all(|path| path.mtu == mtu)))?;
        let registry = cluster.maps("n1")?.registry()?;
        // Replaced paths stay in the maps for a while.
        let tunnels = registry.paths.values().filter(|path| path.is_tunnel() && path.mtu == mtu);
        let sources: BTreeSet<IpAddr> = tunnels.map(|path| ip(&path.local, path.outer_v6 != 0)).collect();
        ensure!(sources == NODE.addresses().into(), "the tunnels come from {sources:?}");
        wait_until_served(cluster)
    };
    let added = ["fd77::9:9/64", "fd77::2:99/112", "10.77.2.99/24"];
    cluster.lab.host("n1")?.ip(&added.map(|address| format!("address add {address} dev eth0")))?;
    ensure_kept(1590)?;
    cluster.restart_agent("n1")?;
    ensure_kept(1580)?;

    let saved = cluster.lab.directory().join("n1/data/tunnel-sources.json");
    wait_until("the sources are saved", || Ok(saved.exists()))?;
    cluster.lab.kill("n1")?;
    // After this boot, the IPv6 source is the last address to arrive.
    cluster.lab.host("n1")?.ip(&[format!("address delete {}/64 dev eth0", NODE.v6())])?;
    cluster.lab.boot("n1")?;
    cluster.lab.host("n1")?.ip(&[format!("address add {}/64 dev eth0", NODE.v6())])?;
    ensure_kept(1600)?;
    cluster.lab.host("n1")?.ip(&added.map(|address| format!("address delete {address} dev eth0")))
}

fn permanent_entry_wins(cluster: &mut Cluster) -> Result<()> {
    let node = cluster.lab.host("n1")?;
    let backend = Role::Backend(1);
    let has_permanent = || Ok(cluster.maps("n1")?.neighbours.iter().any(|word| word & PERMANENT != 0));
    node.ip(&[format!("neighbour replace {} lladdr {} dev eth0 nud permanent", backend.v4(), backend.mac())])?;
    wait_until("the maps have the permanent entry", has_permanent)?;
    // A running agent would repair the entry.
    cluster.lab.pause("n1")?;
    cluster.lab.forge_arp_reply("n1", backend)?;
    wait_until_served(cluster)?;
    cluster.lab.resume("n1")?;
    node.ip(&[format!("neighbour delete {} dev eth0", backend.v4())])?;
    wait_until("the kernel has resolved the backend again", || Ok(!has_permanent()?))
}

/// The client sends nothing, so only announcements can change its entries.
fn new_mac_is_announced(cluster: &mut Cluster) -> Result<()> {
    const NEW: &str = "02:00:00:77:99:99";
    cluster.lab.host("n1")?.ip(&[format!("link set eth0 address {NEW}")])?;
    wait_for_entries(cluster, NEW)?;
    wait_until_served(cluster)
}

fn wait_for_entries(cluster: &Cluster, mac: &str) -> Result<()> {
    for address in cluster.config.targets(0)[..2].iter().map(|vip| vip.ip()).chain(NODE.addresses()) {
        let has_mac = || Ok(neighbour(cluster, address)?.as_deref() == Some(mac));
        wait_until(&format!("the client has {mac} for {address}"), has_mac)?;
    }
    Ok(())
}

/// The new interface has the first MAC address again.
fn new_interface_gets_xdp(cluster: &mut Cluster) -> Result<()> {
    cluster.lab.delete_link("n1")?;
    wait_for_problem(cluster, "n1", ProblemKind::InterfaceDown, "eth0 does not exist")?;
    cluster.lab.create_link("n1")?;
    wait_for_entries(cluster, &NODE.mac())?;
    cluster.lab.client().ip(&["neighbour flush dev eth0"])?;
    wait_until_served(cluster)?;
    cluster.wait_for_success("n1", &["status"])?;
    wait_for_event(cluster, "n1", "eth0 was recreated")?;
    dead_backend_is_noticed(cluster)
}

fn dead_backend_is_noticed(cluster: &mut Cluster) -> Result<()> {
    wait_for_state(cluster, "b1", "alive")?;
    cluster.lab.stop_server("b1");
    wait_for_port(cluster, HTTP_PORT, &["b2"])
}

mod long {
    use super::*;

    fn backends_change_their_mac_addresses(cluster: &mut Cluster) -> Result<()> {
        wait_until_served(cluster)?;
        // The kernel must not age its entries by itself.
        let freeze = ["arp_cache", "ndisc_cache"]
            .map(|table| format!("ntable change name {table} dev eth0 base_reachable 3600000"));
        cluster.lab.host("n1")?.ip(&freeze)?;
        for number in [1, 2] {
            let mut lines = vec![format!("link set eth0 address 02:00:00:77:98:0{number}")];
            // A request of the backend would update the node's entry.
            let fixed = |address| format!("neighbour replace {address} lladdr {} dev eth0 nud permanent", NODE.mac());
            lines.extend(NODE.addresses().map(fixed));
            cluster.lab.host(&format!("b{number}"))?.ip(&lines)?;
        }
        wait_until_served(cluster)
    }

    #[test]
    fn node_serves_behind_snooping_on_a_bridge_and_after_silent_changes() -> Result<()> {
        on_single_node(
            "snoop",
            &[
                lost_program_is_attached_again,
                vip_is_found_without_an_agent,
                backends_change_their_mac_addresses,
                port_of_a_bridge_is_refused,
            ],
        )
    }

    fn vip_is_found_without_an_agent(cluster: &mut Cluster) -> Result<()> {
        let node = cluster.lab.host("n1")?;
        let switch = cluster.lab.host("bridge")?;
        let is_member = |group| {
            let groups = step::read(switch.command("bridge").args(["mdb", "show"]))?;
            anyhow::Ok(groups.contains(&format!("port n1 grp {group} ")))
        };
        // This membership ends after those of the agent's sockets.
        let group = solicited_node(vip6(1));
        let witness_group = solicited_node(vip6(77));
        cluster.lab.start_snooping()?;
        let witness = node.run(|| {
            let socket = UdpSocket::bind("[::]:0")?;
            socket.join_multicast_v6(&witness_group, interface::index("eth0")?).map(|()| socket)
        })??;
        wait_until("the switch knows both groups", || Ok(is_member(group)? && is_member(witness_group)?))?;
        cluster.lab.kill_agent("n1")?;
        drop(witness);
        wait_until("the switch has dropped a group without a member", || Ok(!is_member(witness_group)?))?;
        ensure!(is_member(group)?, "the node has left the group of its VIP");
        cluster.lab.client().ip(&["neighbour flush dev eth0"])?;
        cluster.lab.client().run(|| fetch((vip6(1), HTTP_PORT).into(), "/", None, REPLY_TIMEOUT))??;

        cluster.run_ok("n1", &["unload"])?;
        wait_until("the node has left the group", || Ok(!is_member(group)?))?;
        cluster.lab.stop_snooping()?;
        cluster.lab.start_agent("n1").map(drop)
    }

    fn port_of_a_bridge_is_refused(cluster: &mut Cluster) -> Result<()> {
        const FIX: &str = "eth0 is a port of the bridge br0: name br0";
        cluster.lab.join_bridge("n1")?;
        wait_for_problem(cluster, "n1", ProblemKind::DataPlaneMissing, FIX)?;
        cluster.lab.process("n1-agent")?.stop()?;
        cluster.ensure_fails("n1", &["load"], FIX)?;

        cluster.run_ok("n1", &["unload"])?;
        let file = cluster.lab.config_file("n1");
        fs::write(&file, fs::read_to_string(&file)?.replace("eth0", "br0").replace("\"native\"", "\"auto\""))?;
        cluster.lab.start_agent("n1")?;
        wait_until_served(cluster)?;
        // The committed configuration still names eth0.
        wait_for_problem(cluster, "n1", ProblemKind::FileNotApplied, "")?;
        cluster.run_ok("n1", &["apply", &file.display().to_string()])?;
        wait_for("the file is applied", || problems(cluster, "n1", ProblemKind::FileNotApplied), Vec::is_empty)?;
        dead_backend_is_noticed(cluster)
    }

    /// vmxnet3 loses its program when the NIC is reset. This test detaches the BPF link instead.
    fn lost_program_is_attached_again(cluster: &mut Cluster) -> Result<()> {
        // A running agent may attach it again at once.
        cluster.lab.pause("n1")?;
        Link::open(&load::directory(&cluster.pins("n1")?).join("link-eth0"))?.detach()?;
        ensure!(cluster.program("n1")?.is_none(), "the program is still there");
        cluster.lab.resume("n1")?;
        cluster.lab.host("n1")?.ip(&["link set eth0 mtu 1550"])?;
        wait_until("the program is back", || Ok(cluster.program("n1")?.is_some()))?;
        // The node has released its VIPs, and must acquire them again.
        cluster.lab.client().ip(&["neighbour flush dev eth0"])?;
        wait_until_served(cluster)?;
        wait_for_event(cluster, "n1", "eth0: the driver dropped the XDP program, reattached it")
    }
}
