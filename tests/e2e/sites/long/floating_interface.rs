//! A floating VIP is on its interface, where programs expect it after VRRP.

use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6, TcpStream};

use anyhow::{Result, ensure};
use lab::testbed::{Config, Topology, vip4};
use redirector_base::net::interface;

use crate::harness::backends::TRY;
use crate::harness::servers::start_dnsmasq;
use crate::harness::vips::wait_for_holder;
use crate::harness::{Cluster, wait_until};

const LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

#[test]
fn dnsmasq_serves_floating_vips_also_a_link_local_one() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 0, ..Topology::for_test("onlink") };
    let vip = vip4(10);
    let more = format!(
        "[[vip]]\naddress = '{vip}'\nadvertise = 'floating'\n\
         [[vip]]\naddress = '{LINK_LOCAL}'\nadvertise = 'floating'\nfollows = '{vip}'\n"
    );
    let cluster = Cluster::without_agents(&topology, Config { more, ..Config::default() })?;
    let lab = &cluster.lab;
    lab.route_vips_on_link()?;
    for node in lab.nodes() {
        start_dnsmasq(lab, &node, &["--bind-dynamic", "--except-interface=lo"])?;
    }
    lab.start_agents()?;

    let scope = lab.client().run(|| interface::index("eth0"))??;
    let targets: [SocketAddr; 2] = [(vip, 53).into(), SocketAddrV6::new(LINK_LOCAL, 53, 0, scope).into()];
    let are_served =
        || lab.client().run(|| targets.iter().all(|target| TcpStream::connect_timeout(target, TRY).is_ok()));
    wait_until("the holder serves both addresses", are_served)?;

    let error = cluster.run_err("n1", &["add", "vip", "10.87.100.11"])?;
    ensure!(error.contains("10.87.100.11 is in no subnet of this node (10.77.0.0/16"), "{error}");

    lab.kill(&wait_for_holder(&cluster, vip.into())?)?;
    wait_until("its successor serves both addresses", are_served)
}
