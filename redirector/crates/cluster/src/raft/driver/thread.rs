//! The consensus thread. It owns the coordinator and its disk, and provides the clock.

use std::sync::Arc;

use crossbeam::atomic::AtomicCell;
use crossbeam::channel::{Receiver, TryRecvError};
use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_base::waker::ThreadWaker;
use redirector_policy::state::ClusterState;
use redirector_transport::quic::{Channel, Transport};
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::sync::{broadcast, oneshot, watch};

use super::coordinator::{Coordinator, Effect};
use super::{CommitResult, ConsensusOverview, ProposeError, ROUND, TICK};
use crate::raft::log::disk::BreakerDisk;
use crate::raft::log::redb::File;
use crate::raft::node::Event;

/// After a pause, at most this many missed ticks are made up.
const MAX_CATCH_UP: u32 = 5;

pub(super) type Call = Box<dyn FnOnce(&mut Thread) + Send>;

pub(super) type Responder = oneshot::Sender<Result<CommitResult, ProposeError>>;

pub(super) struct Thread {
    pub(super) coordinator: Coordinator<BreakerDisk<File>, Responder>,
    pub(super) transport: Option<Transport>,
    pub(super) state: watch::Sender<Arc<ClusterState>>,
    pub(super) overview: watch::Sender<ConsensusOverview>,
    pub(super) events: broadcast::Sender<Event>,
    /// When this node last had a quorum, and applied an entry or had none waiting.
    pub(super) last_progress: Arc<AtomicCell<Time>>,
    /// When the peers' agents were last active.
    pub(super) agent_activity: Arc<Mutex<Vec<(NodeId, Time)>>>,
    /// Set to stop the thread. It is notified after the log is closed.
    pub(super) ended: Option<oneshot::Sender<()>>,
}

impl Thread {
    /// Runs until [`Self::ended`] is set, or until all handles are dropped.
    pub(super) fn run(mut self, calls: &Receiver<Call>, waker: &ThreadWaker) {
        waker.register();
        let mut next_tick = Time::now() + TICK;
        let mut next_round = Time::now();
        self.run_effects();
        loop {
            // Deferred ticks run before the next message. After it, they would count towards the election timeout that
            // the message has just reset.
            let now = Time::now();
            next_tick = next_tick.max(now - MAX_CATCH_UP * TICK);
            while next_tick <= now {
                self.coordinator.set_agent_activity(&self.agent_activity.lock(), next_tick - TICK);
                next_tick += TICK;
                self.coordinator.tick();
                self.run_effects();
            }
            match calls.try_recv() {
                Ok(call) => {
                    call(&mut self);
                    self.run_effects();
                }
                Err(TryRecvError::Empty) => {
                    // Sleep through idle ticks. If a tick needs a wake-up anyway, the next round runs with it.
                    next_round = next_round.min(next_tick + TICK * self.coordinator.idle_ticks());
                    waker.wait(next_round);
                }
                Err(TryRecvError::Disconnected) => return,
            }
            if let Some(ended) = self.ended.take() {
                drop(self);
                // The caller may have gone.
                let _ = ended.send(());
                return;
            }
            let now = Time::now();
            if now >= next_round {
                next_round = now + ROUND;
                self.coordinator.round(now);
                self.run_effects();
            }
        }
    }

    pub(super) fn run_effects(&mut self) {
        while let Some(effect) = self.coordinator.poll() {
            match effect {
                Effect::Send { to, bytes } => {
                    if let Some(transport) = &self.transport {
                        transport.send(to, Channel::Consensus, bytes);
                    }
                }
                Effect::Response(waiting, response) => {
                    // The proposer may have gone.
                    let _ = waiting.send(response);
                }
                Effect::LogEvent(event) => {
                    match &event {
                        // A single node always elects itself.
                        Event::Role { .. } if self.coordinator.overview().status.peers.len() < 2 => {
                            tracing::debug!("{event}")
                        }
                        Event::Role { .. } | Event::Repaired { .. } | Event::Refetched { .. } | Event::DiskWorks => {
                            tracing::info!("{event}")
                        }
                        Event::Newer { .. } => tracing::warn!("{event}"),
                        _ => tracing::error!("{event}"),
                    }
                    // There may be no event log.
                    let _ = self.events.send(event);
                }
                Effect::Publish => self.publish(),
            }
        }
    }

    fn publish(&mut self) {
        let state = self.coordinator.state();
        let has_new_state = self.state.send_if_modified(|published| {
            let has_changed = !Arc::ptr_eq(published, state);
            if has_changed {
                *published = Arc::clone(state);
            }
            has_changed
        });
        let overview = self.coordinator.overview();
        let status = &overview.status;
        if status.has_quorum && (has_new_state || status.applied >= status.last) {
            self.last_progress.store(Time::now());
        }
        self.overview.send_if_modified(|published| {
            let has_changed = *published != overview;
            *published = overview;
            has_changed
        });
    }
}
