//! Decides whether this node's tables may be outdated after its agent was away, and says the same of its peers.
//!
//! While that holds, the node is not [fit](redirector_ebpf::pipeline::owner), and leaves new flows to its peers.

use std::time::Duration;

use redirector_config::{Config, MemberConfig, ServiceConfig, VipConfig};
use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::liveness::{LocalStatus, NodeStatus, SILENT_AGENT_MS};
use redirector_policy::state::LogIndex;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::LivenessController;
use super::readiness::FLOW_SYNC_TIMEOUT;
use crate::flow_sync::FlowSyncStatus;
use crate::heartbeats::detector::AGENT_TIMEOUT;

/// Time that an agent needs to find the closed ports of its backends.
const FIRST_CHECKS: Duration = Duration::from_secs(2);

/// What this node knows about its own agent and those of its peers.
#[derive(Default)]
pub(super) struct Agents {
    /// When this agent has returned, until it has caught up.
    returned_at: Option<Time>,
    frontend: Frontend,
    /// Log index from which the maps have had this frontend. `None` until its state is applied.
    frontend_since: Option<LogIndex>,
    /// The peers whose maps have this frontend too.
    with_frontend: NodeSet,
}

/// The part of the configuration without which a node drops the packets of new services, and cannot reach new members.
#[derive(Default, PartialEq, Eq)]
struct Frontend {
    members: Vec<MemberConfig>,
    vips: Vec<VipConfig>,
    services: Vec<ServiceConfig>,
}

impl Agents {
    pub(super) fn configure(&mut self, config: &Config) {
        let frontend =
            Frontend { members: config.members.clone(), vips: config.vips.clone(), services: config.services.clone() };
        if frontend != self.frontend {
            self.frontend = frontend;
            self.frontend_since = None;
            self.with_frontend = NodeSet::default();
        }
    }

    pub(super) fn is_catching_up(&self) -> bool {
        self.returned_at.is_some()
    }
}

impl LivenessController {
    /// Returns whether a peer replies, and its agent is active.
    pub(crate) fn has_active_agent(&self, peer: NodeId) -> bool {
        self.node_status.get(&peer).is_some_and(|status| Duration::from_millis(status.agent_age.into()) < AGENT_TIMEOUT)
    }

    /// Returns whether a peer reports that its agent has been inactive for long enough to be stale.
    pub(crate) fn has_stopped_agent(&self, peer: NodeId) -> bool {
        self.node_status.get(&peer).is_some_and(|status| status.agent_age >= SILENT_AGENT_MS)
    }

    /// Returns whether a peer has all VIPs and services of this node, and an agent that will install further ones.
    pub fn is_up_to_date(&self, peer: NodeId) -> bool {
        self.has_active_agent(peer) && self.agents.with_frontend.is_alive(peer.0)
    }

    fn peers_that_applied(&self, index: LogIndex, maps: &impl LivenessTables, time: Time) -> NodeSet {
        let mut peers = NodeSet::default();
        for (peer, _) in self.live_links(maps, time).filter(|(_, rx)| rx.applied.load() >= index.0) {
            peers.set(peer.0, true);
        }
        peers
    }

    /// Records that the agent is active. If it was not, the node stays unfit until it has caught up.
    pub fn note_activity(&mut self, status: &LocalStatus, time: Time) {
        let reported = status.reported(time.as_nanos());
        // An agent that has ended before it had caught up leaves that to the next one.
        let has_inherited = reported.is_behind && self.agents.frontend_since.is_none();
        if reported.agent_age >= SILENT_AGENT_MS && status.agent.load() != 0 || has_inherited {
            self.agents.returned_at = Some(time);
            status.node_status.store(NodeStatus { is_behind: true, agent_age: 0, ..reported }.word());
        }
        status.agent.store(time.as_nanos());
    }

    /// Updates which peers have this node's frontend, and whether this agent has caught up after its return.
    pub(super) fn update_agents(&mut self, maps: &impl LivenessTables, delivered: Option<&FlowSyncStatus>, time: Time) {
        let applied = LogIndex(maps.local_status().applied.load());
        let frontend_since = *self.agents.frontend_since.get_or_insert(applied);
        self.agents.with_frontend = self.peers_that_applied(frontend_since, maps, time);

        let Some(at) = self.agents.returned_at else { return };
        let ahead = self.peers_ahead(maps, Some(applied));
        let has_all_of =
            |peer| !ahead.contains(&peer) && delivered.is_none_or(|delivered| delivered.from.contains(&peer));
        let has_all = self.serving(maps).all(|(peer, _)| !self.has_active_agent(peer) || has_all_of(peer));
        if time - at >= FIRST_CHECKS && has_all || time - at >= FLOW_SYNC_TIMEOUT {
            self.agents.returned_at = None;
        }
    }
}
