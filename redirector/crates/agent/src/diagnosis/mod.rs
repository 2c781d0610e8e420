//! Finds what is wrong, as far as this node can see it. The view `status` asks each node for its [`NodeSnapshot`], and joins
//! them. Only the counters of drops and of replies are read without a request.

mod backends;
mod cluster;
mod drops;
mod flow_table;
mod host_policy;
mod links;
mod rejections;
mod replies;
mod snat;
mod veths;

use std::collections::BTreeMap;
use std::net::IpAddr;

pub use cluster::lost_redundancy;
pub(crate) use cluster::transport_snapshot;
pub(super) use drops::DropWatch;
pub(super) use host_policy::PolicyWatch;
use redirector_base::clock::TimeExt as _;
use redirector_cluster::groups::Groups;
use redirector_config::{DnsName, PoolConfig};
use redirector_node::shedding::metric::Severity;
use redirector_policy::slots::FULL_SHARE;
use redirector_types::time::Time;
use redirector_status::problem::{ClusterProblem, PROBLEMS_PER_KIND, ProblemKind, keep_first};
pub use redirector_status::snapshot::{Heard, NodeSnapshot, PeerFault};
pub(super) use replies::ReplyWatch;
pub(super) use veths::VethWatch;

use super::{Agent, dns};
use crate::vip;

/// Fill level of the replication queue from which new flows count as not redundant.
const LATE_REPLICATION_PERCENT: u8 = 70;

impl Agent {
    /// Returns what this node finds wrong now.
    pub(super) fn findings(&self) -> NodeSnapshot {
        let me = &self.config.running.node.name;
        let mut findings = match &self.cluster.messaging {
            Some(messaging) => transport_snapshot(
                me,
                "redirector",
                messaging.transport(),
                self.cluster.node.controller().detector().peers(),
            ),
            None => NodeSnapshot::default(),
        };
        findings.has_wrong_heartbeats = self.drops.has_wrong_heartbeats();
        findings.faulty_links = self.nodes_with_faulty_links();
        findings.shared_fault = self.shared_link_fault();
        findings.has_filtered_pings = findings.shared_fault.is_some()
            && self.cluster.node.links().may_be_filtered(Time::now())
            && self.host_policy.has_traffic();
        findings.held_vips = vip::held(&self.data_plane.maps).unwrap_or_default();
        findings.nat_replies = self.replies.findings(&self.data_plane.desired);
        let groups = self.cluster.consensus.as_ref().and_then(|consensus| consensus.groups.as_ref());
        findings.groups = groups.map(Groups::status).unwrap_or_default();
        let problems = &mut findings.problems;
        problems.extend(self.consensus_problems());
        problems.extend(self.config.file_problem());
        problems.extend(self.interface_problems());
        problems.extend(self.link_problem());
        problems.extend(self.veths.problem(me));
        problems.extend(self.host_policy_problems());
        problems.extend(self.drops.problems(me));
        problems.extend(self.flow_table_problem());
        problems.extend(self.snat_problems());
        problems.extend(self.health_problems());
        problems.extend(self.local_check_problem());
        problems.extend(self.backend_problems());
        problems.extend(self.backend_link_problems());
        problems.extend(self.connection_problems());
        problems.extend(self.dns_problems());
        problems.extend(self.controller_problem());
        problems.extend(self.vip_conflicts());
        problems.extend(self.managed_vip_conflicts());
        problems.extend(self.exposure());
        problems.extend(self.down_services());
        keep_first(problems);
        findings
    }

    /// Returns a problem of this node. `command` must run on it.
    fn own_problem(&self, kind: ProblemKind, cause: impl Into<String>, command: &str) -> ClusterProblem {
        ClusterProblem::on_node(kind, &self.config.running.node.name, cause, command)
    }

    fn down_services(&self) -> Vec<ClusterProblem> {
        let empty = self.config.running.services_without_backends();
        let empty_pools: BTreeMap<&String, &String> = empty.map(|service| (&service.name, &service.pool)).collect();
        let problem = |service: &String| match empty_pools.get(service) {
            Some(pool) if self.config.saved.managed.pools().any(|managed| managed.name == **pool) => {
                let cause = "its controller has found no backend";
                ClusterProblem::new(
                    ProblemKind::ServiceDown,
                    service,
                    cause,
                    "kubectl get endpointslices -A".to_owned(),
                )
            }
            Some(pool) => {
                let next = format!("redirector add backend {pool}/NAME address=ADDRESS");
                ClusterProblem::new(ProblemKind::ServiceDown, service, "its pool has no backend", next)
            }
            None => ClusterProblem::service_down(service),
        };
        self.cluster
            .node
            .backends()
            .policy
            .summary()
            .down_services
            .iter()
            .take(PROBLEMS_PER_KIND)
            .map(problem)
            .collect()
    }

    fn interface_problems(&self) -> Vec<ClusterProblem> {
        let mut problems = Vec::new();
        if let Some(names) = self.host.links.as_ref().map(|links| &links.without_carrier)
            && let Some(first) = names.first()
        {
            let cause = format!("there is no carrier on {}", names.join(", "));
            problems.push(self.own_problem(ProblemKind::InterfaceDown, cause, &format!("ip link show {first}")));
        }
        let unattached = (!self.host.is_attached).then_some("XDP is not attached to all of its interfaces");
        if let Some(cause) = self.host.links.as_ref().and_then(|links| links.port_problem.as_deref()).or(unattached) {
            problems.push(self.own_problem(ProblemKind::DataPlaneMissing, cause, "redirector doctor"));
        }
        problems
    }

