//! Keeps this node's [`IncidentLog`] current. The leader updates it when any node has a new event, and the other nodes
//! copy it. A thread of its own does both, since it waits for peers and for the disk.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use redirector_base::clock::thread_cpu_time;
use redirector_base::worker;
use redirector_status::history::ClusterHistory;
use redirector_status::history::incidents::{IncidentLog, Revision};
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::{cluster_history, store};
use crate::request::{Handle, PeerResponse, Rejection, StatusPart, ask_some};

/// Time for a new event to reach its node's disk, before the leader asks for it.
const EVENT_DELAY: Duration = Duration::from_secs(1);

/// After a task, the thread pauses for this multiple of the CPU time that it took. So it uses at most 2 % of a core.
const PAUSE_FACTOR: u32 = 50;

/// How far a node's history is. Nodes report it to each other regularly.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HistoryProgress {
    /// The uptime at the agent's last event, in ms.
    pub(super) last_event_ms: u64,
    pub(super) incident_log: Revision,
}

/// What the log needs. A task that equals the last completed one is skipped.
#[derive(Debug, PartialEq)]
enum Task {
    /// Copy the newer log of this peer.
    Copy(NodeId, Revision),
    /// Add the events of this node and its peers. The numbers are their `last_event_ms`.
    Update { own: u64, peers: BTreeMap<NodeId, u64> },
}

impl Task {
    fn next(own: HistoryProgress, peers: &BTreeMap<NodeId, HistoryProgress>, is_leader: bool) -> Option<Self> {
        let newest = peers.iter().max_by_key(|(_, peer)| peer.incident_log);
        if let Some((node, peer)) = newest.filter(|(_, peer)| peer.incident_log > own.incident_log) {
            return Some(Self::Copy(*node, peer.incident_log));
        }
        let peers = peers.iter().map(|(node, peer)| (*node, peer.last_event_ms)).collect();
        is_leader.then_some(Self::Update { own: own.last_event_ms, peers })
    }
}

/// This node's present log.
pub(super) type SharedLog = watch::Receiver<Arc<IncidentLog>>;

/// Passes tasks to the thread.
pub(super) struct IncidentKeeper {
    tasks: mpsc::Sender<(Task, Handle)>,
    pub(super) log: SharedLog,
    /// Asks this agent and its peers. `None` until this agent accepts requests.
    pub(super) agents: Option<Handle>,
}

impl IncidentKeeper {
    /// Reads the log in a data directory, and starts the thread.
    pub(super) fn start(data: &Path) -> io::Result<Self> {
        let stored = store::read_incidents(data).inspect_err(|format| {
            tracing::error!("incidents are not stored: {}", format.clone().in_file(&data.join(store::INCIDENTS_FILE)));
        });
        let data = stored.is_ok().then(|| data.to_owned());
        let (present, log) = watch::channel(Arc::new(stored.unwrap_or_default()));
        let (tasks, waiting) = mpsc::channel(1);
        worker::spawn_async("incidents", async move || Worker { data, present }.run(waiting).await)?;
        Ok(Self { tasks, log, agents: None })
    }

    /// Passes on the task that follows from the progress of this node and its responding peers. Never blocks.
    pub(super) fn follow(&self, own: HistoryProgress, peers: &BTreeMap<NodeId, HistoryProgress>, is_leader: bool) {
        if let Some(agents) = &self.agents
            && let Some(task) = Task::next(own, peers, is_leader)
        {
            // If the thread is busy, the next call passes the task again.
            let _ = self.tasks.try_send((task, agents.clone()));
        }
    }
}

struct Worker {
    /// `None` if the file has an unknown format, and must not be replaced.
    data: Option<PathBuf>,
    present: watch::Sender<Arc<IncidentLog>>,
}

impl Worker {
    async fn run(self, mut tasks: mpsc::Receiver<(Task, Handle)>) {
        let mut completed = None;
        while let Some((task, agents)) = tasks.recv().await {
            if completed.as_ref() == Some(&task) {
                continue;
            }
            let before = thread_cpu_time();
            completed = self.carry_out(&task, &agents).await.then_some(task);
            sleep(thread_cpu_time().saturating_sub(before) * PAUSE_FACTOR).await;
        }
    }

    /// Returns whether all nodes of the task have responded.
    async fn carry_out(&self, task: &Task, agents: &Handle) -> bool {
        let nodes = match task {
            Task::Copy(node, _) => vec![*node],
            Task::Update { peers, .. } => {
                sleep(EVENT_DELAY).await;
                peers.keys().copied().collect()
            }
        };
        let Some(history) = collect(agents, &nodes).await else { return false };
        let mut log = IncidentLog::newest(&history);
        if matches!(task, Task::Update { .. }) {
            log.update(&history);
        }
        self.keep(log);
        history.unanswered.is_empty()
    }

    fn keep(&self, log: IncidentLog) {
        if log.revision() <= self.present.borrow().revision() {
            return;
        }
        let log = Arc::new(log);
        self.present.send_replace(log.clone());
        if let Some(data) = &self.data
            && let Err(error) = store::write_incidents(data, &log)
        {
            tracing::warn!(%error, "cannot write {}, will retry at its next change", store::INCIDENTS_FILE);
        }
    }
}

/// Returns the histories of this node and these peers. `None`: this agent is busy.
async fn collect(agents: &Handle, nodes: &[NodeId]) -> Option<ClusterHistory> {
    let clocks = ask(agents, nodes).await;
    let peers = ask(agents, nodes).await;
    let (own, _) = agents.status().await.ok()?;
    Some(cluster_history(own, &clocks, peers))
}

async fn ask<T: StatusPart>(agents: &Handle, nodes: &[NodeId]) -> Vec<PeerResponse<T, Rejection>> {
    let Some(transport) = &agents.peers else { return Vec::new() };
    ask_some(transport, nodes, T::STATUS).await.into_iter().map(PeerResponse::into_part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_with_the_newest_log_updates_it() {
        let old = HistoryProgress { last_event_ms: 7, incident_log: Revision::default() };
        let revision = serde_json::from_str(r#"{"last_number": 1, "updates": 1}"#).unwrap();
        let new = HistoryProgress { last_event_ms: 9, incident_log: revision };
        let peers = [(NodeId(2), new), (NodeId(3), old)].into();
        for is_leader in [false, true] {
            assert_eq!(Task::next(old, &peers, is_leader), Some(Task::Copy(NodeId(2), revision)));
        }
        assert_eq!(Task::next(new, &peers, false), None);
        let update = Task::Update { own: 9, peers: [(NodeId(2), 9), (NodeId(3), 7)].into() };
        assert_eq!(Task::next(new, &peers, true), Some(update));
    }
}
