//! The problems that `status` names. Each kind has a runbook in `docs/troubleshooting.md`, with its name as the heading.

use redirector_node::path_health::passive_check::Milestone;
use serde::{Deserialize, Serialize};

/// What follows from a kind of problem. That decides the verdict, and which other problems it explains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Impact {
    /// A member cannot talk to others. That explains a lost quorum, and lost redundancy.
    Partition,
    /// A node has another fault that explains lost redundancy.
    Redundancy,
    /// A backend fails its checks.
    Backend,
    /// Some clients fail.
    Clients,
    /// A service is down for all its clients.
    Outage,
    /// None of these.
    Other,
}

macro_rules! kinds {
    ($($variant:ident $name:literal $impact:ident $meaning:literal;)*) => {
        /// What is wrong. Causes are ordered before their effects.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
        #[serde(rename_all = "kebab-case")]
        pub enum ProblemKind {
            $(#[doc = $meaning] $variant,)*
        }

        impl ProblemKind {
            /// All kinds, in their order.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// Returns the name in JSON, in metrics and of the runbook.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            pub(crate) const fn impact(self) -> Impact {
                match self { $(Self::$variant => Impact::$impact),* }
            }
        }
    };
}

kinds! {
    DataPlaneMissing "data-plane-missing" Redundancy "This node has no maps, or XDP is not attached to one of its interfaces.";
    AgentDown "agent-down" Partition "A node forwards, but its agent does not respond.";
    CertificateExpired "certificate-expired" Partition "A certificate is not valid now.";
    CaMismatch "ca-mismatch" Partition "Two agents have certificates of different authorities.";
    KeyMismatch "key-mismatch" Partition "Two nodes have different keys for heartbeats.";
    AgentPortBlocked "agent-port-blocked" Partition "A node replies to heartbeats, but not at the port of the agents.";
    HeartbeatsLost "heartbeats-lost" Partition "A node's agent answers, but its heartbeats do not arrive.";
    NodeIsolated "node-isolated" Partition "This node reaches neither its peers nor the other hosts around it.";
    NodeDown "node-down" Partition "A node or a witness answers nothing.";
    InterfaceDown "interface-down" Partition "An interface of a node has no carrier.";
    LinkFaulty "link-faulty" Partition "A node's link loses frames, lacks its address, or does not lead to the clients.";
    ChecksumsUnfinished "checksums-unfinished" Redundancy "Packets arrive at a veth with unfinished checksums.";
    DriverDrops "driver-drops" Redundancy "A driver drops frames that XDP has sent, or gives it frames that it cannot forward.";
    HostPolicy "host-policy" Other "A setting or the firewall of a node drops packets of clients, or replies to them.";
    RouterUnreachable "router-unreachable" Other "No node reaches the router, or a tracked address.";
    NetworkFaulty "network-faulty" Clients "All nodes lose frames, so the fault is not in one node's link.";
    BackendAnswersArp "backend-answers-arp" Other "A backend answers ARP or ND for a VIP, so clients bypass the nodes.";
    BackendAddressUnused "backend-address-unused" Backend "No host answers ARP or ND for a backend's next hop.";
    BackendBehindRouter "backend-behind-router" Backend "A backend is behind a router, and its path does not cross routers.";
    BackendLacksVip "backend-lacks-vip" Backend "A backend answers at its own address, but not at the VIP.";
    BackendWrongSource "backend-wrong-source" Clients "A UDP server replies from another address than the VIP.";
    BackendRepliesBypass "backend-replies-bypass" Clients "The replies of a backend in mode `nat` do not pass the nodes.";
    BackendDown "backend-down" Other "A backend fails its checks for another reason.";
    BackendBusy "backend-busy" Other "A backend has been at its limit for 30 s, or its whole pool for 2 s.";
    ConnectionsFail "connections-fail" Clients "The connections of clients fail, although the checks pass.";
    PathDown "path-down" Other "A path to a backend fails, and another one serves.";
    DnsFailed "dns-failed" Other "The DNS name of a pool or a backend has no usable answer.";
    ControllerMissing "controller-missing" Other "A node has managed objects, but no working controller.";
    GroupDown "group-down" Outage "No instance of a group serves.";
    GroupDegraded "group-degraded" Other "An instance of a group has a problem or could not be promoted, or a voter does not renew its lease.";
    ServiceDown "service-down" Outage "A service has no healthy backend.";
    ServiceDegraded "service-degraded" Other "A service runs in panic mode, or is down on some nodes only.";
    LocalCheckFails "local-check-fails" Redundancy "A node cannot hold a floating VIP, since its local check fails.";
    VipConflict "vip-conflict" Other "A host outside the cluster answers ARP or ND for a VIP.";
    VipNotHeld "vip-not-held" Outage "No node answers ARP or ND for a VIP.";
    NotAMember "not-a-member" Redundancy "A node takes no part in the cluster.";
    NodeRemoved "node-removed" Redundancy "A node was removed from the cluster, and its agent still runs.";
    NoCluster "no-cluster" Redundancy "No cluster was created yet.";
    NoQuorum "no-quorum" Redundancy "A node has no quorum.";
    ConfigNotApplied "config-not-applied" Redundancy "A node cannot use the newest configuration, or could not store the next one.";
    ChangeUnconfirmed "change-unconfirmed" Other "A change is undone unless an operator confirms it.";
    FileNotApplied "file-not-applied" Other "A configuration file of a node has edits that are not applied.";
    UpgradeStopped "upgrade-stopped" Other "A rolling upgrade has failed at a member.";
    NodeUnhealthy "node-unhealthy" Other "A node gives slots away because of its health score.";
    NodeOverloaded "node-overloaded" Clients "A node denies new flows because of its load.";
    NodeDrops "node-drops" Clients "A node keeps dropping packets, since it lacks a table, a path or an address.";
    FlowTableFull "flow-table-full" Other "The flow table of a node is almost full.";
    SnatExhausted "snat-exhausted" Clients "A node rejects new flows in mode `snat`, for lack of source ports or flow entries.";
    BackendsFull "backends-full" Clients "New flows wait or are rejected, since all backends of a pool have their `max_connections`.";
    VipExposed "vip-exposed" Other "A node's kernel accepts packets to a VIP that the configuration forbids.";
    PasswordExposed "password-exposed" Other "A probe sends its password over TLS without verifying the server.";
    CertificateExpiring "certificate-expiring" Other "A certificate expires within 30 days.";
    NotRedundant "not-redundant" Other "The failure of one more node may break connections.";
}

