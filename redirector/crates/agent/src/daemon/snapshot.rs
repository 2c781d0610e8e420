//! Builds this node's [`NodeSnapshot`]: the state and the problems that `redirector status` collects from each node.

use std::collections::BTreeSet;

use redirector_base::clock::TimeExt as _;
use redirector_cluster::groups::Groups;
use redirector_dataplane::maps::held_vips;
use redirector_ebpf::tables::path::RESOLVED;
use redirector_health::backend::probe::Prober;
use redirector_health::diagnosis::HostDiagnosis;
use redirector_status::local::{LinkFacts, NodeFacts, PathFacts, SnapshotFacts};
use redirector_status::problem::{ClusterProblem, ProblemKind, keep_first};
use redirector_status::snapshot::NodeSnapshot;
use redirector_types::time::Time;

use super::Agent;
use crate::change::managed::controller_problem;
use crate::member::transport_faults::add_transport;
use crate::vip;

impl Agent {
    /// Returns the inputs from which `status` derives this node's problems.
    pub(super) fn facts(&self) -> NodeFacts<'_> {
        NodeFacts {
            node: &self.cluster.node,
            config: &self.config.running,
            desired: &self.data_plane.desired,
            view: self.view(),
            held_vips: held_vips::held(&self.data_plane.maps).unwrap_or_default(),
            floating: vip::floating::facts(self.floating_groups(), self.config.running.node.id),
            now: Time::now(),
        }
    }

    /// Returns what this node finds wrong now.
    pub(super) fn snapshot(&self) -> NodeSnapshot {
        let me = &self.config.running.node.name;
        let mut snapshot = self.evaluate_facts();
        if let Some(transport) = self.cluster.transport() {
            let heartbeats = self.cluster.node.controller().detector().peers();
            add_transport(&mut snapshot, me, "redirector", transport, heartbeats);
        }
        snapshot.has_filtered_pings = snapshot.shared_fault.is_some()
            && self.cluster.node.links().may_be_filtered(Time::now())
            && self.host_watch.has_traffic();
        let groups = self.cluster.consensus.as_ref().and_then(|consensus| consensus.groups.as_ref());
        snapshot.groups = groups.map(Groups::status).unwrap_or_default();
        snapshot.ungranted_leases = groups.map(Groups::ungranted_leases).unwrap_or_default();

        self.host_diagnosis().add_to(&mut snapshot);
        let problems = &mut snapshot.problems;
        problems.extend(self.config.files.problem.clone());
        problems.extend(self.interface_problem());
        problems.extend(self.probe_file_problems());
        problems.extend(self.dns.problems(&self.config));
        problems.extend(controller_problem(&self.config, self.controller_seen_at));
        // A peer looks like a foreign host until it has reported its MAC addresses.
        if !self.cluster.awaits_report() {
            problems.extend(self.vips.iter().flat_map(vip::Vips::conflicts));
        }
        problems.extend(self.own_address_problems());
        keep_first(problems);
        snapshot
    }

    /// Names the VIPs that this host has as its own addresses. XDP leaves their packets to the host.
    fn own_address_problems(&self) -> impl Iterator<Item = ClusterProblem> {
        let me = &self.config.running.node.name;
        self.data_plane.desired.vips_taken_by_host(&self.config.running).map(move |vip| {
            let cause = format!(
                "it is an address of the node {me}, which therefore neither balances nor moves it: remove the address \
                 there, and disable keepalived if that has added it, or use another VIP"
            );
            ClusterProblem::new(ProblemKind::VipConflict, vip.to_string(), cause, format!("ip address   # on {me}"))
        })
    }

    /// Names the files of probes that this node cannot read.
    fn probe_file_problems(&self) -> impl Iterator<Item = ClusterProblem> {
        let me = &self.config.running.node.name;
        let probers = self.vips.iter().map(vip::Vips::prober).chain([self.cluster.liveness.paths.prober()]);
        let errors: BTreeSet<_> = probers.flat_map(Prober::file_errors).collect();
        errors.into_iter().map(move |error| {
            let next = format!("ls -l {}   # on {me}", error.file.display());
            ClusterProblem::new(ProblemKind::ConfigNotApplied, me.clone(), error.to_string(), next)
        })
    }

    /// Returns the part of the snapshot whose rules are shared with the simulator.
    fn evaluate_facts(&self) -> NodeSnapshot {
        let own = self.config_response();
        let paths = &self.cluster.liveness.paths;
        self.facts().snapshot(SnapshotFacts {
            report: &own.report,
            consensus: self.consensus_status(&own),
            was_member: self.config.saved.is_committed,
            managed_pools: self.config.saved.managed.pools().map(|pool| pool.name.as_str()).collect(),
            held_by_peers: self.vips.as_ref().map(vip::Vips::held_by_peers).unwrap_or_default(),
            links: self.link_facts(),
            paths: PathFacts {
                config: &self.config.with_resolved(),
                faulty: paths.faulty(&self.data_plane.desired),
                failing_connections: paths.states.failing_connections(),
                recent_flows: paths.states.recent_flows(Time::now()),
                subnets: self.host.links.as_ref().map_or(&[], |links| &links.subnets),
                is_resolved: &|id| self.data_plane.maps.neighbours.get(id) & RESOLVED != 0,
            },
        })
    }

    pub(super) fn link_facts(&self) -> LinkFacts {
        let watch = &self.host.link_watch;
        let pinged = self.cluster.node.links().findings(Time::now()).into_iter().map(|finding| finding.address);
        LinkFacts {
            without_carrier: self.host.links.as_ref().map(|links| links.without_carrier.clone()).unwrap_or_default(),
            missing: self.host.links.as_ref().and_then(|links| links.missing.clone()),
            host_fault: watch.host_fault(),
            without_route: pinged.filter(|address| watch.lacks_route_by(*address)).collect(),
        }
    }

    fn host_diagnosis(&self) -> HostDiagnosis<'_> {
        HostDiagnosis {
            config: &self.config.running,
            desired: &self.data_plane.desired,
            maps: &self.data_plane.maps,
            watch: &self.host_watch,
            host_filter: &self.data_plane.host_filter,
            local_clients: &self.data_plane.local_clients,
            port_usage: &self.port_usage,
            reply_sender: &self.reply_sender,
        }
    }

    fn interface_problem(&self) -> Option<ClusterProblem> {
        let unattached = (!self.host.is_attached).then_some("XDP is not attached to all of its interfaces");
        // A missing interface has no XDP either, but `interface-down` names the cause.
        let links = self.host.links.as_ref().filter(|links| links.missing.is_none())?;
        let cause = links.port_problem.as_deref().or(unattached)?;
        let me = &self.config.running.node.name;
        Some(ClusterProblem::on_node(ProblemKind::DataPlaneMissing, me, cause, "redirector doctor"))
    }
}

#[cfg(test)]
mod tests {

    use redirector_golden::Golden;
    use redirector_policy::codec::Kind;
    use redirector_policy::dial_failure::DialFailure;
    use redirector_status::snapshot::{Heard, PeerFault};

    use super::*;
    use crate::request::StatusResponse;
    use crate::request::peer::PeerReply;

    #[test]
    fn snapshot_matches_its_golden_file() {
        let dial_failure = Some(DialFailure::NoResponse);
        let snapshot = NodeSnapshot {
            problems: vec![ClusterProblem::on_node(ProblemKind::DriverDrops, "n1", "why", "redirector doctor")],
            peers: vec![PeerFault { name: "n2".to_owned(), heard: Heard::DataPlane, dial_failure, port: 4201 }],
            has_wrong_heartbeats: true,
            held_vips: [[192, 0, 2, 1].into()].into(),
            certificate_expires_at_s: Some(1_800_000_000),
            ..NodeSnapshot::default()
        };
        let mut golden = Golden::default();
        golden.message(Kind::PeerReply, &PeerReply::Done(StatusResponse::from(snapshot)));
        golden.check("findings.txt");
    }
}
