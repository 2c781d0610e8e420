//! Programs attach to all interfaces or to none, and detaching restores the interfaces' settings.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use aya::programs::{Xdp, XdpMode};
use lab::testbed::{BackendPath, Role, Topology};
use lab::traffic::{ECHO_PORT, HTTP_PORT, upload};
use redirector::api::view::ProblemKind;
use redirector_ebpf::reason::Reason;
use redirector_health::doctor;
use redirector_health::doctor::TestMode;

use crate::harness::requests::{ensure_served, ensure_uploads_succeed};
use crate::harness::servers::wait_for_too_big;
use crate::harness::views::problems;
use crate::harness::{Cluster, all_service_kinds, shell, wait_until};

#[test]
fn second_interface_is_attached_in_the_same_mode_and_restored() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("interfaces") };
    let mut cluster = Cluster::without_agents(&topology, all_service_kinds(&topology, &["l2", "ipip"]))?;
    for check in [attaching_is_all_or_nothing, all_interfaces_run_in_one_mode, long_packets_get_replies_in_generic_mode]
    {
        check(&cluster)?;
        cluster.run_ok("n1", &["unload"])?;
        cluster.lab.host("n1")?.ip(&["link delete eth1"])?;
        wait_until("nothing is attached", || Ok(cluster.program("n1")?.is_none()))?;
    }
    vlan_tags_are_kept_while_a_program_is_attached(&mut cluster)
}

#[test]
fn devices_below_a_bridge_do_not_merge_segments() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("bridged") };
    let cluster = Cluster::without_agents(&topology, all_service_kinds(&topology, &["l2"]))?;
    let on_node = |script: &str| shell(&cluster.lab, "n1", script);
    let has_gro =
        |name: &str| anyhow::Ok(on_node(&format!("ethtool -k {name}"))?.contains("generic-receive-offload: on"));
    cluster.lab.join_bridge("n1")?;
    // The client's bursts give GRO something to merge.
    cluster.lab.enable_offloads("c1")?;
    on_node(&format!("ip link set br0 address {} && ethtool -K eth0 gro on", Role::Node(1).mac()))?;
    cluster.edit_file("n1", "eth0", "br0")?;
    cluster.edit_file("n1", "\"native\"", "\"auto\"")?;
    let agent = cluster.lab.start_agent("n1")?;
    wait_until("all VIPs serve", || Ok(ensure_served(&cluster).is_ok()))?;
    ensure_uploads_succeed(&cluster)?;
    for reason in [Reason::IcmpTooBigSent, Reason::MtuExceeded] {
        ensure!(cluster.count("n1", reason)? == 0, "segments were merged: {reason:?}");
    }

    // The switch's port now acts as a container on the node's bridge.
    shell(&cluster.lab, "bridge", "ethtool -K n1 tx on tso on gso on")?;
    let target = cluster.config.targets(HTTP_PORT)[0];
    wait_until("`status` names the guest's TSO", || {
        let _stalled = cluster.lab.client().run(|| upload(target, &"x".repeat(1 << 16), Duration::from_millis(500)))?;
        Ok(problems(&cluster, "n1", ProblemKind::DriverDrops)?.iter().any(|problem| problem.cause.contains("tso off")))
    })?;

    on_node("ip link add eth1 type veth peer name far1 && ethtool -K eth1 gro on")?;
    on_node(&format!(
        "ip link set eth1 mtu {} && ip link add link eth1 name port1 master br0 type macvlan",
        topology.mtu
    ))?;
    wait_until("the parent of a new port has no GRO", || Ok(!has_gro("eth1")?))?;
    on_node("ip link set port1 nomaster && ethtool -K eth0 gro on")?;
    wait_until("only the remaining port has no GRO", || Ok(has_gro("eth1")? && !has_gro("eth0")?))?;

    agent.stop()?;
    cluster.ensure_prints("n1", &["unload"], "eth0: gro is on again")?;
    ensure!(has_gro("eth0")?, "GRO is still off");
    Ok(())
}

/// Writes these interfaces and modes to the node's configuration.
fn set_interfaces(cluster: &Cluster, interfaces: &[(&str, &str)]) -> Result<()> {
    cluster.lab.configure(&cluster.config)?;
    let file = cluster.lab.config_file("n1");
    let mut text: toml::Table = fs::read_to_string(&file)?.parse()?;
    let interface = |(name, mode): &(&str, &str)| toml::toml! { name = (*name) mode = (*mode) }.into();
    text.insert("interface".into(), toml::Value::Array(interfaces.iter().map(interface).collect()));
    Ok(fs::write(&file, text.to_string())?)
}

/// Returns the output of `ip link show` for a node's interface.
fn link_info(cluster: &Cluster, interface: &str) -> Result<String> {
    shell(&cluster.lab, "n1", &format!("ip link show dev {interface}"))
}

