//! Reads the peers' health and link grades from heartbeats, to [decide](crate::eligibility) on a handover.

use std::collections::BTreeMap;

use redirector_ebpf::tables::liveness::{NodeStatus, state};
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{CommittedView, LivenessController, SelfReport, agent_active_at};
use crate::eligibility::{LinkGrade, OwnCondition, PeerCondition, REPORT_LIFETIME, Verdict, are_all_lossier};

impl LivenessController {
    /// Returns the peers that have given their traffic up because of their links.
    pub fn faulty_peers(&self) -> &BTreeMap<NodeId, LinkGrade> {
        &self.faulty_peers
    }

    /// Returns whether all peers that report lose far more frames than this node.
    pub(crate) fn has_only_lossier_peers(&self) -> bool {
        self.has_only_lossier_peers
    }

    /// Reads each peer's newest heartbeat, and decides whether this node keeps its traffic.
    pub(super) fn compare_with_peers(
        &mut self,
        maps: &impl LivenessTables,
        committed: CommittedView<'_>,
        time: Time,
    ) -> Verdict {
        let alive = maps.alive();
        let mut peers = Vec::new();
        let mut peer_links = Vec::new();
        let mut faulty_peers = BTreeMap::new();
        for (node, rx) in self.newest_heartbeats(maps) {
            let status = NodeStatus::of(rx.node_status.load());
            let links = LinkGrade::of(status.link_grade);
            let reported_at = agent_active_at(rx);
            let is_recent = time - reported_at <= REPORT_LIFETIME.max(self.timeout);
            peer_links.extend(is_recent.then_some(links));
            if links.is_out && is_recent {
                faulty_peers.insert(node, links);
            }

            let (is_up, member) = match committed {
                CommittedView::Applied(state) => {
                    (state.is_up_as(node, rx.incarnation.load() as u32), state.members.get(&node))
                }
                CommittedView::Unknown | CommittedView::NoConsensus => (false, None),
            };
            let is_draining = member.is_some_and(|member| member.draining);
            let is_drained = member.is_some_and(|member| member.drained);
            let could_serve = match status.state {
                state::ACTIVE => true,
                // A healthy peer reports `syncing` whenever a node with a lossy link suspects it. Trust the committed
                // state instead.
                state::SYNCING => is_up,
                _ => is_up && is_draining,
            };
            if could_serve && self.configured_peers.contains(&node) {
                let is_active = self.node_status.get(&node).is_some_and(|status| status.state == state::ACTIVE);
                let is_alive = is_active && alive.is_alive(node.0);
                let reported_at = is_recent.then_some(reported_at);
                peers.push(PeerCondition {
                    node,
                    health: status.health,
                    links,
                    is_alive,
                    is_draining,
                    is_drained,
                    reported_at,
                });
            }
        }

        let SelfReport { health, shed, share, links, .. } = self.self_report;
        self.faulty_peers = faulty_peers;
        self.has_only_lossier_peers = are_all_lossier(&peer_links, links.gaps);
        let is_overloaded = shed > self.min_shed_level;
        let own = OwnCondition { node: self.me, health, is_critical: share == 0, is_overloaded, links };
        self.rule.step(&own, &peers, time)
    }
}
