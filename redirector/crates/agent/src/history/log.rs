//! The event log as a subscriber: turns each [`Event`] into a line, and into the fact from which incidents are made.

use redirector_base::clock::TimeExt as _;
use redirector_base::event_log::{EventLog, Fact, FactKind, Kind};
use redirector_config::DownAction;
use redirector_policy::event::{Detection, DrainState, Event};
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;

use crate::summary;

/// Writes an event to the event log, unless another line says the same.
pub(crate) fn record(event_log: &EventLog, event: &Event) {
    let Some((kind, text)) = line(event) else { return };
    trace(event, &text);
    match fact(event) {
        Some(fact) => event_log.note_fact(kind, peer(event), text, fact),
        None => event_log.note(kind, peer(event), text),
    }
}

fn line(event: &Event) -> Option<(Kind, String)> {
    Some(match event {
        // The line about the change has its content. The others have a line as suspicion or ejection.
        Event::VersionInstalled(_) | Event::NodeDown(_) | Event::NodeUp(_) | Event::BackendDown(_) => return None,
        Event::QuorumLost => (Kind::Consensus, "quorum lost: no changes are possible".into()),
        Event::QuorumRestored => (Kind::Consensus, "quorum reached: changes are possible".into()),
        Event::Redundant => (Kind::Consensus, "each slot and VIP has a second node again".into()),

        Event::NodeSuspected { .. } => (Kind::Peer, "suspected: the next owners serve its slots".into()),
        Event::NodeStopped(_) => (Kind::Peer, "it has stopped after its drain".into()),
        Event::NodeServing { was_alive: true, .. } => (Kind::Peer, "it serves again: the suspicion was false".into()),
        Event::NodeServing { .. } => (Kind::Peer, "it serves".into()),
        Event::NodeRemoved(_) => (Kind::Peer, "it is no peer any more".into()),
        Event::NodeEjected { .. } => (Kind::Peer, "committed as down".into()),

        Event::VipAcquired(vip) => (Kind::Takeover, format!("VIP {vip} acquired")),
        Event::VipReleased(vip) => (Kind::Takeover, format!("VIP {vip} released")),
        Event::VipUnreachable { vip, .. } => (Kind::Takeover, format!("the holder of {vip} does not answer for it")),
        Event::VipHandedBack(vip) => (Kind::Takeover, format!("this node is no longer the temporary holder of {vip}")),

        Event::BackendsSuspected { backends, .. } => {
            (Kind::Backend, format!("{}: suspected, no path works", summary(backends)))
        }
        Event::BackendsRecovered(backends) => (Kind::Backend, format!("{}: no longer suspect", summary(backends))),
        Event::BackendEjected(backend) => (Kind::Backend, format!("{backend} is down: it gets no new flows")),
        Event::BackendUp { is_standby: true, .. } => return None,
        Event::BackendUp { backend, .. } => (Kind::Backend, format!("{backend} gets new flows again")),
        Event::BackendActivated(backend) => (Kind::Backend, format!("{backend} is the active backend")),
        Event::BackendFenced(backend) => (Kind::Backend, format!("{backend} is no longer active: its connections end")),
        Event::BackendPaused(backend) => {
            (Kind::Backend, format!("{backend} is no longer active: this node has no quorum"))
        }
        Event::Drain { backend, state } => (Kind::Backend, drain_text(backend, *state)),
        Event::PanicStarted { pool, healthy_percent } => (
            Kind::Backend,
            format!("panic mode: {healthy_percent} % of pool {pool} is healthy, using all its backends"),
        ),
        Event::PanicEnded { pool } => (Kind::Backend, format!("panic mode off for pool {pool}")),

        Event::OnBackup { services } if services.is_empty() => (Kind::Backend, "no backup pool serves any more".into()),
        Event::OnBackup { services } => {
            (Kind::Backend, format!("no backend is healthy for {}: their backup pools serve", summary(services)))
        }
        Event::ServicesDown(services) => {
            let names: Vec<String> = services.keys().cloned().collect();
            (Kind::Service, format!("{}: down, no backend passes its checks", summary(&names)))
        }
        Event::ServicesBack { up, removed } => {
            (Kind::Service, format!("{}: no longer down", summary(&[&up[..], removed].concat())))
        }

        Event::DrillStarted { duration, .. } => {
            (Kind::Own, format!("this node is unreachable for a drill of {}", humantime::format_duration(*duration)))
        }
        Event::DrillLoss { .. } => (Kind::Own, "the drill has dropped its last packet of a client".into()),
        Event::DrillEnded { .. } => (Kind::Own, "the drill is over: this node answers again".into()),
    })
}

