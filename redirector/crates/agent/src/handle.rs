//! Responds to requests from the control socket, and from other agents.

use std::net::IpAddr;

use redirector_base::clock::TimeExt as _;
use redirector_cluster::raft::driver::ProposeError;
use redirector_cluster::raft::node::ProposalError;
use redirector_policy::event::Event;
use redirector_policy::lease::Force;
use redirector_policy::state::backup::Backup;
use redirector_policy::summary::summary;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;

use super::change::applied::Applied;
use super::change::error::ApplyError;
use super::change::outcome::{Change, PendingChange};
use super::change::warnings::Warnings;
use super::member::connections::PeerMessaging;
use super::rates::ServedRates;
use super::request::peer::{Caller, PeerRequest};
use super::request::{
    BackendsStatus, Changed, Configuration, Handle, Message, NodesStatus, Operation, RatesStatus, Rejection, Reply,
    ServicesStatus, Snapshot, Status, StatusResponse, send,
};
use super::upgrade::Ending;
use super::{Agent, credentials};
use crate::backends::status::backend_statuses;
use crate::moment;

/// Pause before the next snapshot, as a multiple of the time that the last one took. So they take half a percent of a core.
const PUBLISH_PAUSE: u32 = 200;

fn status(node: &Agent, status: Status) -> StatusResponse {
    let config = &node.config;
    let liveness = &node.cluster.liveness;
    match status {
        Status::Version => StatusResponse::Version(unchanged(node)),
        Status::Configuration => StatusResponse::Configuration(Configuration {
            version: config.saved.running_version(),
            text: config.saved.content.text.to_string(),
        }),
        Status::Nodes => StatusResponse::Nodes(NodesStatus {
            liveness: Some(liveness.status(node.cluster.node.controller())),
            consensus: node.consensus_status(&node.config_response()).map(Box::new),
        }),
        Status::Replication => match node.cluster.messaging.as_ref().and_then(PeerMessaging::counters) {
            Some(counters) => {
                StatusResponse::Replication { counters: serde_json::to_value(counters).unwrap_or_default() }
            }
            None => StatusResponse::Rejected(Rejection::permanent("this node does not replicate flows")),
        },
        Status::Health => StatusResponse::Health { health: node.host.status(&config.running, &node.cluster.node) },
        Status::Breakers => StatusResponse::Breakers { breakers: node.host.breakers.statuses() },
        // The handle adds what takes longer.
        Status::Rates => {
            let lost = node.cluster.peer_versions.rates.lost(Time::now()).map(|(peer, samples)| (name(peer), samples));
            StatusResponse::Rates(RatesStatus {
                history: node.host.rates.samples(Time::now()),
                lost: lost.collect(),
                served: ServedRates::default(),
            })
        }
        Status::Findings => StatusResponse::Findings { findings: Box::new(node.findings()) },
        Status::Paths => StatusResponse::Paths { paths: liveness.path_status() },
        Status::Services => StatusResponse::Services(ServicesStatus {
            down: node.cluster.node.backends().policy.summary().down_services.clone(),
        }),
        Status::Failovers => StatusResponse::Failovers { times: node.history.failover_times.clone() },
        Status::Floating => StatusResponse::Floating { groups: node.floating_status() },
        Status::History => StatusResponse::History {
            history: Box::new(node.history.summary(&node.config.running, &node.cluster.node)),
        },
        Status::Clock => StatusResponse::Clock { now: moment::now() },
        Status::Backends => {
            let backends = backend_statuses(
                node.cluster.node.backends(),
                &node.data_plane.desired,
                &liveness.paths,
                &node.port_usage,
            );
            StatusResponse::Backends(BackendsStatus { backends, configured: configured_backends(node) })
        }
    }
}

/// Returns address and weight of the configured backends, by id.
fn configured_backends(node: &Agent) -> Vec<(u16, (IpAddr, u32))> {
    let config = node.config.with_resolved();
    let backends = config.pools.iter().flat_map(|pool| pool.backends.iter().map(move |one| (pool, one)));
    let id = |pool: &str, backend: &str| node.data_plane.desired.backend_id(pool, backend);
    backends.filter_map(|(pool, one)| Some((id(&pool.name, &one.name)?, (one.address, one.weight)))).collect()
}

/// Stores the agent's state, for clients that ask while the agent is busy. Returns when to do that again.
pub(super) fn publish(node: &Agent, snapshot: &Snapshot) -> Time {
    let started = Time::now();
    Status::ALL.into_iter().for_each(|kind| snapshot.store(kind, status(node, kind)));
    started + started.elapsed() * PUBLISH_PAUSE
}

