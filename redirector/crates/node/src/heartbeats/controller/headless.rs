//! Decides when peers without an agent must use [headless forwarding](redirector_ebpf::pipeline::headless).
//!
//! While this node avoids a closed port or uses a backup, the request outlasts the peer's restart by 2 s at least, so
//! that the new agent's own checks have found that too. Afterwards the full sync is repeated, since headless forwarding
//! deletes the copies of flows whose clients close or reconnect.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_config::{Config, MemberConfig, ServiceConfig, VipConfig};
use redirector_ebpf::peer_liveness::HEADLESS_AGENT_AGE_MS;
use redirector_ebpf::tables::NodeSet;
use redirector_policy::state::LogIndex;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;

use super::readiness::FLOW_SYNC_TIMEOUT;
use super::{CommittedView, LivenessController};
use crate::flow_sync::FlowSyncStatus;
use crate::heartbeats::detector::AGENT_TIMEOUT;

/// Time that a new agent needs to find the closed ports of its backends.
const FIRST_CHECKS: Duration = Duration::from_secs(2);

/// What this node knows about headless forwarding on its peers.
#[derive(Default)]
pub(super) struct HeadlessPeers {
    /// The peers that are asked to forward headless, each with the last time at which it had no agent.
    requested: BTreeMap<NodeId, Time>,
    /// The peer without an agent that can forward all packets headless, if there is one.
    capable: Option<NodeId>,
    frontend: Frontend,
    /// Log index from which the maps have had this frontend. `None` until its state is applied.
    frontend_since: Option<LogIndex>,
    /// The peers whose maps have this frontend too.
    with_frontend: NodeSet,
}

/// The part of the configuration that headless forwarding needs. A node with an older one drops the packets of new
/// services, and cannot return packets to new members.
#[derive(Default, PartialEq, Eq)]
struct Frontend {
    members: Vec<MemberConfig>,
    vips: Vec<VipConfig>,
    services: Vec<ServiceConfig>,
}

impl HeadlessPeers {
    pub(super) fn configure(&mut self, config: &Config) {
        let frontend =
            Frontend { members: config.members.clone(), vips: config.vips.clone(), services: config.services.clone() };
        if frontend != self.frontend {
            self.frontend = frontend;
            self.frontend_since = None;
            self.with_frontend = NodeSet::default();
        }
    }

    pub(super) fn is_requested(&self) -> bool {
        !self.requested.is_empty()
    }
}

impl LivenessController {
    /// Returns whether a peer replies, and its agent is active.
    pub(crate) fn has_active_agent(&self, peer: NodeId) -> bool {
        self.node_status.get(&peer).is_some_and(|status| Duration::from_millis(status.agent_age.into()) < AGENT_TIMEOUT)
    }

    /// Returns whether a peer reports that its agent has been inactive for long enough to forward headless.
    pub(crate) fn has_stopped_agent(&self, peer: NodeId) -> bool {
        self.node_status.get(&peer).is_some_and(|status| status.agent_age >= HEADLESS_AGENT_AGE_MS)
    }

    /// Returns whether a peer has all VIPs and services of this node, and an agent that will install further ones.
    pub fn is_up_to_date(&self, peer: NodeId) -> bool {
        self.has_active_agent(peer) && self.headless.with_frontend.is_alive(peer.0)
    }

    fn peers_that_applied(&self, index: LogIndex, maps: &impl LivenessTables, time: Time) -> NodeSet {
        let mut peers = NodeSet::default();
        for (peer, _) in self.live_links(maps, time).filter(|(_, rx)| rx.applied.load() >= index.0) {
            peers.set(peer.0, true);
        }
        peers
    }

    /// Returns the peer without an agent, if it is the only one and knows all services and members.
    pub(crate) fn headless_capable_peer(&self) -> Option<NodeId> {
        self.headless.capable
    }

    /// Asks for headless forwarding when a peer without an agent has outdated tables. The request ends when the
    /// peer's agent is back, and has the committed state, the flows of this node, and the results of its own checks.
    pub(crate) fn update_headless_peers(
        &mut self,
        maps: &impl LivenessTables,
        desired: &DesiredTables,
        delivered: Option<&FlowSyncStatus>,
        committed: CommittedView<'_>,
        time: Time,
    ) {
        let own_applied = LogIndex(maps.local_status().applied.load());
        let frontend_since = *self.headless.frontend_since.get_or_insert(own_applied);
        self.headless.with_frontend = self.peers_that_applied(frontend_since, maps, time);

        let before = std::mem::take(&mut self.headless.requested);
        let alive = maps.alive();
        let mut without_agent = Vec::new();
        for (&node, status) in self.node_status.iter().filter(|(node, _)| alive.is_alive(node.0)) {
            // The peer starts headless forwarding only after its agent has been inactive for longer than this. The
            // request must have arrived by then, or clients would keep reaching a failed backend.
            let is_late = status.agent_age >= HEADLESS_AGENT_AGE_MS;
            if !is_late && !before.contains_key(&node) {
                continue;
            }
            let links = self.live_links(maps, time).filter(|(peer, _)| *peer == node);
            let applied = LogIndex(links.map(|(_, rx)| rx.applied.load()).max().unwrap_or(0));
            without_agent.extend((!self.has_active_agent(node)).then_some((node, applied)));
            let has_caught_up =
                applied >= own_applied && delivered.is_none_or(|delivered| delivered.to.contains(&node));
            let last_without_agent = match before.get(&node) {
                Some(_) if is_late => time,
                Some(&at) if !has_caught_up && time - at < FLOW_SYNC_TIMEOUT => at,
                // Otherwise the peer would send new flows to a port that has closed while its agent was without_agent.
                Some(&at) if has_uncommitted_choices(desired) && time - at < FIRST_CHECKS => at,
                Some(_) => continue,
                None if !has_outdated_tables(node, applied, desired, committed) => continue,
                None => {
                    tracing::warn!(
                        node = name(node),
                        "node without an agent has outdated tables: requesting headless forwarding"
                    );
                    time
                }
            };
            self.headless.requested.insert(node, last_without_agent);
        }

        // Two nodes without an agent do not forward headless, since packets could circle between them.
        self.headless.capable = match without_agent[..] {
            [(node, applied)] if applied >= frontend_since => Some(node),
            _ => None,
        };
    }
}

/// Returns whether this node avoids backends because of its own checks, which the committed state does not show.
fn has_uncommitted_choices(desired: &DesiredTables) -> bool {
    let overlay = &desired.overlay;
    let has_substitutes = overlay.pool_overrides.values().any(|pool_override| pool_override.substitutes[0] != 0);
    has_substitutes || !overlay.on_backup.is_empty()
}

/// Returns whether a node with the tables of the log index `applied` must leave new flows to its peers.
fn has_outdated_tables(node: NodeId, applied: LogIndex, desired: &DesiredTables, committed: CommittedView<'_>) -> bool {
    if has_uncommitted_choices(desired) {
        return true;
    }
    let CommittedView::Applied(state) = committed else { return false };
    let has_missed_pool_change = state.pools.values().any(|pool| pool.since > applied);
    // A previous owner gets the first datagram of each new UDP flow, and could not replicate it.
    let has_lost_slots = state.slots.iter().any(|slot| slot.previous == node && slot.since > applied);
    has_missed_pool_change || has_lost_slots
}
