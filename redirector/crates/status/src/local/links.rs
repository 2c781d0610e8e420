//! The problems that a node reports about its own links: no carrier, lost frames, or unreachable routers and backends.

use std::collections::BTreeSet;
use std::net::IpAddr;

use redirector_config::Prefix;
use redirector_node::eligibility::Reach;
use redirector_node::eligibility::meter::{LinkFinding, LinkSymptom};
use redirector_types::node::name;

use super::NodeFacts;
use crate::problem::{ClusterProblem, ProblemKind};

/// What a host knows about its links without pings.
#[derive(Default)]
pub struct LinkFacts {
    /// The configured interfaces that have no carrier.
    pub without_carrier: Vec<String>,
    /// The first of them that does not exist at all.
    pub missing: Option<String>,
    /// The first fault of its own network setup.
    pub host_fault: Option<HostFault>,
    /// The routers by which it has lost its default route.
    pub without_route: BTreeSet<IpAddr>,
}

/// What the host lacks.
#[derive(Clone, Copy, Debug)]
pub enum HostFault {
    /// The address of its member, as when a lease has ended.
    OwnAddress(IpAddr),
    /// The address that it had in the subnet of this VIP.
    Subnet(Prefix),
    /// IP forwarding, which the gateway of mode `nat` needs.
    Forwarding,
}

impl NodeFacts<'_> {
    fn has_link_fault(&self) -> bool {
        self.node.record().verdict.is_link_fault()
    }

    pub(super) fn nodes_with_faulty_links(&self) -> BTreeSet<String> {
        let peers = self.node.controller().faulty_peers().keys().copied().map(name);
        // Checks and heartbeats time out seconds before the node hands over.
        let is_faulty = self.has_link_fault() || self.loses_frames();
        peers.chain(is_faulty.then(|| self.config.node.name.clone())).collect()
    }

    fn loses_frames(&self) -> bool {
        let reading = self.node.links().reading();
        reading.is_losing || reading.is_unsteady
    }

    pub(super) fn carrier_problem(&self, links: &LinkFacts) -> Option<ClusterProblem> {
        if let Some(name) = &links.missing {
            let cause =
                format!("{name} does not exist: if it was renamed, correct [[interface]] and restart the agent");
            return Some(self.own_problem(ProblemKind::InterfaceDown, cause, "ip -brief link"));
        }
        let command = format!("ip link show {}", links.without_carrier.first()?);
        let cause = format!("there is no carrier on {}", links.without_carrier.join(", "));
        Some(self.own_problem(ProblemKind::InterfaceDown, cause, &command))
    }

    /// Returns the fault of this node's links, with its effect.
    pub fn link_problem(&self, links: &LinkFacts) -> Option<ClusterProblem> {
        let (fault, command) = self.describe_link_fault(links)?;
        let effect = if self.has_link_fault() { "other nodes have its traffic" } else { "it still serves" };
        Some(self.own_problem(ProblemKind::LinkFaulty, format!("{fault}: {effect}"), &command))
    }

    /// Returns what is wrong with this node's links, and a command that shows it.
    fn describe_link_fault(&self, links: &LinkFacts) -> Option<(String, String)> {
        let is_out = self.has_link_fault();
        if let Some(name) = &links.missing {
            return is_out.then(|| (format!("{name} was renamed or removed"), "ip -brief link".to_owned()));
        }
        let pings = self.node.links();
        let (fault, command) = match (links.host_fault, self.link_finding()) {
            (Some(HostFault::OwnAddress(address)), _) => (format!("it has lost its address {address}"), "ip address"),
            (Some(HostFault::Subnet(vip)), _) => {
                (format!("it has lost its address in the subnet of {vip}"), "ip address")
            }
            // Unless the node has handed over, the problem `host-policy` or `interface-down` already covers this.
            _ if pings.reading().reach == Reach::NoCarrier && !is_out => return None,
            (Some(HostFault::Forwarding), _) => ("IP forwarding is off".to_owned(), "redirector doctor"),
            _ if pings.reading().reach == Reach::NoCarrier => {
                ("it has no carrier towards the clients".to_owned(), "ip link")
            }
            (None, Some(LinkFinding { address, .. })) if links.without_route.contains(&address) => (
                format!("it has lost its default route by {address}"),
                if address.is_ipv4() { "ip route" } else { "ip -6 route" },
            ),
            // No peer gets replies either, or this node would have handed over.
            (None, Some(finding)) if !is_out && pings.may_filter_pings(finding.address, self.now) => {
                return None;
            }
            (None, Some(finding)) => return Some((finding.cause.clone(), ping_command(&finding))),
            _ if self.loses_frames() => ("its link has begun to lose frames".to_owned(), "ip -s link"),
            _ if !is_out => return None,
            _ if self.node.backends().checks.is_isolated => {
                ("it reaches no backend, but other nodes do".to_owned(), "redirector get backends")
            }
            _ => ("its link was faulty a moment ago".to_owned(), "redirector get events"),
        };
        Some((fault, command.to_owned()))
    }

    fn link_finding(&self) -> Option<LinkFinding> {
        self.node.links().findings(self.now).into_iter().find(|finding| finding.is_certain || self.has_link_fault())
    }

    /// Returns the problem of the site if all nodes have the same finding as this one.
    pub(super) fn shared_link_fault(&self, links: &LinkFacts) -> Option<ClusterProblem> {
        let finding = self.link_finding()?;
        let address = finding.address;
        let next = format!("{}   # on {}", ping_command(&finding), self.config.node.name);
        let (kind, subject, cause) = match finding.symptom {
            LinkSymptom::Unreachable if links.without_route.contains(&address) => {
                let cause = "all nodes have lost their default route by it";
                return Some(ClusterProblem::new(
                    ProblemKind::RouterUnreachable,
                    address.to_string(),
                    cause,
                    "ip route",
                ));
            }
            LinkSymptom::Unreachable => (
                ProblemKind::RouterUnreachable,
                address.to_string(),
                "no node reaches it, so clients behind it are not served".to_owned(),
            ),
            LinkSymptom::Loss | LinkSymptom::LargeFrames => {
                (ProblemKind::NetworkFaulty, "cluster".to_owned(), format!("on all nodes, {}", finding.cause))
            }
        };
        Some(ClusterProblem::new(kind, subject, cause, next))
    }
}

fn ping_command(finding: &LinkFinding) -> String {
    let options = if finding.symptom == LinkSymptom::LargeFrames { "-c 3 -s 1452 -M do" } else { "-c 100 -i 0.04" };
    format!("ping {options} {}", finding.address)
}