fn unchanged(node: &Agent) -> Changed {
    Changed::nothing(node.config.running.node.name.clone(), node.config.saved.version)
}

/// Responds to a call of the agent's [`Handle`].
pub(crate) async fn respond(node: &mut Agent, message: Message) {
    match message {
        Message::Status(Status::History, reply) => {
            // The observed time must reach until now.
            node.update_history();
            node.history.respond_with_events(node.history.summary(&node.config.running, &node.cluster.node), reply);
        }
        Message::Status(part, reply) => {
            if part == Status::Findings {
                node.config.check_files();
            }
            send(reply, status(node, part));
        }
        Message::Execute { operation, user, reply } => execute(node, operation, &user, reply).await,
        Message::IsDraining(id, reply) => send(reply, is_draining(node, id)),
        Message::Managed(reply) => send(reply, Ok(node.managed_view())),
        Message::ManagedRevision(reply) => send(reply, Ok(node.managed_revision())),
        Message::ControllerHeartbeat(reply) => {
            node.controller_seen_at = Time::now();
            send(reply, Ok(()));
        }
        Message::Backup(reply) => send(reply, backup(node)),
    }
}

fn is_draining(node: &Agent, id: NodeId) -> Result<bool, Rejection> {
    let state = node.cluster.state().ok_or_else(|| Rejection::from_error(ApplyError::NoCluster))?;
    Ok(state.members.get(&id).is_some_and(|member| member.draining))
}

fn backup(node: &Agent) -> Result<Backup, Rejection> {
    let state = node.cluster.state().ok_or_else(|| Rejection::from_error(ApplyError::NoCluster))?;
    Ok(Backup::of(node.config.running.cluster.id, &state))
}

/// Carries out an operation. If the cluster has to decide, a separate task responds later.
async fn execute(node: &mut Agent, operation: Operation, user: &str, reply: Reply<Changed>) {
    let by = format!("{user} on {}", node.config.running.node.name);
    let change = match operation {
        Operation::Apply { name, text, expect, confirm, force } => {
            node.apply_file(&name, &text, expect, confirm, force, &by).await.map(without_warnings)
        }
        Operation::Edit { edits, expect, force } => node.edit(&edits, expect, force, &by).await,
        Operation::Reload => node.reload(&by).await,
        Operation::Rollback { version, expect, force } => node.roll_back(version, expect, force, &by).await,
        Operation::Confirm { expect } => node.confirm(expect, &by).await.map(without_warnings),
        Operation::Manage { change } => node.manage(change).await.map(proposed),
        Operation::Drain { unless_last: true, .. } if !node.cluster.others_serve() => {
            let reason = "cannot drain the last node: no other node is alive and serves";
            return send(reply, Err(Rejection::permanent(reason)));
        }
        Operation::Drain { node: id, .. } => node.cluster.drain(id, true).map(proposed),
        Operation::Undrain { node: id } => node.cluster.drain(id, false).map(proposed),
        Operation::Upgrade { request } => node.request_upgrade(request).map(proposed),
        Operation::FinishUpgrade => node.finish_upgrade().map(proposed),
        Operation::MoveVip { vip, node: id } => node.move_vip(vip, id).map(proposed),
        Operation::Switchover { group, node: id, force, accept_damage } => {
            node.cluster.switch_over(group, id, Force::from_options(force, accept_damage)).map(proposed)
        }
        Operation::ReportDrill { node: id, result } => node.report_drill(id, result).map(proposed),
        Operation::RotateKeys => node.rotate_keys().map(proposed),
        Operation::Drill { node: id, options } => return node.start_drill(id, options, by, reply),
        Operation::Diff { name, text } => return diff(node, &name, &text, reply).await,
        Operation::ReloadCapacity => {
            node.host.load_shedder.learn(&node.config.running);
            return send(reply, Ok(unchanged(node)));
        }
        Operation::Restart => {
            node.ending = Some(Ending::restart());
            return send(reply, Ok(unchanged(node)));
        }
        Operation::Bootstrap => {
            let bootstrap = node.bootstrap();
            let warnings = node.cluster.bootstrap_warning(&node.config.running).into_iter().collect();
            return respond_when_done(bootstrap, Changed { warnings, ..unchanged(node) }, reply);
        }
        Operation::Restore { backup } => {
            let version = backup.version.max(node.config.saved.version).next();
            let restore = node.restore(&backup).await;
            return respond_when_done(restore, Changed { version, ..unchanged(node) }, reply);
        }
        Operation::Recover { lost, only_check } => {
            let consensus = node.cluster.check_lost(&lost).and_then(|()| node.cluster.consensus());
            let recovery = consensus.map(|consensus| consensus.recover(lost, only_check));
            return respond_when_done(recovery, unchanged(node), reply);
        }
    };
    respond_to_change(node, change, by, reply);
}

