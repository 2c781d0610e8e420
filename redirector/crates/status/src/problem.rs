//! The problems that `status` names. Each kind has a runbook in `docs/troubleshooting.md`, with its name as the heading.

use serde::{Deserialize, Serialize};

macro_rules! kinds {
    ($($variant:ident $name:literal $meaning:literal;)*) => {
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
        }
    };
}

kinds! {
    DataPlaneMissing "data-plane-missing" "This node has no maps, or XDP is not attached to one of its interfaces.";
    AgentDown "agent-down" "A node forwards, but its agent does not respond.";
    CertificateExpired "certificate-expired" "A certificate is not valid now.";
    CaMismatch "ca-mismatch" "Two agents have certificates of different authorities.";
    KeyMismatch "key-mismatch" "Two nodes have different keys for heartbeats.";
    AgentPortBlocked "agent-port-blocked" "A node replies to heartbeats, but not at the port of the agents.";
    HeartbeatsLost "heartbeats-lost" "A node's agent answers, but its heartbeats do not arrive.";
    NodeIsolated "node-isolated" "This node reaches neither its peers nor the other hosts around it.";
    NodeDown "node-down" "A node or a witness answers nothing.";
    InterfaceDown "interface-down" "An interface of a node has no carrier.";
    LinkFaulty "link-faulty" "A node's link loses frames, lacks its address, or does not lead to the clients.";
    ChecksumsUnfinished "checksums-unfinished" "Packets arrive at a veth with unfinished checksums.";
    DriverDrops "driver-drops" "A driver drops frames that XDP has sent.";
    HostPolicy "host-policy" "A setting or the firewall of a node drops packets of clients, or replies to them.";
    RouterUnreachable "router-unreachable" "No node reaches the router, or a tracked address.";
    NetworkFaulty "network-faulty" "All nodes lose frames, so the fault is not in one node's link.";
    BackendAnswersArp "backend-answers-arp" "A backend answers ARP or ND for a VIP, so clients bypass the nodes.";
    BackendAddressUnused "backend-address-unused" "No host answers ARP or ND for a backend's next hop.";
    BackendBehindRouter "backend-behind-router" "A backend is behind a router, and its path does not cross routers.";
    BackendLacksVip "backend-lacks-vip" "A backend answers at its own address, but not at the VIP.";
    BackendWrongSource "backend-wrong-source" "A UDP server replies from another address than the VIP.";
    BackendRepliesBypass "backend-replies-bypass" "The replies of a backend in mode `nat` do not pass the nodes.";
    BackendDown "backend-down" "A backend fails its checks for another reason.";
    ConnectionsFail "connections-fail" "The connections of clients fail, although the checks pass.";
    PathDown "path-down" "A path to a backend fails, and another one serves.";
    DnsFailed "dns-failed" "The DNS name of a pool or a backend has no usable answer.";
    ControllerMissing "controller-missing" "A node has managed objects, but no working controller.";
    GroupDown "group-down" "No instance of a group serves.";
    GroupDegraded "group-degraded" "An instance of a group has a problem, or could not be promoted.";
    ServiceDown "service-down" "A service has no healthy backend.";
    ServiceDegraded "service-degraded" "A service runs in panic mode.";
    LocalCheckFails "local-check-fails" "A node cannot hold a floating VIP, since its local check fails.";
    VipConflict "vip-conflict" "A host outside the cluster answers ARP or ND for a VIP.";
    VipNotHeld "vip-not-held" "No node answers ARP or ND for a VIP.";
    NotAMember "not-a-member" "A node takes no part in the cluster.";
    NodeRemoved "node-removed" "A node was removed from the cluster, and its agent still runs.";
    NoCluster "no-cluster" "No cluster was created yet.";
    NoQuorum "no-quorum" "A node has no quorum.";
    ConfigNotApplied "config-not-applied" "A node cannot use the newest configuration, or could not store the next one.";
    ChangeUnconfirmed "change-unconfirmed" "A change is undone unless an operator confirms it.";
    FileNotApplied "file-not-applied" "A configuration file of a node has edits that are not applied.";
    UpgradeStopped "upgrade-stopped" "A rolling upgrade has failed at a member.";
    NodeUnhealthy "node-unhealthy" "A node gives slots away because of its health score.";
    NodeOverloaded "node-overloaded" "A node denies new flows because of its load.";
    FlowTableFull "flow-table-full" "The flow table of a node is almost full, or cannot grow.";
    SnatExhausted "snat-exhausted" "A node rejects new flows in mode `snat`, for lack of source ports or flow entries.";
    BackendsFull "backends-full" "A node rejects new flows, since all backends of a pool have their `max_connections`.";
    VipExposed "vip-exposed" "A node's kernel accepts packets to a VIP that the configuration forbids.";
    CertificateExpiring "certificate-expiring" "A certificate expires within 30 days.";
    NotRedundant "not-redundant" "The failure of one more node may break connections.";
}

impl ProblemKind {
    /// Returns whether it says why a backend fails its checks.
    pub fn explains_down_backend(self) -> bool {
        matches!(self, Self::BackendAddressUnused | Self::BackendBehindRouter | Self::BackendLacksVip)
    }

    /// Returns whether it means that a service is down for all its clients.
    pub fn is_outage(self) -> bool {
        matches!(self, Self::ServiceDown | Self::GroupDown | Self::VipNotHeld)
    }

    /// Returns whether it means that some clients fail.
    pub fn fails_clients(self) -> bool {
        matches!(
            self,
            Self::NetworkFaulty
                | Self::BackendWrongSource
                | Self::BackendRepliesBypass
                | Self::ConnectionsFail
                | Self::NodeOverloaded
                | Self::SnatExhausted
                | Self::BackendsFull
        )
    }

    /// Returns whether it is a fault of a node, after which the cluster is seldom redundant.
    pub fn explains_lost_redundancy(self) -> bool {
        self <= Self::DriverDrops
            || self == Self::LocalCheckFails
            || (Self::NotAMember..=Self::ConfigNotApplied).contains(&self)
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
            cause: cause.into(),
            next: next.into(),
            seen_by: Vec::new(),
            ends_redundancy: false,
        }
    }

    /// Creates the problem of a service without a healthy backend.
    pub fn service_down(service: &str) -> Self {
        let cause = "no backend of its pool passes the checks";
        Self::new(ProblemKind::ServiceDown, service, cause, "redirector get backends")
    }

    /// Creates a problem of a node, with a command that must run there.
    pub fn on_node(kind: ProblemKind, node: &str, cause: impl Into<String>, command: &str) -> Self {
        Self::new(kind, node, cause, format!("{command}   # on {node}"))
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