fn attaching_is_all_or_nothing(cluster: &Cluster) -> Result<()> {
    let node = cluster.lab.host("n1")?;
    node.ip(&["link add eth1 type veth peer name far1", "link set eth1 up", "link set far1 up"])?;
    // An XDP program of another application. Dropping `other` detaches it.
    let mut other = aya::Ebpf::load(redirector_object::OBJECT)?;
    let program: &mut Xdp = other.program_mut("redirector_pass").context("it is in the object")?.try_into()?;
    program.load()?;
    node.run(|| program.attach("eth1", XdpMode::Driver))??;

    let both = [("eth0", "auto"), ("eth1", "auto")];
    set_interfaces(cluster, &both)?;
    let ensure_rejected = || -> Result<()> {
        let error = cluster.run_err("n1", &["load"])?;
        ensure!(error.contains("cannot attach to eth1") && error.contains("another XDP program"), "{error}");
        let holder = format!("(pid {})", std::process::id());
        ensure!(error.contains("`redirector_pass`") && error.contains(&holder), "it does not say whose: {error}");
        Ok(())
    };
    ensure_rejected()?;
    ensure!(cluster.program("n1")?.is_none(), "eth0 still has a program: {}", link_info(cluster, "eth0")?);
    ensure!(!cluster.pins("n1")?.exists(), "maps are still pinned");

    set_interfaces(cluster, &both[..1])?;
    cluster.run_ok("n1", &["load"])?;
    let before = cluster.program("n1")?;
    ensure_served(cluster)?;
    set_interfaces(cluster, &both)?;
    ensure_rejected()?;
    ensure!(before.is_some() && cluster.program("n1")? == before, "the running data plane was changed");
    ensure_served(cluster)?;

    drop(other);
    cluster.run_ok("n1", &["load"])?;
    ensure!(link_info(cluster, "eth1")?.contains("xdp "), "{}", link_info(cluster, "eth1")?);
    ensure_served(cluster)
}

fn all_interfaces_run_in_one_mode(cluster: &Cluster) -> Result<()> {
    // A macvlan has no native XDP.
    cluster.lab.host("n1")?.ip(&[
        "link add lower type veth peer name far2",
        "link set lower up",
        "link add link lower name eth1 type macvlan",
        "link set eth1 up",
    ])?;
    set_interfaces(cluster, &[("eth0", "native"), ("eth1", "generic")])?;
    let error = cluster.run_err("n1", &["load"])?;
    ensure!(error.contains("eth0 uses native XDP and eth1 generic") && error.contains("same `mode`"), "{error}");
    set_interfaces(cluster, &[("eth0", "native"), ("eth1", "auto")])?;
    let error = cluster.run_err("n1", &["load"])?;
    ensure!(error.contains("cannot attach to eth1 in native mode") && error.contains("mode = \"generic\""), "{error}");

    set_interfaces(cluster, &[("eth0", "auto"), ("eth1", "auto")])?;
    // The second time, the programs are attached already.
    for _ in 0..2 {
        cluster.run_ok("n1", &["load"])?;
        for interface in ["eth0", "eth1"] {
            ensure!(link_info(cluster, interface)?.contains("xdpgeneric"), "{}", link_info(cluster, interface)?);
        }
        ensure_served(cluster)?;
    }
    Ok(())
}

fn vlan_tags_are_kept_while_a_program_is_attached(cluster: &mut Cluster) -> Result<()> {
    let tagged = BackendPath { interface: "eth1".into(), next_hop: "10.99.0.2".parse()?, vlan: 12, remote: None };
    let pool = cluster.config.pool.iter_mut().find(|pool| pool.backend[0].address.is_ipv4());
    pool.context("there is a pool for IPv4")?.backend[0].path.push(tagged);
    let node = cluster.lab.host("n1")?;
    node.ip(&["link add eth1 type veth peer name far1", "link set eth1 up", "link set far1 up"])?;
    let strips = |interface: &str| -> Result<Option<bool>> {
        let facts = node.run(|| doctor::gather(Some(interface), TestMode::Look))??;
        Ok(facts.interfaces.first().context("the interface is there")?.vlan_stripping)
    };
    ensure!(strips("eth1")? == Some(true), "a veth strips VLAN tags by default");
    set_interfaces(cluster, &[("eth0", "auto"), ("eth1", "auto")])?;
    // The second time, it is already off.
    for _ in 0..2 {
        cluster.run_ok("n1", &["load"])?;
        ensure!(strips("eth1")? == Some(false), "the veth strips tags before XDP");
    }
    let output = cluster.run_ok("n1", &["unload"])?;
    ensure!(strips("eth1")? == Some(true), "VLAN stripping is still off: {output}");
    ensure!(output.contains("eth1: rxvlan is on again") && !output.contains("eth0:"), "{output}");
    Ok(())
}

/// In generic mode, some kernels corrupt memory if a program shortens a packet that is larger than a page.
fn long_packets_get_replies_in_generic_mode(cluster: &Cluster) -> Result<()> {
    const BAD_PAGE: u64 = 1 << 5;
    let has_bad_pages = || -> Result<bool> {
        Ok(fs::read_to_string("/proc/sys/kernel/tainted")?.trim().parse::<u64>()? & BAD_PAGE != 0)
    };
    let had_bad_pages = has_bad_pages()?;
    let node = cluster.lab.host("n1")?;
    let client = cluster.lab.client();
    let to_client = format!("link add eth1 mtu 9000 type veth peer name eth1 mtu 9000 netns {}", client.namespace());
    node.ip(&[&to_client, "address add 10.99.0.1/24 dev eth1", "link set eth1 up"])?;
    client.ip(&["address add 10.99.0.2/24 dev eth1", "link set eth1 up"])?;
    set_interfaces(cluster, &[("eth0", "generic"), ("eth1", "generic")])?;
    cluster.run_ok("n1", &["load"])?;
    for target in cluster.config.targets(ECHO_PORT).iter().filter(|target| target.is_ipv4()) {
        client.ip(&[format!("route replace {} via 10.99.0.1", target.ip())])?;
        client.run(|| wait_for_too_big(*target, 8000))??;
    }
    let stats = cluster.run_ok("n1", &["get", "stats"])?;
    ensure!(cluster.count("n1", Reason::IcmpTooBigSent)? > 0, "no ICMP message was sent: {stats}");
    ensure!(has_bad_pages()? == had_bad_pages, "the kernel reports a bad page: see `dmesg`");
    Ok(())
}