fn drain_text(backend: &str, state: DrainState) -> String {
    match state {
        DrainState::Draining => format!("{backend} may have flows again while it drains"),
        DrainState::Empty => format!("{backend} is drained: no flows left"),
        DrainState::Out => format!("{backend} is out: its flows are reset"),
        DrainState::TimedOut(DownAction::Reset) => {
            format!("{backend}: drain timeout reached, the remaining flows are reset")
        }
        DrainState::TimedOut(_) => {
            format!("{backend}: drain timeout reached, the remaining flows move to other backends")
        }
    }
}

/// Repeats an event in the agent's own log.
fn trace(event: &Event, text: &str) {
    match event {
        // The usual cause is a mistake in the set-up, which `status` names.
        Event::PanicStarted { pool, healthy_percent: 0 } => {
            tracing::error!(pool, "no backend passes its checks: `redirector status` says why; panic mode on");
        }
        Event::PanicStarted { pool, healthy_percent } => {
            tracing::error!(pool, healthy_percent, "panic mode on: too few backends are healthy, using all of them");
        }
        Event::BackendsSuspected { .. }
        | Event::BackendActivated(_)
        | Event::BackendFenced(_)
        | Event::BackendPaused(_)
        | Event::PanicEnded { .. }
        | Event::OnBackup { .. }
        | Event::DrillStarted { .. } => tracing::warn!("{text}"),
        Event::BackendsRecovered(_) | Event::Drain { .. } | Event::DrillEnded { .. } => tracing::info!("{text}"),
        // The threads for heartbeats, consensus and VIPs log their own changes.
        _ => {}
    }
}

fn peer(event: &Event) -> Option<NodeId> {
    match event {
        Event::NodeSuspected { node, .. }
        | Event::NodeStopped(node)
        | Event::NodeServing { node, .. }
        | Event::NodeRemoved(node)
        | Event::NodeEjected { node, .. } => Some(*node),
        _ => None,
    }
}

/// Returns the fact of an event that is a step from a fault to its repair.
fn fact(event: &Event) -> Option<Fact> {
    Some(match event {
        Event::QuorumLost => Fact::new(FactKind::QuorumLost, []),
        Event::QuorumRestored => Fact::new(FactKind::QuorumRestored, []),
        Event::Redundant => Fact::new(FactKind::Redundant, []),
        Event::NodeStopped(node) => Fact::new(FactKind::NodeStopped, [name(*node)]),
        Event::NodeSuspected { node, fault } => detected(Fact::new(FactKind::NodeSuspected, [name(*node)]), fault),
        Event::NodeServing { node, .. } | Event::NodeRemoved(node) => Fact::new(FactKind::NodeBack, [name(*node)]),
        Event::NodeEjected { node, last_seen } => {
            Fact { unseen_ms: last_seen.map_or(0, age_ms), ..Fact::new(FactKind::NodeDown, [name(*node)]) }
        }
        Event::VipAcquired(vip) => Fact::new(FactKind::VipAcquired, [vip.to_string()]),
        Event::VipUnreachable { vip, fault } => detected(Fact::new(FactKind::VipUnreachable, [vip.to_string()]), fault),
        Event::VipHandedBack(vip) => Fact::new(FactKind::VipBack, [vip.to_string()]),
        Event::BackendsSuspected { backends, fault } => {
            detected(Fact::new(FactKind::BackendSuspected, backends.clone()), fault)
        }
        Event::BackendsRecovered(backends) => Fact::new(FactKind::BackendBack, backends.clone()),
        Event::BackendEjected(backend) => Fact::new(FactKind::BackendDown, [backend.clone()]),
        Event::ServicesDown(services) => {
            let fact = Fact::new(FactKind::ServiceDown, services.keys().cloned());
            Fact { unseen_ms: age_ms(*services.values().min()?), services: fact.subjects.clone(), ..fact }
        }
        Event::ServicesBack { up, removed } => Fact::new(FactKind::ServiceBack, up.iter().chain(removed).cloned()),
        Event::DrillStarted { node, .. } => Fact::new(FactKind::DrillStarted, [name(*node)]),
        Event::DrillLoss { node, at } => {
            Fact { delay_ms: age_ms(*at), ..Fact::new(FactKind::DrillLoss, [name(*node)]) }
        }
        Event::DrillEnded { node, at } => {
            Fact { delay_ms: age_ms(*at), ..Fact::new(FactKind::DrillEnded, [name(*node)]) }
        }
        _ => return None,
    })
}

fn detected(fact: Fact, fault: &Detection) -> Fact {
    let delay_ms = age_ms(fault.detected_at);
    Fact { services: fault.services.clone(), unseen_ms: age_ms(fault.last_seen), delay_ms, ..fact }
}

fn age_ms(time: Time) -> u64 {
    time.elapsed().as_millis() as u64
}
