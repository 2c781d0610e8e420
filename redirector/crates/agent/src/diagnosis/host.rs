//! Turns the observations of this host's watches into problems.

use redirector_config::Config;
use redirector_status::problem::{ClusterProblem, PROBLEMS_PER_KIND, ProblemKind};

use super::{DropWatch, PolicyWatch};
use crate::port_usage::PortUsageWatch;
use crate::reconcile::installer::DataPlane;
use crate::reconcile::table_growth::TableGrowth;
use crate::unsent_replies::ReplySender;

/// The parts that observe this host.
pub(crate) struct HostDiagnosis<'a> {
    pub(crate) config: &'a Config,
    pub(crate) data_plane: &'a DataPlane,
    pub(crate) drops: &'a DropWatch,
    pub(crate) host_policy: &'a PolicyWatch,
    pub(crate) port_usage: &'a PortUsageWatch,
    pub(crate) reply_sender: &'a ReplySender,
    pub(crate) table_growth: &'a TableGrowth,
}

impl HostDiagnosis<'_> {
    pub(crate) fn problems(&self) -> Vec<ClusterProblem> {
        let mut problems = self.host_policy_problems();
        problems.extend(self.drops.problems(&self.config.node.name));
        problems.extend(self.flow_table_problem());
        problems.extend(self.snat_problems());
        problems.extend(self.exposure());
        problems
    }

    /// Returns a problem of this node. `command` must run on it.
    pub(super) fn own_problem(&self, kind: ProblemKind, cause: impl Into<String>, command: &str) -> ClusterProblem {
        ClusterProblem::on_node(kind, &self.config.node.name, cause, command)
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
}
