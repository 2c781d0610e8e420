//! Links that lose frames, or do not lead to the clients or the backends.

use std::collections::BTreeSet;

use redirector_base::clock::TimeExt as _;
use redirector_base::event_log::Kind;
use redirector_node::eligibility::Reach;
use redirector_node::eligibility::meter::{LinkFinding, LinkSymptom};
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_types::node::name;
use redirector_types::time::Time;

use crate::Agent;
use crate::link_watch::HostFault;

impl Agent {
    fn has_link_fault(&self) -> bool {
        self.cluster.node.record().verdict.is_link_fault()
    }

    pub(super) fn nodes_with_faulty_links(&self) -> BTreeSet<String> {
        let peers = self.cluster.node.controller().faulty_peers().keys().copied().map(name);
        // Checks and heartbeats time out seconds before the node hands over.
        let is_faulty = self.has_link_fault() || self.loses_frames();
        peers.chain(is_faulty.then(|| self.config.running.node.name.clone())).collect()
    }

    fn loses_frames(&self) -> bool {
        let reading = self.cluster.node.links().reading();
        reading.is_losing || reading.is_unsteady
    }

    pub(super) fn link_problem(&self) -> Option<ClusterProblem> {
        let (fault, command) = self.describe_link_fault()?;
        let effect = if self.has_link_fault() { "other nodes have its traffic" } else { "it still serves" };
        Some(self.own_problem(ProblemKind::LinkFaulty, format!("{fault}: {effect}"), &command))
    }

    /// Returns what is wrong with this node's links, and a command that shows it.
    fn describe_link_fault(&self) -> Option<(String, String)> {
        let is_out = self.has_link_fault();
        let links = self.cluster.node.links();
        let watch = &self.host.link_watch;
        let (fault, command) = match (watch.host_fault(), self.link_finding()) {
            (Some(HostFault::OwnAddress(address)), _) => (format!("it has lost its address {address}"), "ip address"),
            (Some(HostFault::Subnet(vip)), _) => {
                (format!("it has lost its address in the subnet of {vip}"), "ip address")
            }
            // Without a handover, `host-policy` or `interface-down` says all.
            _ if links.reading().reach == Reach::NoCarrier && !is_out => return None,
            (Some(HostFault::Forwarding), _) => ("IP forwarding is off".to_owned(), "redirector doctor"),
            _ if links.reading().reach == Reach::NoCarrier => {
                ("it has no carrier towards the clients".to_owned(), "ip link")
            }
            (None, Some(LinkFinding { address, .. })) if watch.lacks_route_by(address) => (
                format!("it has lost its default route by {address}"),
                if address.is_ipv4() { "ip route" } else { "ip -6 route" },
            ),
            // No peer gets replies either, or this node would have handed over.
            (None, Some(finding)) if !is_out && links.may_filter_pings(finding.address, Time::now()) => return None,
            (None, Some(finding)) => return Some((finding.cause.clone(), ping_command(&finding))),
            _ if self.loses_frames() => ("its link has begun to lose frames".to_owned(), "ip -s link"),
            _ if !is_out => return None,
            _ if self.cluster.node.backends().checks.is_isolated => {
                ("it reaches no backend, but other nodes do".to_owned(), "redirector get backends")
            }
            _ => ("its link was faulty a moment ago".to_owned(), "redirector get events"),
        };
        Some((fault, command.to_owned()))
    }

    fn link_finding(&self) -> Option<LinkFinding> {
        self.cluster
            .node
            .links()
            .findings(Time::now())
            .into_iter()
            .find(|finding| finding.is_certain || self.has_link_fault())
    }

    /// Returns the problem of the site if all nodes have the same finding as this one.
    pub(super) fn shared_link_fault(&self) -> Option<ClusterProblem> {
        let finding = self.link_finding()?;
        let address = finding.address;
        let next = format!("{}   # on {}", ping_command(&finding), self.config.running.node.name);
        let (kind, subject, cause) = match finding.symptom {
            LinkSymptom::Unreachable if self.host.link_watch.lacks_route_by(address) => {
                return Some(ClusterProblem::new(
                    ProblemKind::RouterUnreachable,
                    address.to_string(),
                    "all nodes have lost their default route by it",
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

    /// Logs when this node gives its traffic up because of its links, and when that ends.
    pub(crate) fn log_link_fault(&mut self) {
        let is_out = self.has_link_fault();
        if std::mem::replace(&mut self.events.has_link_fault, is_out) == is_out {
            return;
        }
        let what = match self.link_problem().filter(|_| is_out) {
            Some(problem) => format!("this node has a faulty link: {}", problem.cause),
            None => "this node accepts traffic again: no peer has a better link".to_owned(),
        };
        tracing::warn!("{what}");
        self.events.event_log.note(Kind::Own, None, what);
    }
}

fn ping_command(finding: &LinkFinding) -> String {
    let options = if finding.symptom == LinkSymptom::LargeFrames { "-c 3 -s 1452 -M do" } else { "-c 100 -i 0.04" };
    format!("ping {options} {}", finding.address)
}