impl ProblemKind {
    /// Returns whether it is a fault of a node, after which the cluster is seldom redundant.
    pub fn explains_lost_redundancy(self) -> bool {
        matches!(self.impact(), Impact::Partition | Impact::Redundancy)
    }
}

/// Most problems of one kind in a list. A large site may lose tens of thousands of backends at once.
pub const PROBLEMS_PER_KIND: usize = 100;

/// Something that an operator must correct.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterProblem {
    /// What is wrong.
    pub kind: ProblemKind,
    /// Name of the node, service, VIP or backend, or `cluster`.
    pub subject: String,
    /// The other backends on the same host, if it stands for them too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further_subjects: Vec<String>,
    /// Why, in one sentence.
    pub cause: String,
    /// The command to run next. A comment in it says where, if the host matters.
    pub next: String,
    /// The nodes that report it.
    #[serde(default)]
    pub seen_by: Vec<String>,
    /// Whether it stands for `not-redundant` too, which is then left out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ends_redundancy: bool,
    /// Whether the service fails open, so that clients are served if only its checks are wrong.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_open: bool,
}

impl ClusterProblem {
    /// Creates a problem that no node has reported yet.
    pub fn new(
        kind: ProblemKind,
        subject: impl Into<String>,
        cause: impl Into<String>,
        next: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            subject: subject.into(),
            further_subjects: Vec::new(),
            cause: cause.into(),
            next: next.into(),
            seen_by: Vec::new(),
            ends_redundancy: false,
            fails_open: false,
        }
    }

    /// Creates a problem of a node, with a command that must run there.
    pub fn on_node(kind: ProblemKind, node: &str, cause: impl Into<String>, command: &str) -> Self {
        Self::new(kind, node, cause, format!("{command}   # on {node}"))
    }

    /// Creates the problem of a backend whose clients miss a milestone, while those of other backends reach it.
    pub(crate) fn of_failing_backend(name: &str, milestone: Milestone) -> Self {
        let suspects = match milestone {
            Milestone::Handshake => "its route and its firewall towards the clients",
            Milestone::Response => "its application and its firewall",
        };
        let cause = format!("it passes its checks, but {}: check {suspects}", milestone.missed());
        Self::new(ProblemKind::ConnectionsFail, name, cause, "redirector get backends -o wide")
    }

    /// Creates the problem of a pool whose clients miss a milestone. `backends` names its serving backends.
    pub(crate) fn of_failing_pool(pool: &str, backends: &str, milestone: Milestone) -> Self {
        let suspects = match milestone {
            Milestone::Handshake => "the way back to the clients",
            Milestone::Response => "the application, and what it depends on",
        };
        let cause = format!("{backends} passes its checks, but {}: check {suspects}", milestone.missed());
        Self::new(ProblemKind::ConnectionsFail, pool, cause, "redirector get backends -o wide")
    }
}

/// Keeps the first [`PROBLEMS_PER_KIND`] problems of each kind.
pub fn keep_first(problems: &mut Vec<ClusterProblem>) {
    let mut counts = [0; ProblemKind::ALL.len()];
    problems.retain(|problem| {
        counts[problem.kind as usize] += 1;
        counts[problem.kind as usize] <= PROBLEMS_PER_KIND
    });
}

/// Returns the first name, and the number of others.
pub(crate) fn abbreviate(names: &[String]) -> Option<String> {
    match names {
        [] => None,
        [only] => Some(only.clone()),
        [first, others @ ..] => Some(format!("{first}, and {} more", others.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_of_a_problem_kind_is_that_in_json() {
        for kind in ProblemKind::ALL {
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.name());
        }
    }
}
