//! `last_resort` keeps a floating VIP up when its health check fails on every node. While the check fails here, this
//! module polls the peers for their results, and decides whether this node may hold the VIP anyway.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_node::addresses::floating::last_resort::{PeerReport, after_failure};
use redirector_node::addresses::floating::{FloatingGroup, HostEligibility};
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_transport::quic::Transport;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::task::JoinSet;

use crate::request::floating::FloatingStatus;
use crate::request::{PeerResponse, Status, ask_all};
use crate::vip::Vips;

/// Time between two requests. A peer that recovers gets the VIPs this much later.
const ASK_INTERVAL: Duration = Duration::from_millis(500);

/// The VIP groups with `last_resort` whose local check fails, by their first VIPs.
#[derive(Default)]
pub(super) struct LastResorts {
    reports: BTreeMap<IpAddr, BTreeMap<NodeId, PeerReport>>,
    eligibilities: BTreeMap<IpAddr, HostEligibility>,
    request: JoinSet<Vec<PeerResponse>>,
    asked_at: Option<Time>,
}

impl LastResorts {
    /// Returns what a failed check means for a group. The holder keeps it until the peers have responded.
    pub(super) fn eligibility(&self, vip: IpAddr) -> HostEligibility {
        self.eligibilities.get(&vip).copied().unwrap_or(HostEligibility::Pending)
    }

    fn ask_if_due(&mut self, transport: &Transport) {
        if self.request.is_empty() && self.asked_at.is_none_or(|at| at.elapsed() >= ASK_INTERVAL) {
            self.request.spawn(ask_all(transport.clone(), Status::Floating));
            self.asked_at = Some(Time::now());
        }
    }

    /// Reads the responses. Returns whether an eligibility has changed.
    fn update(&mut self, me: NodeId, failing: &[&FloatingGroup], view: &ClusterLiveness) -> bool {
        // A peer that is too busy to respond keeps its last report.
        let mut known = std::mem::take(&mut self.reports);
        for peer in self.request.try_join_next().and_then(Result::ok).unwrap_or_default() {
            let peer = peer.into_part::<Vec<FloatingStatus>>();
            let Ok(groups) = peer.response else { continue };
            for status in groups {
                if let Some(reports) = status.group.vips.first().and_then(|vip| known.get_mut(vip)) {
                    reports
                        .insert(peer.node, PeerReport { passes_checks: status.passes_checks, is_held: status.is_held });
                }
            }
        }

        let before = std::mem::take(&mut self.eligibilities);
        for group in failing {
            let known = known.remove(&group.vips[0]).unwrap_or_default();
            let peers = group.nodes.iter().filter(|node| **node != me);
            let reports = peers.map(|peer| (*peer, known.get(peer).copied().unwrap_or_default())).collect();
            self.eligibilities.insert(group.vips[0], after_failure(&reports, view));
            self.reports.insert(group.vips[0], reports);
        }
        self.eligibilities != before
    }
}

impl Vips {
    /// Decides for which VIP groups this node is the last resort. Returns whether that has changed.
    pub(crate) fn update_last_resorts(&mut self, me: NodeId, transport: Option<&Transport>) -> bool {
        let failing = self.floating.iter().filter(|local| local.as_last_resort.is_some() && local.fails_a_check());
        let failing: Vec<&FloatingGroup> = failing.map(|local| &local.group).collect();
        let last_resorts = &mut self.local_checks.last_resorts;
        let has_changed = last_resorts.update(me, &failing, &self.view);
        if !failing.is_empty()
            && let Some(transport) = transport
        {
            last_resorts.ask_if_due(transport);
        }
        has_changed
    }
}
