//! Responds to requests from the control socket, and from other agents.

use redirector_base::clock::TimeExt as _;
use redirector_cluster::raft::driver::ProposeError;
use redirector_cluster::raft::node::ProposalError;
use redirector_health::backend::status::{backend_ids, backend_status};
use redirector_health::rates::ServedRates;
use redirector_node::Input;
use redirector_policy::backend::BackendId;
use redirector_policy::event::Event;
use redirector_policy::lease::Force;
use redirector_policy::state::backup::Backup;
use redirector_policy::summary::summary;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;

use super::Agent;
use crate::change::warnings::Warnings;
use crate::error::ApplyError;
use crate::member::connections::PeerMessaging;
use crate::member::outcome::{Change, PendingChange};
use crate::request::applied::Applied;
use crate::request::peer::{Caller, PeerRequest};
use crate::request::{
    BackendsStatus, Changed, Configuration, ConfiguredBackend, Handle, Message, NodesStatus, Operation, RatesStatus,
    Rejection, Reply, ServicesStatus, Status, StatusResponse, Version, send,
};
use crate::upgrade::Ending;
use crate::{credentials, moment};

/// Interval of status cache refreshes, as a multiple of the duration of the last one. Limits them to 0.5 % of a core.
const REFRESH_INTERVAL_FACTOR: u32 = 200;

/// Returns a part of the state. With a `pool`, backends and paths are only those of that pool.
fn status(agent: &Agent, status: Status, pool: Option<&str>) -> StatusResponse {
    let Agent { config, cluster, host, history, .. } = agent;
    let desired = &agent.data_plane.desired;
    match status {
        Status::Version => Version { node: config.running.node.name.clone(), version: config.saved.version }.into(),
        Status::Configuration => {
            Configuration { version: config.saved.running_version(), text: config.saved.content.text.to_string() }
                .into()
        }
        Status::Nodes => {
            let consensus = agent.consensus_status(&agent.config_response()).map(Box::new);
            NodesStatus { liveness: Some(cluster.liveness.status(cluster.node.controller())), consensus }.into()
        }
        Status::Replication => match cluster.messaging.as_ref().and_then(PeerMessaging::counters) {
            Some(counters) => counters.into(),
            None => StatusResponse::Rejected(Rejection::permanent("this node does not replicate flows")),
        },
        Status::Health => host.status(&config.running, &cluster.node).into(),
        Status::Breakers => host.breakers.statuses().into(),
        Status::Rates => {
            let lost = cluster.peer_versions.rates.lost(Time::now()).map(|(peer, samples)| (name(peer), samples));
            let history = host.rates.samples(Time::now());
            // The handle adds the served rates, which take longer.
            RatesStatus { history, lost: lost.collect(), served: ServedRates::default() }.into()
        }
        Status::Snapshot => agent.snapshot().into(),
        Status::Paths => cluster.liveness.path_status(&backend_ids(&desired.registry, pool)).into(),
        Status::Services => {
            ServicesStatus { down: cluster.node.backends().policy.summary().down_services.clone() }.into()
        }
        Status::Failovers => history.failover_times.clone().into(),
        Status::Floating => agent.floating_status().into(),
        Status::History => history.summary(&config.running, &cluster.node).into(),
        Status::Clock => moment::now().into(),
        Status::Backends => {
            let backends = backend_ids(&desired.registry, pool).into_iter().filter_map(|id| {
                backend_status(
                    cluster.node.backends(),
                    BackendId(id),
                    desired,
                    &cluster.liveness.paths,
                    &agent.port_usage,
                )
            });
            BackendsStatus { backends: backends.collect(), configured: configured_backends(agent, pool) }.into()
        }
    }
}

/// Returns address and weight of the configured backends, by id.
fn configured_backends(agent: &Agent, only: Option<&str>) -> Vec<(u16, ConfiguredBackend)> {
    let config = agent.config.with_resolved();
    let mut configured = Vec::new();
    for pool in config.pools.iter().filter(|pool| only.is_none_or(|only| only == pool.name)) {
        for backend in &pool.backends {
            if let Some(id) = agent.data_plane.desired.backend_id(&pool.name, &backend.name) {
                configured.push((id, ConfiguredBackend { address: backend.address, weight: backend.weight }));
            }
        }
    }
    configured
}

