//! keepalived instead of Redirector, with the same lab, stream and fault.
//!
//! Every node forwards the VIP's packets to a backend by a stateless hash of the flow: nftables rewrites the
//! destination MAC at ingress. So no state is lost with a node, and the gap is only that of VRRP. With HAProxy, only
//! the UDP stream takes this way.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use xtask::step;

use super::Timing;
use super::site::Site;
use crate::bench::compare::start_haproxy;
use crate::testbed::{Lab, Role, Topology, retry, vip4};
use crate::traffic::{ECHO_PORT, ask};

const REPLY_TIMEOUT: Duration = Duration::from_millis(200);

/// The backend of each hash bucket.
const TWO_BACKENDS: [u8; 6] = [1, 2, 1, 2, 1, 2];
/// The same with a third backend. It moves as few flows as any stateless hash can.
const THREE_BACKENDS: [u8; 6] = [1, 2, 1, 2, 3, 3];

/// What balances the TCP connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TcpBalancer {
    Nftables,
    Haproxy,
}

/// Nodes with keepalived. One holds the VIP.
pub(super) struct Keepalived {
    lab: Lab,
    tcp: TcpBalancer,
}

impl Keepalived {
    /// Brings the nodes up and waits until one holds the VIP.
    pub(super) fn up(timing: Timing, tcp: TcpBalancer) -> Result<Self> {
        // Both kinds may be up at once.
        let name = if tcp == TcpBalancer::Haproxy { "haproxy" } else { "keepalived" };
        let topology = Topology::for_test(name);
        let mut lab = Lab::up(&topology)?;
        lab.serve_realtime()?;
        let vip = vip4(1);
        for backend in lab.backends() {
            lab.host(&backend)?.ip(&[format!("address add {vip}/32 dev lo")])?;
        }
        lab.route_vips_on_link()?;
        for (node, number) in lab.nodes().iter().zip(1..) {
            lab.write_file(&format!("{node}-keepalived.conf"), &configuration(&topology, number, timing))?;
        }
        let system = Self { lab, tcp };
        system.balance(&TWO_BACKENDS)?;
        system.lab.nodes().iter().try_for_each(|node| system.start(node))?;
        system.holder()?;
        Ok(system)
    }

    /// Replaces the rules of all nodes.
    fn balance(&self, buckets: &[u8]) -> Result<()> {
        for (node, number) in self.lab.nodes().iter().zip(1..) {
            self.lab.host(node)?.nft(&rules(number, buckets, self.tcp))?;
        }
        Ok(())
    }

    fn start(&self, node: &str) -> Result<()> {
        if self.tcp == TcpBalancer::Haproxy {
            start_haproxy(&self.lab, node)?;
        }
        self.lab.start_keepalived(node)
    }

    fn holds(&self, node: &str) -> Result<bool> {
        let addresses = step::read(self.lab.host(node)?.command("ip").args(["-o", "address", "show", "dev", "eth0"]))?;
        Ok(addresses.contains(&format!(" {}/32 ", vip4(1))))
    }

    fn log(&self, node: &str) -> String {
        self.lab.process(&format!("{node}-keepalived")).map(|process| process.log_tail()).unwrap_or_default()
    }
}

impl Site for Keepalived {
    fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Waits until one node holds the VIP and the client has its MAC.
    fn holder(&self) -> Result<String> {
        retry(|| {
            // Makes the client resolve the VIP. Fails while the VIP moves.
            let _ = self.lab.client().run(|| ask((vip4(1), ECHO_PORT).into(), None, b"where", REPLY_TIMEOUT))?;
            let neighbours =
                step::read(self.lab.client().command("ip").args(["neighbour", "show", &vip4(1).to_string()]))?;
            let mut holders = Vec::new();
            for (node, number) in self.lab.nodes().into_iter().zip(1..) {
                if self.holds(&node)? {
                    holders.push((node, neighbours.contains(&Role::Node(number).mac())));
                }
            }
            match holders.as_slice() {
                [(holder, true)] => Ok(holder.clone()),
                [(holder, false)] => {
                    bail!("{holder} has the VIP, but the client has another neighbour entry: {neighbours}")
                }
                [] => bail!("no node holds the VIP; log of keepalived on n1:\n{}", self.log("n1")),
                several => bail!("several nodes hold the VIP: {several:?}; log of n1:\n{}", self.log("n1")),
            }
        })
    }

    /// Restarts a killed node as a backup, without the VIP.
    fn revive(&self, node: &str) -> Result<()> {
        self.lab.host(node)?.ip(&[format!("address flush dev eth0 to {}/32", vip4(1))])?;
        self.lab.heal()?;
        self.start(node)?;
        let holder = self.holder()?;
        ensure!(holder != node, "{node} holds the VIP again despite `nopreempt`");
        Ok(())
    }

    fn add_backend(&self) -> Result<()> {
        self.balance(&THREE_BACKENDS)
    }
}

/// Returns the nftables rules that forward the VIP's packets to the backends. All nodes have them, but only the holder
/// gets such packets. Without a fixed seed, hashes would differ between nodes. The source MAC becomes the node's, since
/// otherwise the bridge learns the client's MAC at the node's port.
fn rules(node: u8, buckets: &[u8], tcp: TcpBalancer) -> String {
    let backends = buckets.iter().enumerate().map(|(at, backend)| format!("{at} : {}", Role::Backend(*backend).mac()));
    let backends = backends.collect::<Vec<_>>().join(", ");
    let vip = vip4(1);
    let number = buckets.len();
    let own = Role::Node(node).mac();
    let protocols: &[&str] = if tcp == TcpBalancer::Nftables { &["udp", "tcp"] } else { &["udp"] };
    let rules = protocols.iter().map(|protocol| {
        format!(
            "ip daddr {vip} ether daddr set jhash ip saddr . {protocol} sport mod {number} seed 1 map {{ {backends} }} \
             ether saddr set {own} fwd to eth0;"
        )
    });
    let hook = "type filter hook ingress device eth0 priority 0;";
    let rules: String = rules.collect();
    // One transaction replaces the table, whether it exists or not.
    format!(
        "add table netdev balance
        delete table netdev balance
        table netdev balance {{ chain ingress {{ {hook} {rules} }}; }}"
    )
}

/// Returns the configuration of a node. `nopreempt` makes the VIP move only once per fault. Priorities are far apart,
/// so that two nodes do not take over at once.
fn configuration(topology: &Topology, number: u8, timing: Timing) -> String {
    let (tuning, interval) = match timing {
        Timing::Default => ("", ""),
        Timing::Fast => ("vrrp_version 3\nvrrp_rt_priority 50\nvrrp_no_swap", "advert_int 0.01"),
    };
    let node = Role::Node(number).name(topology.fabric);
    let priority = 254 - u32::from(number - 1) * 253 / u32::from(topology.nodes);
    let vip = vip4(1);
    format!(
        "global_defs {{
    router_id {node}
    {tuning}
}}
vrrp_instance vip {{
    state BACKUP
    nopreempt
    interface eth0
    virtual_router_id 77
    priority {priority}
    {interval}
    virtual_ipaddress {{
        {vip}/32
    }}
}}
"
    )
}
