//! Responds to requests from the control socket, and from other agents.

use std::net::IpAddr;

use redirector_base::clock::Time;
use redirector_base::error::with_causes;
use redirector_base::event_log::Kind;
use redirector_base::moment::Moment;
use redirector_base::node::name;
use redirector_cluster::raft::driver::ProposeError;
use redirector_cluster::raft::node::ProposalError;
use redirector_config::ConfigVersion;
use redirector_policy::lease::Force;
use redirector_policy::state::backup::Backup;

use super::change::outcome::{Applied, ApplyError, Change, PendingChange, summary};
use super::change::warnings::Warnings;
use super::member::connections::PeerMessaging;
use super::rates::ServedRates;
use super::request::peer::{Caller, PeerRequest};
use super::request::{AgentResponse, Handle, Query, Reply, Request, Snapshot, Status, rejected, wrong};
use super::{Agent, credentials};

/// Pause before the next snapshot, as a multiple of the time that the last one took. So they take half a percent of a core.
const PUBLISH_PAUSE: u32 = 200;

fn status(node: &Agent, status: Status) -> AgentResponse {
    let config = &node.config;
    let liveness = &node.cluster.liveness;
    match status {
        Status::Version => done(node, config.saved.version, Vec::new()),
        Status::Configuration => AgentResponse::Configuration {
            version: config.saved.running_version(),
            text: config.saved.content.text.to_string(),
        },
        Status::Nodes => AgentResponse::Nodes {
            liveness: Some(liveness.status()),
            consensus: node.consensus_status(&node.config_response()).map(Box::new),
        },
        Status::Replication => match node.cluster.messaging.as_ref().and_then(PeerMessaging::counters) {
            Some(counters) => {
                AgentResponse::Replication { counters: serde_json::to_value(counters).unwrap_or_default() }
            }
            None => rejected("this node does not replicate flows".to_owned()),
        },
        Status::Health => {
            AgentResponse::Health { health: node.host.status(&config.running, liveness.controller.hands_over()) }
        }
        Status::Breakers => AgentResponse::Breakers { breakers: node.host.breakers.statuses() },
        // The handle adds what takes longer.
        Status::Rates => {
            let lost = node.cluster.peer_versions.rates.lost(Time::now()).map(|(peer, samples)| (name(peer), samples));
            AgentResponse::Rates {
                history: node.host.rates.samples(),
                lost: lost.collect(),
                served: ServedRates::default(),
            }
        }
        Status::Findings => AgentResponse::Findings { findings: Box::new(node.findings()) },
        Status::Bfd => AgentResponse::Bfd { sessions: liveness.sessions() },
        Status::Paths => AgentResponse::Paths { paths: liveness.path_status() },
        Status::Services => AgentResponse::Services { down: node.backends.policy.summary().down_services.clone() },
        Status::Failovers => AgentResponse::Failovers { times: node.events.failover_times.clone() },
        Status::Floating => AgentResponse::Floating { groups: node.floating_status() },
        Status::History => AgentResponse::History { history: Box::new(node.history()) },
        Status::Clock => AgentResponse::Clock { now: Moment::now() },
        Status::Backends => {
            let backends = node.backends.status(&node.data_plane.desired, &liveness.paths, &node.port_usage);
            AgentResponse::Backends { backends, configured: configured_backends(node) }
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

fn done(node: &Agent, version: ConfigVersion, changes: Vec<String>) -> AgentResponse {
    let node = node.config.running.node.name.clone();
    AgentResponse::Done { node, version, changes, warnings: Vec::new(), durable: None, lagging: Vec::new() }
}

/// Responds to a request. If the cluster has to decide, a separate task responds later.
pub(crate) async fn respond(node: &mut Agent, query: Query) {
    let Query { request, user, response } = query;
    let by = format!("{user} on {}", node.config.running.node.name);
    if matches!(request, Request::Get { status: Status::Findings }) {
        node.config.check_files();
    }
    let version = node.config.saved.version;
    let cluster = &node.cluster;
    let now = match request {
        Request::Get { status: Status::History } => return respond_with_events(node, response),
        Request::Get { status: kind } => status(node, kind),
        Request::Learn => {
            node.host.load_shedder.learn(&node.config.running);
            done(node, version, Vec::new())
        }
        Request::Diff { name, text } => match node.review_file(&name, &text).await {
            Ok((changes, warnings)) => {
                let node = node.config.running.node.name.clone();
                return drop(tokio::spawn(async move {
                    let warnings = warnings.collect().await;
                    // The client may have disconnected.
                    let _ = response.send(AgentResponse::Done {
                        node,
                        version,
                        changes,
                        warnings,
                        durable: None,
                        lagging: Vec::new(),
                    });
                }));
            }
            Err(error) => wrong(error),
        },
        Request::Apply { name, text, expect, confirm, force } => {
            let change = node.apply_file(&name, &text, expect, confirm, force, &by).await;
            return respond_to_change(node, change.map(|change| (change, Warnings::default())), by, response);
        }
        Request::Edit { edits, expect, force } => {
            let change = node.edit(&edits, expect, force, &by).await;
            return respond_to_change(node, change, by, response);
        }
        Request::Managed => AgentResponse::Managed { view: node.managed_view() },
        Request::ManagedRevision => AgentResponse::ManagedRevision { revision: node.managed_revision() },
        Request::Manage { change } => {
            let pending = node.manage(change).await;
            return respond_when_committed(node, pending, Warnings::default(), by, response);
        }
        Request::Reload => {
            let change = node.reload(&by).await;
            return respond_to_change(node, change, by, response);
        }
        Request::Rollback { version, expect, force } => {
            let change = node.roll_back(version, expect, force, &by).await;
            return respond_to_change(node, change, by, response);
        }
        Request::Confirm { expect } => {
            let change = node.confirm(expect, &by).await;
            return respond_to_change(node, change.map(|change| (change, Warnings::default())), by, response);
        }
        Request::Draining { node: id } => match cluster.state() {
            Some(state) => {
                AgentResponse::Draining { drains: state.members.get(&id).is_some_and(|member| member.draining) }
            }
            None => wrong(ApplyError::NoCluster),
        },
        Request::Drain { unless_last: true, .. } if !cluster.liveness.others_serve() => {
            rejected("cannot drain the last node: no other node is alive and serves".to_owned())
        }
        Request::Drain { node: id, .. } => {
            return respond_when_committed(node, cluster.drain(id, true), Warnings::default(), by, response);
        }
        Request::Undrain { node: id } => {
            return respond_when_committed(node, cluster.drain(id, false), Warnings::default(), by, response);
        }
        Request::Upgrade { request } => {
            return respond_when_committed(node, node.request_upgrade(request), Warnings::default(), by, response);
        }
        Request::FinishUpgrade => {
            return respond_when_committed(node, node.finish_upgrade(), Warnings::default(), by, response);
        }
        Request::MoveVip { vip, node: id } => {
            return respond_when_committed(node, node.move_vip(vip, id), Warnings::default(), by, response);
        }
        Request::Switchover { group, node: id, force, accept_damage } => {
            let force = Force::from_options(force, accept_damage);
            return respond_when_committed(
                node,
                cluster.switch_over(group, id, force),
                Warnings::default(),
                by,
                response,
            );
        }
        Request::Drill { node: id, options } => return node.start_drill(id, options, by, response),
        Request::ReportDrill { node: id, result } => {
            return respond_when_committed(node, node.report_drill(id, result), Warnings::default(), by, response);
        }
        Request::RotateKeys => {
            return respond_when_committed(node, node.rotate_keys(), Warnings::default(), by, response);
        }
        Request::Restart => {
            node.must_restart = true;
            done(node, version, Vec::new())
        }
        Request::Bootstrap => match node.bootstrap() {
            Ok(bootstrap) => {
                let mut done = done(node, version, Vec::new());
                if let AgentResponse::Done { warnings, .. } = &mut done {
                    warnings.extend(cluster.bootstrap_warning(&node.config.running));
                }
                return respond_when_done(bootstrap, done, response);
            }
            Err(error) => wrong(error),
        },
        Request::Restore { backup } => match node.restore(&backup).await {
            Ok(restore) => {
                let version = backup.version.max(version).next();
                return respond_when_done(restore, done(node, version, Vec::new()), response);
            }
            Err(error) => wrong(error),
        },
        Request::Backup => match cluster.state() {
            Some(state) => AgentResponse::Backup { backup: Backup::of(node.config.running.cluster.id, &state) },
            None => wrong(ApplyError::NoCluster),
        },
        Request::Recover { lost, only_check } => match cluster.check_lost(&lost).and_then(|()| cluster.consensus()) {
            Ok(consensus) => {
                let recovery = consensus.recover(lost, only_check);
                return respond_when_done(recovery, done(node, version, Vec::new()), response);
            }
            Err(error) => wrong(error),
        },
    };
    // The client may have disconnected.
    let _ = response.send(now);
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

/// Responds to a change of the configuration: at once, or when the cluster has decided.
fn respond_to_change(node: &Agent, change: Result<(Change, Warnings), ApplyError>, by: String, response: Reply) {
    let now = match change {
        Ok((Change::Done(Applied { version, changes, .. }), warnings)) => AgentResponse::Done {
            node: node.config.running.node.name.clone(),
            version,
            changes,
            warnings: warnings.known,
            durable: None,
            lagging: Vec::new(),
        },
        Ok((Change::Asked(asked), warnings)) => {
            return respond_when_committed(node, Ok(*asked), warnings, by, response);
        }
        Err(error) => not_applied(error),
    };
    // The client may have disconnected.
    let _ = response.send(now);
}

/// Responds with the node's history when its events are read from the disk.
fn respond_with_events(node: &mut Agent, response: Reply) {
    // The observed time must reach until now.
    node.observe(false);
    node.observer.respond_with_events(node.history(), response);
}

/// Responds when `work` is done.
fn respond_when_done<E: std::error::Error + Send + Sync + 'static>(
    work: impl Future<Output = Result<(), E>> + Send + 'static,
    done: AgentResponse,
    response: Reply,
) {
    tokio::spawn(async move {
        // The client may have disconnected.
        let _ = response.send(work.await.map_or_else(wrong, |()| done));
    });
}

/// Responds when the cluster has decided.
fn respond_when_committed(
    node: &Agent,
    asked: Result<PendingChange, ApplyError>,
    warnings: Warnings,
    by: String,
    response: Reply,
) {
    let event_log = node.events.event_log.clone();
    let node = node.config.running.node.name.clone();
    tokio::spawn(async move {
        let warnings = warnings.collect().await;
        let decided = match asked {
            Ok(asked) => asked.decide().await,
            Err(error) => Err(error),
        };
        if let Ok(Applied { version, changes, .. }) = &decided {
            event_log.note(Kind::Change, None, format!("{by} asked for: {}; version {version}", summary(changes)));
        }
        // The client may have disconnected.
        let _ = response.send(decided.map_or_else(
            not_applied,
            |Applied { version, changes, durability: durable, lagging }| AgentResponse::Done {
                node,
                version,
                changes,
                warnings,
                durable,
                lagging,
            },
        ));
    });
}

fn not_applied(error: ApplyError) -> AgentResponse {
    let present = error.present();
    let is_unsure = matches!(error, ApplyError::Consensus(ProposeError::Unknown));
    let is_temporary = match error {
        ApplyError::Consensus(ProposeError::Rejected(_) | ProposeError::NotAccepted(ProposalError::TooLong)) => false,
        ApplyError::Consensus(_) | ApplyError::Disk(_) | ApplyError::Maps(_) | ApplyError::Netlink(_) => true,
        _ => false,
    };
    AgentResponse::Rejected { reason: with_causes(&error), present, is_unsure, is_temporary }
}
