//! Failover drills: a node drops all traffic for a set time, to test that its peers detect the failure and take over.
//!
//! ```text
//! any agent: checks ═══► the node's agent: checks ─► commit ─► response ─► deadline into the map ─► unreachable
//! ```
//!
//! The deadline is the only state of a running drill. XDP, the heartbeat thread, the VIP thread and the transport
//! compare it with the clock, so nothing has to end a drill.

use std::ops::RangeInclusive;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::wall_clock::wall_clock_ms;
use redirector_node::heartbeats::detector::PeerState;
use redirector_policy::access::author;
use redirector_policy::event::Event;
use redirector_policy::state::{Command, Drill, LogIndex, MemberState};
use redirector_policy::summary::summary;
use redirector_status::consensus::ConsensusStatus;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::request::drill::{DrillOptions, DrillRequest, DrillResponse};
use super::request::peer::{CallError, Caller, call};
use super::request::{Changed, Rejection, Reply, send};
use crate::config::active::ActiveConfig;
use crate::error::ApplyError;
use crate::event_log::EventLog;
use crate::member::Cluster;
use crate::request::floating::FloatingStatus;
use crate::request::liveness_status::LivenessStatus;

/// How long a drill may keep a node unreachable.
const DURATIONS: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(60);

/// Time from the commit of a drill until the node is unreachable. The response must leave the node before.
pub const LEAD_TIME: Duration = Duration::from_millis(500);

/// Timeout of the commit. After it, the checks are stale, and another node may assume that the drill is over.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for another node's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a drill is refused.
#[derive(Debug, thiserror::Error)]
enum DrillError {
    #[error("no drill: it lasts from {0:?} to {1:?}, so that the other nodes notice it")]
    Duration(Duration, Duration),
    #[error("no drill: {0}. `redirector status` says more")]
    NotRedundant(String),
    #[error("no drill: {0} is not a node that serves")]
    NotServing(String),
    #[error("no drill: that of {0} is not over yet")]
    Running(String),
    #[error("no drill: {0}. If you accept that, run the command with `--force`")]
    BreaksConnections(String),
    #[error(transparent)]
    Cluster(#[from] ApplyError),
}

/// What this node knows about drills.
#[derive(Default)]
pub(super) struct Drills {
    /// Log index of the last committed drill.
    last_index: LogIndex,
    /// When this agent first saw that drill.
    seen_at: Time,
    /// Gets the length of the drill when this node must become unreachable.
    next: Option<oneshot::Receiver<Duration>>,
}

impl Drills {
    /// Starts a drill that is due, and logs its end. The deadline is in a BPF map, so it survives an agent restart.
    pub(super) fn update(&mut self, cluster: &Cluster, event_log: &EventLog) {
        self.note_last_drill(cluster);
        match self.next.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Ok(duration)) => self.become_unreachable(cluster, event_log, duration),
            // The commit has failed or timed out. Keeping the receiver would block all later drills.
            Some(Err(TryRecvError::Closed)) => self.next = None,
            Some(Err(TryRecvError::Empty)) | None => {}
        }
        let until = Time::from_nanos(cluster.liveness.maps.local_status().drill_until.load());
        if until != Time::ZERO {
            cluster.transport().iter().for_each(|transport| transport.set_drill_until(until.as_nanos()));
            if Time::now() >= until {
                Self::log_end_of_drill(cluster, event_log, until);
            }
        }
    }

    /// Returns the last committed drill, and notes when it was first seen.
    fn note_last_drill(&mut self, cluster: &Cluster) -> Option<Drill> {
        let drill = cluster.state()?.drill;
        let index = drill.map_or(LogIndex::NONE, |drill| drill.index);
        if self.last_index != index {
            self.last_index = index;
            self.seen_at = Time::now();
        }
        drill
    }

    fn become_unreachable(&mut self, cluster: &Cluster, event_log: &EventLog, duration: Duration) {
        debug_assert!(DURATIONS.contains(&duration), "nothing but its deadline ends a drill");
        self.next = None;
        let local_status = cluster.liveness.maps.local_status();
        // Otherwise the last dropped packet of an earlier drill would be logged for this one.
        local_status.last_loss.store(0);
        local_status.drill_until.store((Time::now() + duration).as_nanos());
        event_log.record(Event::DrillStarted { duration });
    }

    fn log_end_of_drill(cluster: &Cluster, event_log: &EventLog, until: Time) {
        let local_status = cluster.liveness.maps.local_status();
        let last_loss = Time::from_nanos(local_status.last_loss.load());
        if last_loss != Time::ZERO {
            event_log.record(Event::DrillLoss { at_ms: last_loss.min(until).as_millis() });
        }
        event_log.record(Event::DrillEnded { at_ms: until.as_millis() });
        local_status.drill_until.store(0);
    }
}

