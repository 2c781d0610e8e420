//! keepalived and its converted files get the same faults in two labs. The same nodes must hold the addresses.

use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use lab::testbed::{Lab, Role, Topology, vip4, vip6};
use lab::traffic::HTTP_PORT;

use crate::harness::backends::TRY;
use crate::harness::examples::{answering_host, start_nginx, with_logs};
use crate::harness::{Cluster, WAIT_TIMEOUT, output_text, wait_at_most, wait_until};
use crate::sites::convert::convert;

const NODES: [&str; 2] = ["n1", "n2"];
/// The tracked script passes while a node has a socket at this UDP port.
const APPLICATION_PORT: u16 = 3000;
/// The port of the virtual servers. The nodes' nginx has another one.
const BALANCED_PORT: u16 = 8080;
/// How long the holders must stay. Both systems would preempt within this time.
const STEADY: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Start,
    UnplugFirst,
    PlugFirst,
    /// The application of the node with this index ends, or starts.
    Fail(usize),
    Recover(usize),
}

const STEPS: [Step; 7] =
    [Step::Start, Step::UnplugFirst, Step::PlugFirst, Step::Fail(1), Step::Fail(0), Step::Recover(1), Step::Recover(0)];

/// A `vrrp_instance`. Words in its name choose IPv6, `nopreempt` and a virtual server.
struct Instance {
    name: &'static str,
    priorities: [u8; 2],
    /// The weight of its script, if it tracks one.
    weight: Option<i8>,
    /// Its holder after each step. `-` is none, and `?` is any one.
    holders: &'static str,
}

const INSTANCES: [Instance; 12] = [
    Instance { name: "plain", priorities: [150, 100], weight: Some(0), holders: "1211-21" },
    Instance { name: "equal", priorities: [100, 100], weight: Some(0), holders: "?221-22" },
    Instance { name: "nopreempt", priorities: [150, 100], weight: Some(0), holders: "?221-22" },
    Instance { name: "weighted", priorities: [150, 100], weight: Some(-60), holders: "1211121" },
    Instance { name: "weighted_ipv6", priorities: [101, 100], weight: Some(2), holders: "1211121" },
    Instance { name: "weighted_second", priorities: [100, 150], weight: Some(-60), holders: "2221222" },
    Instance { name: "weighted_equal", priorities: [100, 100], weight: Some(-10), holders: "?221122" },
    Instance { name: "weighted_too_little", priorities: [150, 100], weight: Some(-50), holders: "1211111" },
    Instance { name: "weighted_nopreempt", priorities: [150, 100], weight: Some(-60), holders: "?222222" },
    Instance { name: "weighted_in_group", priorities: [150, 100], weight: Some(-60), holders: "1211111" },
    Instance { name: "balanced", priorities: [150, 100], weight: None, holders: "1211111" },
    Instance { name: "balanced_ipv6", priorities: [150, 100], weight: None, holders: "1211111" },
];

/// Returns each instance with its address.
fn instances() -> impl Iterator<Item = (&'static Instance, IpAddr)> {
    INSTANCES.iter().zip(1..).map(|(instance, number)| {
        if instance.name.contains("ipv6") { (instance, vip6(number).into()) } else { (instance, vip4(number).into()) }
    })
}

fn balanced_vips() -> Vec<IpAddr> {
    instances().filter(|(instance, _)| instance.name.contains("balanced")).map(|(_, vip)| vip).collect()
}

fn keepalived_file(id: u8) -> String {
    let mut text = format!(
        "global_defs {{\n vrrp_version 3\n script_user root\n}}\n\
         vrrp_script application {{\n script \"/bin/grep -q :{APPLICATION_PORT:04X} /proc/net/udp\"\n fall 2\n}}\n\
         vrrp_sync_group one {{\n group {{\n weighted_in_group\n }}\n}}\n\
         vrrp_sync_group two {{\n group {{\n balanced\n balanced_ipv6\n }}\n}}\n"
    );
    let address = |role: Role, like: IpAddr| role.addresses()[usize::from(like.is_ipv6())];
    for ((Instance { name, priorities, weight, .. }, vip), number) in instances().zip(1..) {
        text += &format!(
            "vrrp_instance {name} {{\n interface eth0\n virtual_router_id {number}\n advert_int 0.6\n priority {}\n\
             unicast_src_ip {}\n unicast_peer {{\n {}\n }}\n virtual_ipaddress {{\n {vip}\n }}\n",
            priorities[usize::from(id - 1)],
            address(Role::Node(id), vip),
            address(Role::Node(3 - id), vip),
        );
        text.extend(weight.map(|weight| format!("track_script {{\n application weight {weight}\n }}\n")));
        text += if name.contains("nopreempt") { "nopreempt\n}\n" } else { "}\n" };
    }
    for vip in balanced_vips() {
        let server = address(Role::Backend(1), vip);
        text += &format!(
            "virtual_server {vip} {BALANCED_PORT} {{\n protocol TCP\n lb_kind DR\n real_server {server} {{\n }}\n}}\n"
        );
    }
    text
}

