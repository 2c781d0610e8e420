//! What one node finds wrong, from its state machine and from the facts that its host has measured.

mod backends;
mod consensus;
mod health;
mod links;
mod report;
mod services;

use std::collections::BTreeSet;
use std::net::IpAddr;

use redirector_config::Config;
use redirector_node::Node;
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_tables::desired::DesiredTables;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

pub use self::backends::PathFacts;
pub use self::links::{HostFault, LinkFacts};
pub use self::report::has_unsynced_flows;
use crate::consensus::ConsensusStatus;
use crate::problem::{ClusterProblem, ProblemKind};
use crate::redundancy::MemberReport;
use crate::snapshot::NodeSnapshot;

/// A node at one moment.
pub struct NodeFacts<'a> {
    pub node: &'a Node,
    pub config: &'a Config,
    /// The tables in its maps.
    pub desired: &'a DesiredTables,
    /// What its heartbeats say now.
    pub view: ClusterLiveness,
    /// The VIPs for which it answers ARP or ND.
    pub held_vips: BTreeSet<IpAddr>,
    /// The groups of floating VIPs that it may hold.
    pub floating: Vec<FloatingFacts>,
    /// The time by its clock.
    pub now: Time,
}

/// A group of floating VIPs on one node.
pub struct FloatingFacts {
    /// Its first VIP, which names it.
    pub vip: IpAddr,
    /// The nodes that may hold it.
    pub nodes: Vec<NodeId>,
    /// Why its local check fails. A healthy replica has no fault.
    pub check_fault: Option<String>,
    /// Why this node could not take it over.
    pub ineligible_reason: Option<String>,
}

/// The further facts that a snapshot needs. They take longer to collect.
pub struct SnapshotFacts<'a> {
    /// What the node reports to its peers.
    pub report: &'a MemberReport,
    /// `None` if the node takes no part in consensus, and need not.
    pub consensus: Option<ConsensusStatus>,
    /// Whether its configuration has come from a cluster.
    pub was_member: bool,
    /// The pools that a controller manages.
    pub managed_pools: BTreeSet<&'a str>,
    /// See [`NodeSnapshot::held_by_peers`].
    pub held_by_peers: BTreeSet<IpAddr>,
    /// The state of its interfaces and routes.
    pub links: LinkFacts,
    /// The results of its checks of backends.
    pub paths: PathFacts<'a>,
}

impl NodeFacts<'_> {
    /// Returns the node's snapshot. The caller adds its connections, and the problems that only a kernel can have.
    pub fn snapshot(&self, facts: SnapshotFacts<'_>) -> NodeSnapshot {
        let mut problems = Vec::new();
        if let Some(status) = facts.consensus {
            problems.extend(self.consensus_problems(status, facts.report, facts.was_member));
        }
        problems.extend(self.carrier_problem(&facts.links));
        problems.extend(self.link_problem(&facts.links));
        problems.extend(self.health_problems());
        problems.extend(self.local_check_problem());
        problems.extend(self.backend_problems(&facts.paths));
        problems.extend(self.down_services(&facts.managed_pools));
        problems.extend(self.degraded_services());
        NodeSnapshot {
            problems,
            faulty_links: self.nodes_with_faulty_links(),
            flows: facts.paths.recent_flows.into_iter().filter_map(|flows| self.name_flows(flows)).collect(),
            shared_fault: self.shared_link_fault(&facts.links),
            held_vips: self.held_vips.clone(),
            held_by_peers: facts.held_by_peers,
            ..NodeSnapshot::default()
        }
    }

    /// Returns the first local check that fails. A node has each kind of problem once.
    fn local_check_problem(&self) -> Option<ClusterProblem> {
        let (vip, why) = self.floating.iter().find_map(|group| Some((group.vip, group.check_fault.as_ref()?)))?;
        let cause = format!("it cannot hold {vip}: {why}");
        let next = "redirector get vips -o wide";
        Some(ClusterProblem::new(ProblemKind::LocalCheckFails, &self.config.node.name, cause, next))
    }

    /// Returns a problem of this node. `command` must run on it.
    fn own_problem(&self, kind: ProblemKind, cause: impl Into<String>, command: &str) -> ClusterProblem {
        ClusterProblem::on_node(kind, &self.config.node.name, cause, command)
    }
}
