//! Serves the lease requests of [standby groups](super): connects the [`GroupVoter`] to the transport and to consensus.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quinn::Connection;
use redirector_base::clock::TimeExt as _;
use redirector_policy::lease::Request;
use redirector_policy::lease::status::GroupStatus;
use redirector_transport::quic::Transport;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::voter::{ConsensusTask, GroupVoter, POLL_INTERVAL};
use crate::raft::driver::Handle;

/// Responds to supervisors until it is dropped.
pub struct Groups {
    shared: Arc<Shared>,
    _task: JoinSet<()>,
}

struct Shared {
    consensus: Handle,
    voter: Mutex<GroupVoter>,
}

impl Groups {
    /// Starts to respond, on the transport's thread.
    pub fn start(transport: &Transport, consensus: Handle) -> Self {
        let voter = Mutex::new(GroupVoter::new(transport.own_id(), Time::now()));
        let mut commits = consensus.state();
        let mut supervisors = transport.supervisors();
        let shared = Arc::new(Shared { consensus, voter });
        let own = shared.clone();
        let mut task = JoinSet::new();
        let mut connections = JoinSet::new();
        let serve = async move {
            let mut polls = interval(POLL_INTERVAL);
            polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                // The voter must see each change of the voters, also while no supervisor asks.
                let has_groups = own.updated_voter().has_groups();
                tokio::select! {
                    Ok(()) = commits.changed() => {}
                    _ = polls.tick(), if has_groups => {
                        let tasks = own.updated_voter().poll();
                        tasks.into_iter().for_each(|task| own.execute(task));
                    }
                    Some(_) = connections.join_next() => {}
                    accepted = supervisors.recv() => match accepted {
                        Ok((node, connection)) => drop(connections.spawn(own.clone().respond(node, connection))),
                        Err(RecvError::Lagged(_)) => {}
                        Err(RecvError::Closed) => return,
                    },
                }
            }
        };
        task.spawn_on(serve, transport.runtime());
        Self { shared, _task: task }
    }

    /// Returns all groups, as this member sees them.
    pub fn status(&self) -> Vec<GroupStatus> {
        self.shared.updated_voter().status(Time::now())
    }

    /// Returns the groups for which this member is a voter, but does not renew the lease.
    pub fn ungranted_leases(&self) -> BTreeSet<String> {
        self.shared.updated_voter().ungranted_leases(Time::now())
    }

    /// Returns how often the instances on this node have repaired damaged files, by group.
    pub fn own_repairs(&self) -> BTreeMap<String, u32> {
        self.shared.updated_voter().own_repairs()
    }
}

impl Shared {
    /// Locks the voter, and updates it with the Raft status and the committed state.
    fn updated_voter(&self) -> MutexGuard<'_, GroupVoter> {
        let mut voter = self.voter.lock();
        // Consensus publishes its state before its status, so this order never gives a state older than the status.
        // Otherwise the voter could consider an outdated state current.
        let status = self.consensus.overview().borrow().status.clone();
        let state = self.consensus.state().borrow().clone();
        voter.follow(&status, &state, Time::now());
        voter
    }

    async fn respond(self: Arc<Self>, node: NodeId, connection: Connection) {
        while let Ok(datagram) = connection.read_datagram().await {
            let Some(request) = Request::decode(&datagram) else { continue };
            let Some((response, task)) = self.updated_voter().handle(node, request, Time::now()) else { continue };
            // The supervisor repeats its request if the response is lost.
            let _ = connection.send_datagram(response.encode().into());
            if let Some(task) = task {
                self.execute(task);
            }
        }
    }

    fn execute(&self, task: ConsensusTask) {
        match task {
            ConsensusTask::Submit(command) => self.consensus.submit_group_change(command),
            ConsensusTask::ReplaceLateLeader(ticks) => self.consensus.replace_late_leader(ticks),
        }
    }
}