/// Stores the agent's state, for clients that ask while the agent is busy. Returns when to do that again.
pub(super) fn refresh_cache(agent: &Agent) -> Time {
    let started = Time::now();
    Status::CACHED.into_iter().for_each(|kind| agent.status_cache.store(kind, status(agent, kind, None)));
    started + started.elapsed() * REFRESH_INTERVAL_FACTOR
}

fn unchanged(agent: &Agent) -> Changed {
    Changed::nothing(agent.config.running.node.name.clone(), agent.config.saved.version)
}

/// Responds to a call of the agent's [`Handle`].
pub(super) async fn respond_to_client(agent: &mut Agent, message: Message) {
    match message {
        Message::Status { part: Status::History, reply, .. } => {
            // The observed time must reach until now.
            agent.update_history();
            agent.history.respond_with_events(&agent.config.running, &agent.cluster.node, reply);
        }
        Message::Status { part, pool, reply } => {
            if part == Status::Snapshot {
                agent.config.check_files();
            }
            send(reply, status(agent, part, pool.as_deref()));
        }
        Message::Execute { operation, user, reply } => execute(agent, operation, &user, reply).await,
        Message::IsDraining(id, reply) => send(reply, is_draining(agent, id)),
        Message::Managed(reply) => send(reply, Ok(agent.proposer().managed_view())),
        Message::ManagedRevision(reply) => send(reply, Ok(agent.proposer().managed_revision())),
        Message::ControllerHeartbeat(reply) => {
            agent.controller_seen_at = Time::now();
            send(reply, Ok(()));
        }
        Message::Backup(reply) => send(reply, backup(agent)),
    }
}

fn is_draining(agent: &Agent, id: NodeId) -> Result<bool, Rejection> {
    let state = agent.cluster.state().ok_or_else(|| Rejection::from_error(ApplyError::NoCluster))?;
    Ok(state.is_draining(id))
}

fn backup(agent: &Agent) -> Result<Backup, Rejection> {
    let state = agent.cluster.state().ok_or_else(|| Rejection::from_error(ApplyError::NoCluster))?;
    Ok(Backup::of(agent.config.running.cluster.id, &state))
}

/// Carries out an operation. If the cluster has to decide, a separate task responds later.
async fn execute(agent: &mut Agent, operation: Operation, user: &str, reply: Reply<Changed>) {
    let by = format!("{user} on {}", agent.config.running.node.name);
    let change = match operation {
        Operation::Apply { name, text, expect, confirm, force } => {
            agent.proposer().apply_file(&name, &text, expect, confirm, force, &by).await.map(without_warnings)
        }
        Operation::Edit { edits, expect, force } => agent.proposer().edit(&edits, expect, force, &by).await,
        Operation::Reload => agent.proposer().reload(&by).await,
        Operation::Rollback { version, expect, force } => agent.proposer().roll_back(version, expect, force, &by).await,
        Operation::Confirm { expect } => agent.proposer().confirm(expect, &by).await.map(without_warnings),
        Operation::Manage { change } => agent.proposer().manage(change).await.map(proposed),
        Operation::Drain { unless_last: true, .. } if !agent.cluster.others_serve() => {
            let reason = "cannot drain the last node: no other node is alive and serves";
            return send(reply, Err(Rejection::permanent(reason)));
        }
        Operation::Drain { node, .. } => agent.proposer().drain(node).map(proposed),
        Operation::Undrain { node } => agent.proposer().undrain(node).map(proposed),
        Operation::Upgrade { request } => agent.proposer().request_upgrade(request).map(proposed),
        Operation::FinishUpgrade => agent.proposer().finish_upgrade().map(proposed),
        Operation::MoveVip { vip, node } => {
            let groups: Vec<_> = agent.floating_groups().iter().map(|local| local.group.clone()).collect();
            agent.proposer().move_vip(&groups, vip, node).map(proposed)
        }
        Operation::Switchover { group, node, force, accept_damage } => {
            agent.proposer().switch_over(group, node, Force::from_options(force, accept_damage)).map(proposed)
        }
        Operation::ReportDrill { node, result } => agent.proposer().report_drill(node, result).map(proposed),
        Operation::RotateKeys => agent.proposer().rotate_keys().map(proposed),
        Operation::Drill { node, options } => return agent.drill_starter().start_drill(node, options, by, reply),
        Operation::Diff { name, text } => return diff(agent, &name, &text, reply).await,
        Operation::ReloadCapacity => {
            agent.host.load_shedder.reload_capacity(&agent.config.running);
            return send(reply, Ok(unchanged(agent)));
        }
        Operation::Restart => {
            agent.ending = Some(Ending::restart());
            return send(reply, Ok(unchanged(agent)));
        }
        Operation::Bootstrap => {
            let bootstrap = agent.proposer().bootstrap();
            let warnings = agent.cluster.bootstrap_warning(&agent.config.running).into_iter().collect();
            return respond_when_done(bootstrap, Changed { warnings, ..unchanged(agent) }, reply);
        }
        Operation::Restore { backup } => {
            let version = backup.version.max(agent.config.saved.version).next();
            let restore = agent.proposer().restore(&backup).await;
            if restore.is_ok() {
                agent.cluster.handle(Input::Restored);
            }
            return respond_when_done(restore, Changed { version, ..unchanged(agent) }, reply);
        }
        Operation::Recover { lost, only_check } => {
            let consensus = agent.cluster.check_lost(&lost).and_then(|()| agent.cluster.consensus());
            let handle = consensus.map(|consensus| consensus.handle().clone());
            let recovery = handle.map(|handle| async move { handle.recover(lost, only_check).await });
            return respond_when_done(recovery, unchanged(agent), reply);
        }
    };
    respond_to_change(agent, change, by, reply);
}