/// A lab with one of the two systems.
struct Site<'a> {
    lab: &'a Lab,
    /// Returns the addresses that a node holds.
    held: &'a dyn Fn(&str) -> Result<Vec<IpAddr>>,
    applications: [Option<UdpSocket>; 2],
}

impl Site<'_> {
    fn take(&mut self, step: Step) -> Result<()> {
        match step {
            Step::Start => (0..NODES.len()).try_for_each(|node| self.take(Step::Recover(node)))?,
            Step::UnplugFirst => _ = self.lab.unplug("n1")?,
            Step::PlugFirst => self.lab.plug("n1")?,
            Step::Fail(node) => self.applications[node] = None,
            Step::Recover(node) => {
                let socket = self.lab.host(NODES[node])?.run(|| UdpSocket::bind(("127.0.0.1", APPLICATION_PORT)))??;
                self.applications[node] = Some(socket);
            }
        }
        Ok(())
    }

    /// Describes the instances that do not have their holder of the step with this index.
    fn differences(&self, index: usize) -> Result<Vec<String>> {
        // No client can see what a node without a cable holds.
        let first = if STEPS[index] == Step::UnplugFirst { Vec::new() } else { (self.held)("n1")? };
        let second = (self.held)("n2")?;
        let mut differences = Vec::new();
        for (instance, vip) in instances() {
            let expected = &instance.holders[index..=index];
            let held = [first.contains(&vip), second.contains(&vip)];
            if !matches!(
                (expected, held),
                ("1" | "?", [true, false]) | ("2" | "?", [false, true]) | ("-", [false, false])
            ) {
                differences.push(format!(
                    "{}: {} is held {held:?}, not by {expected}",
                    self.lab.topology().name,
                    instance.name
                ));
            }
        }
        Ok(differences)
    }

    fn wait_for_host(&self, vip: IpAddr, port: u16, host: &str) -> Result<()> {
        wait_until(&format!("{host} of {} serves port {port} of {vip}", self.lab.topology().name), || {
            Ok(answering_host(self.lab, (vip, port).into(), TRY).is_ok_and(|found| found == host))
        })
    }
}

fn held_by_keepalived(lab: &Lab, node: &str) -> Result<Vec<IpAddr>> {
    let output = lab.host(node)?.command("ip").args(["-brief", "address", "show", "eth0"]).output()?;
    Ok(output_text(&output).split([' ', '/']).filter_map(|word| word.parse().ok()).collect())
}

#[test]
fn converted_files_choose_the_same_holders_as_keepalived() -> Result<()> {
    let original = Lab::up(&Topology { nodes: 2, backends: 0, ..Topology::for_test("keepalived") })?;
    original.route_vips_on_link()?;
    let (files, _) = convert(original.directory(), keepalived_file)?;
    let converted =
        files.lab(&Topology { nodes: 2, backends: 1, ..Topology::for_test("converted") }, &balanced_vips())?;
    with_logs(&original, compare(&original, &converted))
}

fn compare(original: &Lab, cluster: &Cluster) -> Result<()> {
    let converted = &cluster.lab;
    for (node, id) in NODES.into_iter().zip(1..) {
        start_nginx(original, node, HTTP_PORT)?;
        start_nginx(converted, node, HTTP_PORT)?;
        original.write_file(&format!("{node}-keepalived.conf"), &keepalived_file(id))?;
        original.start_keepalived(node)?;
    }
    start_nginx(converted, "b1", BALANCED_PORT)?;

    let mut sites = [
        Site { lab: original, held: &|node| held_by_keepalived(original, node), applications: [None, None] },
        Site {
            lab: converted,
            held: &|node| Ok(redirector_dataplane::maps::held_vips::held(&cluster.maps(node)?)?.into_iter().collect()),
            applications: [None, None],
        },
    ];
    for (index, step) in STEPS.into_iter().enumerate() {
        sites.iter_mut().try_for_each(|site| site.take(step))?;
        if step == Step::Start {
            // It waits until each VIP has a holder, which needs the applications.
            converted.start_agents()?;
        }
        wait_for_holders(&sites, index)?;
        for (instance, vip) in instances() {
            if let id @ ("1" | "2") = &instance.holders[index..=index] {
                sites.iter().try_for_each(|site| site.wait_for_host(vip, HTTP_PORT, &format!("n{id}")))?;
            }
        }
        // keepalived runs without IPVS, which many test machines lack.
        balanced_vips().into_iter().try_for_each(|vip| sites[1].wait_for_host(vip, BALANCED_PORT, "b1"))?;
    }
    Ok(())
}

fn wait_for_holders(sites: &[Site<'_>; 2], index: usize) -> Result<()> {
    let began = Instant::now();
    let mut last_difference_at = began;
    let mut differences = Vec::new();
    let waited = wait_at_most(2 * WAIT_TIMEOUT, "both systems have the expected holders", || {
        let found = [sites[0].differences(index)?, sites[1].differences(index)?].concat();
        if found.is_empty() {
            return Ok(last_difference_at.elapsed() >= STEADY);
        }
        differences = found;
        last_difference_at = Instant::now();
        Ok(false)
    });
    println!("{:?}: the last difference was after {:.1?}", STEPS[index], last_difference_at - began);
    waited.with_context(|| format!("after {:?}: {differences:?}", STEPS[index]))
}
