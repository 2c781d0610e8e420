//! Collects what the other modules have observed on this host into the node's snapshot, for `status`.

use redirector_base::bpf::link::Mode;
use redirector_config::Config;
use redirector_dataplane::maps::Maps;
use redirector_dataplane::network::unsent_replies::ReplySender;
use redirector_dataplane::program::filter_watch::FilterWatch;
use redirector_dataplane::program::local_clients_watch::LocalClientsWatch;
use redirector_status::problem::{ClusterProblem, PROBLEMS_PER_KIND, ProblemKind};
use redirector_status::snapshot::NodeSnapshot;
use redirector_tables::desired::DesiredTables;

use super::drops::DropWatch;
use super::host_policy::PolicyWatch;
use super::own_drops::OwnDropWatch;
use super::redirects::RedirectWatch;
use super::replies::ReplyWatch;
use super::veths::VethWatch;
use crate::port_usage::PortUsageWatch;

/// The counters of this host that need regular samples.
#[derive(Default)]
pub struct HostWatch {
    pub(super) drops: DropWatch,
    pub(super) policy: PolicyWatch,
    own_drops: OwnDropWatch,
    redirects: RedirectWatch,
    replies: ReplyWatch,
    veths: VethWatch,
}

impl HostWatch {
    /// Takes the samples that are due.
    pub async fn update(&mut self, config: &Config, desired: &DesiredTables, maps: &Maps, mode: Mode) {
        self.drops.update(desired, maps);
        self.policy.update(desired, maps);
        self.own_drops.update(maps);
        self.redirects.update(desired, maps, mode);
        self.replies.update(desired, maps);
        self.veths.update(config, &desired.host_interfaces, mode).await;
    }

    /// Returns whether the packets of clients have arrived between the last two samples.
    pub fn has_traffic(&self) -> bool {
        self.policy.has_traffic
    }
}

/// The parts that observe this host.
pub struct HostDiagnosis<'a> {
    pub config: &'a Config,
    pub desired: &'a DesiredTables,
    pub maps: &'a Maps,
    pub watch: &'a HostWatch,
    pub host_filter: &'a FilterWatch,
    pub local_clients: &'a LocalClientsWatch,
    pub port_usage: &'a PortUsageWatch,
    pub reply_sender: &'a ReplySender,
}

impl HostDiagnosis<'_> {
    /// Adds this host's problems and observations to its node's snapshot.
    pub fn add_to(&self, snapshot: &mut NodeSnapshot) {
        snapshot.has_wrong_heartbeats = self.watch.drops.has_wrong_heartbeats;
        self.watch.replies.add_to(snapshot, self.desired);

        let problems = &mut snapshot.problems;
        problems.extend(self.watch.own_drops.problems(&self.config.node.name));
        problems.extend(self.watch.veths.problem(&self.config.node.name));
        problems.extend(self.host_policy_problems());
        problems.extend(self.watch.drops.problems(&self.config.node.name));
        problems.extend(self.watch.redirects.problem(&self.config.node.name));
        problems.extend(self.flow_table_problem());
        problems.extend(self.snat_problems());
        problems.extend(self.exposure());
    }

    /// Returns a problem of this node. `command` must run on it.
    pub(super) fn own_problem(&self, kind: ProblemKind, cause: impl Into<String>, command: &str) -> ClusterProblem {
        ClusterProblem::on_node(kind, &self.config.node.name, cause, command)
    }

    fn exposure(&self) -> Option<ClusterProblem> {
        let open_ports = &self.desired.host_filter.open_ports;
        let cause = match &self.host_filter.failure {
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
