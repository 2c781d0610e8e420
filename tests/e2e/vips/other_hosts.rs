//! VIPs that other hosts have too: the old load balancer, and another site.

use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Role, Topology, vip4, vip6};
use redirector::api::view::ProblemKind;
use redirector_base::net::arp_nd::packet::solicited_node;
use xtask::step;

use crate::harness::views::{holds_on_all, problems};
use crate::harness::{Cluster, wait_until};

/// Twice the time after which a node takes a VIP from a peer.
const OBSERVATION: Duration = Duration::from_secs(2);

#[test]
fn vips_are_left_to_other_hosts() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("foreign") };
    let mut config = Config::standard(&topology).with_echo();
    // b2 is the old load balancer.
    config.pool.iter_mut().for_each(|pool| pool.backend.truncate(1));
    config.vip[2..].iter_mut().for_each(|vip| vip.advertise = "route".into());
    let cluster = Cluster::up(&topology, config)?;
    vips_of_a_foreign_host_are_taken_when_free_or_told(&cluster)?;
    route_is_withdrawn_while_all_services_are_down(&cluster)
}

fn vips_of_a_foreign_host_are_taken_when_free_or_told(cluster: &Cluster) -> Result<()> {
    let old = cluster.lab.host("b2")?;
    let vips = [IpAddr::from(vip4(1)), vip6(1).into()];
    let wait_for_conflicts = |expected: &[IpAddr]| {
        wait_until(&format!("status names the old balancer for {expected:?}"), || {
            let conflicts = problems(cluster, "n1", ProblemKind::VipConflict)?;
            ensure!(conflicts.iter().all(|one| one.cause.contains(&Role::Backend(2).mac())), "{conflicts:?}");
            Ok(conflicts.iter().map(|one| one.subject.clone()).eq(expected.iter().map(IpAddr::to_string)))
        })
    };
    let wait_until_held = |vip| wait_until(&format!("a node holds {vip}"), || Ok(cluster.lab.holder(vip).is_ok()));
    old.ip(&[format!("address add {} dev eth0", vips[0]), format!("address add {} dev eth0 nodad", vips[1])])?;
    // The kernel joins the group of a new address a little later.
    wait_until("the old balancer hears solicitations", || {
        let groups = step::read(old.command("ip").args(["maddress", "show", "dev", "eth0"]))?;
        Ok(groups.split_whitespace().any(|word| word == solicited_node(vip6(1)).to_string()))
    })?;
    for vip in vips {
        cluster.run_ok("n1", &["set", "vip", &vip.to_string(), "advertise=arp"])?;
    }
    wait_for_conflicts(&vips)?;
    thread::sleep(OBSERVATION);
    for vip in vips {
        ensure!(cluster.lab.holders(vip)?.is_empty(), "a node has taken {vip} from the old balancer");
    }
    old.ip(&[format!("address delete {} dev eth0", vips[1])])?;
    wait_until_held(vips[1])?;
    cluster.run_ok("n1", &["set", "vip", &vips[0].to_string(), "preempt=true"])?;
    wait_until_held(vips[0])?;
    wait_for_conflicts(&vips[..1])?;
    old.ip(&[format!("address delete {}/32 dev eth0", vips[0])])?;
    wait_for_conflicts(&[])
}

fn route_is_withdrawn_while_all_services_are_down(cluster: &Cluster) -> Result<()> {
    let withdrawn = vip4(2).to_string();
    let kept = vip6(2).to_string();
    let wait_for_routes = |expected: [bool; 2]| {
        let has_them = |node: &str| {
            let routes = step::read(cluster.lab.host(node)?.command("ip").args(["route", "show", "table", "all"]))?;
            Ok([&withdrawn, &kept].map(|vip| routes.contains(&format!("blackhole {vip} "))) == expected)
        };
        wait_until(&format!("the routes are {expected:?}"), || holds_on_all(&cluster.lab.nodes(), has_them))
    };
    cluster.run_ok("n1", &["set", "vip", &withdrawn, "withdraw_when_down=true"])?;
    cluster.lab.refuse("b1", "tcp dport 80 reject with tcp reset")?;
    wait_until("the TCP services are down", || Ok(problems(cluster, "n1", ProblemKind::ServiceDown)?.len() == 4))?;
    wait_for_routes([true, true])?;
    cluster.lab.unplug("b1")?;
    wait_for_routes([false, true])?;
    cluster.lab.heal()?;
    wait_for_routes([true, true])
}