fn without_warnings(change: Change) -> (Change, Warnings) {
    (change, Warnings::default())
}

fn proposed(pending: PendingChange) -> (Change, Warnings) {
    without_warnings(Change::Asked(Box::new(pending)))
}

/// Responds with what a configuration would change, as soon as its warnings are collected.
async fn diff(node: &Agent, name: &str, text: &str, reply: Reply<Changed>) {
    let (changes, warnings) = match node.review_file(name, text).await {
        Ok(review) => review,
        Err(error) => return send(reply, Err(Rejection::from_error(error))),
    };
    let unchanged = unchanged(node);
    tokio::spawn(async move {
        let warnings = warnings.collect().await;
        send(reply, Ok(Changed { changes, warnings, ..unchanged }));
    });
}

/// Responds to a request that has passed the gate.
pub(super) async fn respond_to_peer(node: &mut Agent, handle: &Handle, request: PeerRequest, caller: Caller) {
    let Some(messaging) = &node.cluster.messaging else { return };
    let transport = messaging.transport();
    let cluster = &node.config.running.cluster;
    match request {
        PeerRequest::Status(status) => handle.serve_status(status, caller),
        PeerRequest::Config(request) => node.serve_config_request(request, caller).await,
        PeerRequest::Drill(request) => node.serve_drill_request(request, caller),
        PeerRequest::Signing(request) => credentials::serve_signing_request(cluster, transport, request, caller),
        PeerRequest::CaKey(request) => {
            credentials::serve_ca_key(cluster, &node.cluster.state().unwrap_or_default(), request, caller);
        }
        PeerRequest::MemberKeys(request) => caller.responder(&request).send(&transport.member_keys()),
    }
}

/// Responds to a change: at once, or when the cluster has decided.
fn respond_to_change(node: &Agent, change: Result<(Change, Warnings), ApplyError>, by: String, reply: Reply<Changed>) {
    match change {
        Ok((Change::Done(Applied { version, changes, .. }), warnings)) => {
            send(reply, Ok(Changed { version, changes, warnings: warnings.known, ..unchanged(node) }));
        }
        Ok((Change::Asked(pending), warnings)) => respond_when_committed(node, *pending, warnings, by, reply),
        Err(error) => send(reply, Err(not_applied(error))),
    }
}

/// Responds with `done` when `work` is done, or at once if it could not start.
fn respond_when_done<E: std::error::Error + Send + Sync + 'static>(
    work: Result<impl Future<Output = Result<(), E>> + Send + 'static, ApplyError>,
    done: Changed,
    reply: Reply<Changed>,
) {
    let work = match work {
        Ok(work) => work,
        Err(error) => return send(reply, Err(Rejection::from_error(error))),
    };
    tokio::spawn(async move {
        let result = work.await;
        send(reply, result.map(|()| done).map_err(Rejection::from_error));
    });
}

/// Responds when the cluster has decided.
fn respond_when_committed(node: &Agent, pending: PendingChange, warnings: Warnings, by: String, reply: Reply<Changed>) {
    let event_log = node.event_log.clone();
    let node = node.config.running.node.name.clone();
    tokio::spawn(async move {
        let warnings = warnings.collect().await;
        match pending.decide().await {
            Ok(Applied { version, changes, durability, lagging }) => {
                event_log.record(Event::ChangeRequested { by, changes: summary(&changes), version });
                send(reply, Ok(Changed { node, version, changes, warnings, durable: durability, lagging }));
            }
            Err(error) => send(reply, Err(not_applied(error))),
        }
    });
}

fn not_applied(error: ApplyError) -> Rejection {
    let present = error.present();
    let is_unsure = matches!(error, ApplyError::Consensus(ProposeError::Unknown));
    let is_temporary = match error {
        ApplyError::Consensus(ProposeError::Rejected(_) | ProposeError::NotAccepted(ProposalError::TooLong)) => false,
        ApplyError::Consensus(_) | ApplyError::Disk(_) | ApplyError::Maps(_) | ApplyError::Netlink(_) => true,
        _ => false,
    };
    Rejection { present, is_unsure, is_temporary, ..Rejection::from_error(error) }
}