/// Returns why the cluster cannot afford to lose a node now. `None`: it is redundant, and all members are stable.
pub fn rejection_reason(consensus: &ConsensusStatus, liveness: &LivenessStatus) -> Option<String> {
    if !consensus.redundant || consensus.has_lost_redundancy() {
        return Some(consensus.verdict().to_owned());
    }
    let is_settled = |state| matches!(state, MemberState::Up | MemberState::Drained | MemberState::Witness);
    if let Some(member) = consensus.members.iter().find(|member| !is_settled(member.state)) {
        return Some(format!("{} is {}", member.name, member.state.as_str()));
    }
    let peer = liveness.peers.iter().find(|peer| peer.state != PeerState::Alive)?;
    Some(format!("{} is {}", name(peer.node), peer.state.as_str()))
}

/// Checks a request for a drill, and starts the drill.
pub(crate) struct DrillStarter<'a> {
    pub(crate) drills: &'a mut Drills,
    pub(crate) config: &'a ActiveConfig,
    pub(crate) cluster: &'a Cluster,
    pub(crate) desired: &'a DesiredTables,
    pub(crate) event_log: &'a EventLog,
    pub(crate) consensus: Option<ConsensusStatus>,
    pub(crate) floating: Vec<FloatingStatus>,
}

impl DrillStarter<'_> {
    /// Begins a drill of any node. The response comes [`LEAD_TIME`] before the node becomes unreachable.
    pub(super) fn start_drill(&mut self, node: NodeId, options: DrillOptions, by: String, reply: Reply<Changed>) {
        let started = self.check_drill(node, options).and_then(|()| {
            if node == self.config.running.node.id {
                self.start_own_drill(options, by)
            } else {
                self.forward_drill(node, DrillRequest { options, by })
            }
        });
        tokio::spawn(async move {
            let outcome = match started {
                Ok(task) => task.await.unwrap_or_else(|error| Err(Rejection::from_error(error))),
                Err(error) => Err(Rejection::from_error(error)),
            };
            send(reply, outcome);
        });
    }

    /// Responds to another agent that asks for a drill of this node.
    pub(super) fn serve_drill_request(&mut self, request: DrillRequest, caller: Caller) {
        let (reply, response) = oneshot::channel();
        self.start_drill(self.config.running.node.id, request.options, author(&request.by, &name(caller.id)), reply);
        tokio::spawn(async move {
            if let Ok(result) = response.await {
                caller.responder(&request).send(&result.map_or_else(DrillResponse::Rejected, DrillResponse::Done));
            }
        });
    }

    /// Checks what any node can: the length of the drill, and the state of the cluster.
    fn check_drill(&mut self, node: NodeId, options: DrillOptions) -> Result<(), DrillError> {
        // A shorter drill could end before the peers' heartbeats time out, and would test nothing.
        let shortest = (2 * self.cluster.node.controller().timeout()).max(*DURATIONS.start());
        if !(shortest..=*DURATIONS.end()).contains(&Duration::from_millis(options.duration_ms)) {
            return Err(DrillError::Duration(shortest, *DURATIONS.end()));
        }
        // A running drill may not show in the status yet, since peers need some time to detect the failure.
        if let Some(Drill { node, duration_ms, result: None, .. }) = self.drills.note_last_drill(self.cluster)
            && self.drills.seen_at.elapsed() < COMMIT_TIMEOUT + LEAD_TIME + Duration::from_millis(duration_ms)
        {
            return Err(DrillError::Running(name(node)));
        }
        let status = self.consensus.as_ref().ok_or(ApplyError::NoCluster)?;
        if let Some(why) = rejection_reason(status, &self.cluster.liveness.status(self.cluster.node.controller())) {
            return Err(DrillError::NotRedundant(why));
        }
        let serves = status.members.iter().any(|member| member.node == node && member.state == MemberState::Up);
        if serves { Ok(()) } else { Err(DrillError::NotServing(name(node))) }
    }

    fn forward_drill(&self, node: NodeId, request: DrillRequest) -> Result<Started, DrillError> {
        let transport = self.cluster.transport().ok_or(ApplyError::NoCluster)?.clone();
        Ok(tokio::spawn(async move {
            match call(&transport, node, request, RESPONSE_TIMEOUT).await {
                Ok(DrillResponse::Done(changed)) => Ok(changed),
                Ok(DrillResponse::Rejected(rejection)) => Err(rejection),
                Err(error @ CallError::Denied(_)) => Err(Rejection::from_error(error)),
                Err(error) => {
                    let reason = format!("{} does not respond, and may become unreachable: {error}", name(node));
                    Err(Rejection::temporary(reason))
                }
            }
        }))
    }

    fn start_own_drill(&mut self, options: DrillOptions, by: String) -> Result<Started, DrillError> {
        let node = self.config.running.node.id;
        let version = self.config.saved.version;
        let warnings = self.drill_warnings(options.force)?;
        let done = Changed { warnings, ..Changed::nothing(name(node), version) };
        if options.only_check {
            return Ok(tokio::spawn(async { Ok(done) }));
        }
        // An earlier drill may still await its commit, so `check_drill` has not seen it.
        if self.drills.next.is_some() {
            return Err(DrillError::Running(name(node)));
        }
        let index = self.drills.last_index;
        let duration_ms = options.duration_ms;
        let drill = Drill { node, index, started_at_ms: wall_clock_ms(), duration_ms, result: None };
        let proposal = self.cluster.consensus()?.proposal(Some(Command::StartDrill(drill)));
        let (begin, next) = oneshot::channel();
        let event_log = self.event_log.clone();
        self.drills.next = Some(next);
        Ok(tokio::spawn(async move {
            match tokio::time::timeout(COMMIT_TIMEOUT, proposal.decide(std::future::ready(()))).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(Rejection::permanent(format!("no drill: {error}"))),
                Err(_) => return Err(Rejection::temporary("no drill: the cluster has not committed it in time")),
            }
            event_log.record(Event::DrillRequested { by, name: name(node) });
            tokio::spawn(async move {
                tokio::time::sleep(LEAD_TIME).await;
                // The agent may have stopped.
                let _ = begin.send(Duration::from_millis(duration_ms));
            });
            Ok(done)
        }))
    }

    /// Returns what clients will notice if this node becomes unreachable, besides the usual gap.
    fn drill_warnings(&self, force: bool) -> Result<Vec<String>, DrillError> {
        let me = name(self.config.running.node.id);
        let held = self.floating.iter().filter(|floating| floating.is_held);
        let held: Vec<String> = held.flat_map(|floating| &floating.group.vips).map(|vip| vip.to_string()).collect();
        let mut warnings = Vec::new();
        if !held.is_empty() {
            warnings.push(format!("{me} holds the floating VIP {}, whose connections break", summary(&held)));
        }
        let state = self.cluster.state().unwrap_or_default();
        for (group, _) in state.groups_held_by(self.config.running.node.id) {
            warnings
                .push(format!("{group} is active on {me}, and gets no traffic: run `redirector move {group}` first"));
        }
        if self.desired.local_pools().any(|pool| !state.groups.contains_key(pool)) {
            warnings.push(format!("a backend runs on {me}, and its connections stall or break"));
        }
        if !force && !warnings.is_empty() {
            return Err(DrillError::BreaksConnections(warnings.join("; ")));
        }
        let routed = self.config.running.vips.iter().filter(|vip| !vip.has_holder());
        let routed: Vec<String> = routed.map(|vip| vip.address.to_string()).collect();
        if !routed.is_empty() {
            let vips = summary(&routed);
            warnings.push(format!("without BFD, routers send packets for {vips} to {me} during the whole drill"));
        }
        Ok(warnings)
    }
}

/// The task that responds to a request for a drill.
type Started = tokio::task::JoinHandle<Result<Changed, Rejection>>;
