//! Turns state changes of peers and of this node into entries for the event log.

use redirector_policy::event::{Detection, Event};
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::LivenessController;
use crate::heartbeats::detector::{Peer, PeerState};
use crate::record::{NodeRecord, SelfState};

/// How a peer became unreachable, by the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct ContactLoss {
    /// When its last heartbeat arrived.
    pub last_heartbeat_ms: u64,
    /// When the kernel timer suspected it.
    pub suspected_at_ms: u64,
}

impl ContactLoss {
    /// Returns the time from the last heartbeat to the suspicion.
    pub fn detect_ms(self) -> u64 {
        self.suspected_at_ms.saturating_sub(self.last_heartbeat_ms)
    }
}

impl LivenessController {
    /// Returns the events since the last call. The caller fills in the services that a suspicion affects.
    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Returns when a suspect peer was last heard, and when the timer suspected it.
    pub fn contact_loss(&self, maps: &impl LivenessTables, node: NodeId, now: Time) -> ContactLoss {
        let links = self.links.iter().filter(|(peer, _)| *peer == node);
        let heard_at = links.map(|(_, interface)| maps.link_rx(node, *interface).at.load()).max().unwrap_or(0);
        // The timer does not suspect a peer that becomes unreachable while it syncs. The latch then has the time of an
        // earlier suspicion, so use the present.
        let suspected_at = Some(maps.latch(node).at.load()).filter(|at| *at >= heard_at).unwrap_or(now.as_nanos());
        let heard_at = if heard_at == 0 { suspected_at } else { heard_at };
        ContactLoss { last_heartbeat_ms: heard_at / 1_000_000, suspected_at_ms: suspected_at / 1_000_000 }
    }

    /// Returns whether each link to a peer lacks its carrier, or its heartbeats are overdue. This shows an isolation
    /// before the peers are suspected.
    pub(crate) fn are_all_peers_overdue(&self, maps: &impl LivenessTables, now: Time) -> bool {
        !self.links.is_empty()
            && self.links.iter().all(|&(node, interface)| {
                let heard_at = Time::from_nanos(maps.link_rx(node, interface).at.load());
                maps.link_tx(node, interface).down.load() != 0 || now - heard_at > self.timeout / 2
            })
    }

    /// Returns the event for a peer that has just changed its state.
    pub(super) fn peer_event(&self, maps: &impl LivenessTables, node: NodeId, before: &Peer, now: Time) -> Event {
        let peer = &self.detector.peers()[&node];
        let has_served = matches!(before.state, PeerState::Alive | PeerState::AgentUnreachable);
        match peer.state {
            PeerState::Suspect if has_served => {
                let loss = self.contact_loss(maps, node, now);
                let fault = Detection {
                    last_seen_ms: loss.last_heartbeat_ms,
                    detected_at_ms: loss.suspected_at_ms,
                    services: Vec::new(),
                };
                Event::NodeSuspected { node, fault }
            }
            PeerState::Suspect | PeerState::Unknown => Event::NodeSyncAborted(node),
            PeerState::Syncing => Event::NodeSyncing(node),
            PeerState::Alive if has_served => Event::PeerAgentActive(node),
            PeerState::Alive => Event::NodeServing { node, was_alive: peer.false_suspicions > before.false_suspicions },
            PeerState::AgentUnreachable => Event::PeerAgentInactive(node),
        }
    }

    pub(super) fn emit_record_events(&mut self, before: NodeRecord) {
        if self.record.state() != before.state() {
            self.events.push(match self.record.state() {
                SelfState::Syncing => Event::Syncing,
                SelfState::Active => Event::Serving,
                SelfState::Isolated => Event::Isolated,
            });
        }
        match (before.verdict.is_link_fault(), self.record.verdict.is_link_fault()) {
            (false, true) => self.events.push(Event::LinkFaulty { cause: None }),
            (true, false) => self.events.push(Event::LinkRecovered),
            _ => {}
        }
    }
}