    fn vip_conflicts(&self) -> Vec<ClusterProblem> {
        // A peer looks like a foreign host until it has reported its MAC addresses.
        if self.cluster.awaits_report() {
            return Vec::new();
        }
        let problem = |(vip, mac): (IpAddr, [u8; 6])| {
            let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
            let cause =
                format!("the host with the MAC address {mac} answers for it, and is no node: remove the VIP there");
            ClusterProblem::new(ProblemKind::VipConflict, vip.to_string(), cause, format!("ip neighbour | grep {mac}"))
        };
        self.vips.iter().flat_map(vip::Vips::foreign_hosts).map(problem).collect()
    }

    fn exposure(&self) -> Option<ClusterProblem> {
        let open_ports = &self.data_plane.desired.host_filter.open_ports;
        let cause = match &self.data_plane.host_filter.failure {
            Some(failure) => format!(
                "its nftables rules are not applied, so neighbours can bypass `clients` and `default_action`, and \
                 cluster ports may answer at VIPs: {failure}"
            ),
            None if open_ports.is_empty() => return None,
            None => {
                let ports: Vec<String> = open_ports.iter().take(PROBLEMS_PER_KIND).map(ToString::to_string).collect();
                format!(
                    "all its neighbours can reach {}, since nodes probe there from unlisted addresses: list these in \
                     `clients` of a service with that port",
                    ports.join(", ")
                )
            }
        };
        Some(self.own_problem(ProblemKind::VipExposed, cause, "nft list table inet redirector"))
    }

    /// Only the leader asks DNS, so only it has such problems.
    fn dns_problems(&self) -> Vec<ClusterProblem> {
        let problem = |(key, pool, failure): (&DnsName, &PoolConfig, &str)| {
            let name = &key.name;
            let is_resolved = self.config.saved.resolved.of(&pool.name).iter().any(|backend| key.has_given(backend));
            let (subject, effect) = match &key.backend {
                None => (pool.name.clone(), "it keeps its last backends"),
                Some(backend) if is_resolved => (format!("{}/{backend}", pool.name), "it keeps its last address"),
                Some(backend) => (format!("{}/{backend}", pool.name), "it has no address"),
            };
            let cause = format!("{effect}, since {name} has no usable answer: {failure}");
            let kind = if dns::is_srv(name) { "SRV" } else { "A" };
            let server =
                pool.resolver.map(|server| format!(" @{} -p {}", server.ip(), server.port())).unwrap_or_default();
            let next = format!("dig {name} {kind}{server}   # on {}", self.config.running.node.name);
            ClusterProblem::new(ProblemKind::DnsFailed, subject, cause, next)
        };
        self.dns.failures().map(problem).collect()
    }

    fn health_problems(&self) -> Vec<ClusterProblem> {
        let health = self.host.status(&self.config.running, &self.cluster.node);
        let mut problems = Vec::new();
        // A node that is healthy again gets its slots back in steps, and needs no operator for that.
        if health.slot_share < FULL_SHARE && health.metrics.iter().any(|metric| metric.severity != Severity::Good) {
            let worse = health.metrics.iter().filter(|metric| metric.severity != Severity::Good);
            let worse: String = worse.map(|metric| format!("; {} is not good", metric.name)).collect();
            let score = health.score;
            let share = health.slot_share;
            let cause = format!("its health score is {score}, and it keeps {share}/{FULL_SHARE} of its slots{worse}");
            problems.push(self.own_problem(ProblemKind::NodeUnhealthy, cause, "redirector get health"));
        }
        if health.load.load.queue >= LATE_REPLICATION_PERCENT {
            let cause = "it replicates tracked flows too late, so its failure may break new connections";
            problems.push(self.own_problem(ProblemKind::NotRedundant, cause, "redirector get stats"));
        }
        if health.load.level > 0 {
            let cause = format!("it denies new flows by their priority: its shed level is {}", health.load.level);
            problems.push(self.own_problem(ProblemKind::NodeOverloaded, cause, "redirector get health"));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use redirector_golden::Golden;
    use redirector_policy::codec::Kind;
    use redirector_policy::dial_failure::DialFailure;

    use super::*;
    use crate::request::StatusResponse;
    use crate::request::peer::PeerReply;

    #[test]
    fn findings_match_their_golden_file() {
        let dial_failure = Some(DialFailure::NoResponse);
        let findings = NodeSnapshot {
            shared_fault: None,
            has_filtered_pings: false,
            problems: vec![ClusterProblem::on_node(ProblemKind::DriverDrops, "n1", "why", "redirector doctor")],
            peers: vec![PeerFault { name: "n2".to_owned(), heard: Heard::DataPlane, dial_failure, port: 4201 }],
            faulty_links: BTreeSet::new(),
            has_wrong_heartbeats: true,
            held_vips: [IpAddr::from([192, 0, 2, 1])].into(),
            nat_replies: BTreeMap::new(),
            groups: Vec::new(),
            certificate_expires_at_s: Some(1_800_000_000),
        };
        let mut golden = Golden::default();
        golden.message(Kind::PeerReply, &PeerReply::Done(StatusResponse::Findings { findings: Box::new(findings) }));
        golden.check("findings.txt");
    }
}