fn without_warnings(change: Change) -> (Change, Warnings) {
    (change, Warnings::default())
}

fn proposed(pending: PendingChange) -> (Change, Warnings) {
    without_warnings(Change::Asked(Box::new(pending)))
}

/// Responds with what a configuration would change, as soon as its warnings are collected.
async fn diff(agent: &mut Agent, name: &str, text: &str, reply: Reply<Changed>) {
    let (next, warnings) = match agent.proposer().review_file(name, text).await {
        Ok(review) => review,
        Err(error) => return send(reply, Err(Rejection::from_error(error))),
    };
    let changes = agent.config.changes_to(&next);
    let losses = agent.proposer().losses(&next).into_iter().map(|loss| loss.text).collect();
    let unchanged = unchanged(agent);
    tokio::spawn(async move {
        let warnings = warnings.collect().await;
        send(reply, Ok(Changed { changes, losses, warnings, ..unchanged }));
    });
}

/// Responds to a peer's request, which the sender's role was already found to allow.
pub(super) async fn respond_to_peer(agent: &mut Agent, handle: &Handle, request: PeerRequest, caller: Caller) {
    let Some(transport) = agent.cluster.transport() else { return };
    let cluster = &agent.config.running.cluster;
    match request {
        PeerRequest::Status(status) => handle.serve_status(status, caller),
        PeerRequest::Inspect(request) => handle.serve_inspection(request, caller),
        PeerRequest::Config(request) => {
            let response = agent.config_response();
            agent.proposer().serve_config_request(request, caller, response).await;
        }
        PeerRequest::Drill(request) => agent.drill_starter().serve_drill_request(request, caller),
        PeerRequest::Signing(request) => credentials::serve_signing_request(cluster, transport, request, caller),
        PeerRequest::CaKey(request) => {
            credentials::serve_ca_key(cluster, &agent.cluster.state().unwrap_or_default(), request, caller);
        }
        PeerRequest::MemberKeys(request) => caller.responder(&request).send(&transport.member_keys()),
    }
}

/// Responds to a change: at once, or when the cluster has decided.
fn respond_to_change(agent: &Agent, change: Result<(Change, Warnings), ApplyError>, by: String, reply: Reply<Changed>) {
    match change {
        Ok((Change::Unchanged(version), warnings)) => {
            send(reply, Ok(Changed { version, warnings: warnings.known, ..unchanged(agent) }));
        }
        Ok((Change::Asked(pending), warnings)) => respond_when_committed(agent, *pending, warnings, by, reply),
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
fn respond_when_committed(
    agent: &Agent,
    pending: PendingChange,
    warnings: Warnings,
    by: String,
    reply: Reply<Changed>,
) {
    let event_log = agent.event_log.clone();
    let node = agent.config.running.node.name.clone();
    tokio::spawn(async move {
        let warnings = warnings.collect().await;
        let losses = pending.losses.iter().map(|loss| loss.text.clone()).collect();
        match pending.decide().await {
            Ok(Applied { version, changes, durability, lagging }) => {
                event_log.record(Event::ChangeRequested { by, changes: summary(&changes), version });
                send(reply, Ok(Changed { node, version, changes, losses, warnings, durable: durability, lagging }));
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
