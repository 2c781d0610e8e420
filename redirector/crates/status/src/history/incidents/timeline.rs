//! Turns the events of a fault into an incident: its timeline, its time to detect and its time to recover. Reports from
//! a failed node itself are *inside*; times are measured by the *outside* reports of the other nodes.

use std::collections::{BTreeMap, BTreeSet};

use redirector_policy::event::EventKind;

use super::faults::{Fault, TOGETHER_MS};
use super::seen::{ContextEvent, Seen, Transition};
use super::{FaultKind, Incident, Stage, TimelineEntry};

/// Other events are shown if they are this near to a step, in ms.
const CONTEXT_MS: u64 = 3000;

/// Changes of the configuration are shown from this long before the fault, in ms. They cause many faults.
const CHANGES_BEFORE_MS: u64 = 60_000;

/// Most lines with other events.
const CONTEXT_MAX: usize = 30;

/// Most names in a line.
const NAMES_MAX: usize = 3;

/// A change that several nodes have reported.
struct Step<'a> {
    kind: Transition,
    /// Whether the failed nodes themselves report it. Such a step is shown for context, without a stage.
    is_inside: bool,
    first_at_ms: u64,
    last_at_ms: u64,
    nodes: Vec<String>,
    subjects: BTreeSet<&'a str>,
}

/// Returns the incident of a fault, without its number. `others` are all other events, sorted by time.
pub(super) fn incident(fault: &Fault<'_>, others: &[ContextEvent<'_>]) -> Incident {
    let kind = fault.kind();
    let names: BTreeSet<&str> = fault.names().collect();
    // If two nodes suspect each other, neither has the better view.
    let is_failed = |seen: &Seen<'_>| kind == FaultKind::Node && names.contains(seen.node);
    let has_outside = fault.events.iter().any(|seen| !is_failed(seen) && seen.kind == Transition::NodeSuspected);
    let is_inside = |seen: &Seen<'_>| (has_outside || fault.drill.is_some()) && is_failed(seen);
    let outside: Vec<&Seen<'_>> = fault.events.iter().copied().filter(|seen| !is_inside(seen)).collect();
    let (started_at_ms, detect_ms, last_seen) = match fault.drill {
        Some(drill) => {
            let suspicion = outside.iter().find(|seen| seen.kind == Transition::NodeSuspected);
            (drill.at_ms, suspicion.map(|seen| seen.at_ms.saturating_sub(drill.at_ms)), None)
        }
        None => start(&outside),
    };
    // Clients may send to an unreachable node for longer than the other nodes know.
    let last_loss_ms = fault.first(Transition::DrillLoss).map(|seen| seen.at_ms);
    let steps = steps(&fault.events, is_inside);
    let mut timeline: Vec<TimelineEntry> = last_seen.into_iter().chain(steps.iter().flat_map(Step::entries)).collect();
    timeline.extend(context(&timeline, others, started_at_ms));
    timeline.sort_by_key(|entry| entry.at_ms);
    let services = outside.iter().flat_map(|seen| &seen.services).cloned();
    Incident {
        number: 0,
        kind,
        title: fault.drill.map_or_else(|| title(kind, &names), |drill| format!("drill of node {}", drill.node)),
        is_drill: fault.drill.is_some(),
        subjects: names.iter().map(|name| (*name).to_owned()).collect(),
        started_at_ms,
        ended_at_ms: fault.ended_at_ms(),
        detect_ms,
        recover_ms: recovered_at_ms(fault, &steps).max(last_loss_ms).map(|at_ms| at_ms.saturating_sub(started_at_ms)),
        services: services.collect::<BTreeSet<_>>().into_iter().collect(),
        moved: if fault.drill.is_some() { moved(&outside) } else { Vec::new() },
        timeline,
    }
}

/// Returns what other nodes took over before the failed one was back.
fn moved(outside: &[&Seen<'_>]) -> Vec<String> {
    let mut moves: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for seen in outside.iter().take_while(|seen| seen.kind != Transition::NodeBack) {
        let what = match (seen.kind, seen.subjects.first()) {
            (Transition::NodeSuspected, _) => "slots",
            (Transition::VipAcquired, Some(vip)) => vip.as_str(),
            _ => continue,
        };
        moves.entry(what).or_default().insert(seen.node);
    }
    moves.into_iter().map(|(what, nodes)| format!("{what} to {}", list(&nodes))).collect()
}

/// Returns the start of a fault, the time until a node noticed it, and the line about the last contact.
fn start(events: &[&Seen<'_>]) -> (u64, Option<u64>, Option<TimelineEntry>) {
    let noticed_at_ms = events.first().map_or(0, |seen| seen.at_ms);
    let first = events.iter().take_while(|seen| seen.at_ms <= noticed_at_ms + TOGETHER_MS);
    // A node that stalls may suspect the holder of an unreachable VIP much later.
    let suspicion = events.iter().find(|seen| seen.kind == Transition::NodeSuspected);
    let timed = first.chain(suspicion).filter(|seen| seen.last_seen_ms < seen.at_ms);
    let signs = timed.map(|seen| (seen.last_seen_ms, seen.node, seen.kind));
    let Some((at_ms, node, kind)) = signs.min_by_key(|(at_ms, ..)| *at_ms) else { return (noticed_at_ms, None, None) };
    let message = match kind {
        Transition::NodeSuspected | Transition::NodeDown => "the last heartbeat arrived".to_owned(),
        Transition::VipUnreachable => "the holder last answered".to_owned(),
        _ => "the last check succeeded".to_owned(),
    };
    let entry = TimelineEntry { at_ms, stage: Some(Stage::LastSeen), nodes: vec![node.to_owned()], message };
    (at_ms, Some(noticed_at_ms.saturating_sub(at_ms)), Some(entry))
}

/// Returns when traffic was served again.
fn recovered_at_ms(fault: &Fault<'_>, steps: &[Step<'_>]) -> Option<u64> {
    let steps_of = |kind| steps.iter().filter(move |step| step.kind == kind && !step.is_inside);
    let back = steps_of(Transition::ServiceBack).next_back().map(|step| step.first_at_ms);
    if let Some(down) = steps_of(Transition::ServiceDown).next_back() {
        return back.filter(|back| *back >= down.first_at_ms).or(fault.ended_at_ms());
    }
    let switched = match fault.kind() {
        FaultKind::Node => {
            let slots = steps_of(Transition::NodeSuspected).chain(steps_of(Transition::NodeDown)).next()?;
            // A later takeover is the return of the VIP, or has another cause.
            let until = steps_of(Transition::NodeBack).next().map_or(u64::MAX, |back| back.first_at_ms);
            let vips = steps_of(Transition::VipAcquired).next().filter(|vips| vips.first_at_ms < until);
            Some(slots.last_at_ms.max(vips.map_or(0, |vips| vips.last_at_ms)))
        }
        FaultKind::Backend => steps_of(Transition::BackendDown).next().map(|step| step.last_at_ms),
        FaultKind::Vip => steps_of(Transition::VipUnreachable).next().map(|step| step.last_at_ms),
        FaultKind::Service | FaultKind::Quorum => None,
    };
    switched.or(fault.ended_at_ms())
}

/// Joins the reports of the same change.
fn steps<'a>(events: &[&'a Seen<'a>], is_inside: impl Fn(&Seen<'a>) -> bool) -> Vec<Step<'a>> {
    let mut steps: Vec<Step<'a>> = Vec::new();
    for seen in events {
        let kind = seen.kind;
        let is_inside = is_inside(seen);
        let is_same = |step: &Step<'a>| (step.kind, step.is_inside) == (kind, is_inside);
        // A node that stalls suspects a peer later than the others, but for the same loss of contact.
        let at_ms = if kind == Transition::NodeSuspected { seen.last_seen_ms } else { seen.at_ms };
        let known = steps.iter().rposition(|step| is_same(step) && at_ms <= step.first_at_ms + TOGETHER_MS);
        let index = known.unwrap_or_else(|| {
            let (nodes, subjects) = (Vec::new(), BTreeSet::new());
            steps.push(Step { kind, is_inside, first_at_ms: seen.at_ms, last_at_ms: seen.at_ms, nodes, subjects });
            steps.len() - 1
        });
        let step = &mut steps[index];
        // A VIP is served from its first takeover on, even if a better node takes it later.
        if kind != Transition::VipAcquired || seen.subjects.iter().any(|vip| !step.subjects.contains(vip.as_str())) {
            step.last_at_ms = seen.at_ms;
        }
        step.subjects.extend(seen.subjects.iter().map(String::as_str));
        add_node(&mut step.nodes, seen.node);
    }
    steps
}

impl Step<'_> {
    fn entries(&self) -> Vec<TimelineEntry> {
        let names = list(&self.subjects);
        let (stage, message) = match self.kind {
            Transition::NodeSuspected | Transition::NodeStopped => (Stage::Suspected, format!("no reply from {names}")),
            Transition::NodeDown => (Stage::Committed, format!("committed as down: {names}")),
            Transition::VipAcquired => (Stage::Switched, format!("address acquired: {names}")),
            Transition::VipUnreachable => (Stage::Suspected, format!("no node answers for {names}")),
            Transition::VipBack => (Stage::Back, format!("the holder answers again for {names}")),
            Transition::BackendSuspected => (Stage::Suspected, format!("no path works to {names}")),
            Transition::BackendDown => (Stage::Committed, format!("no new flows for {names}")),
            Transition::NodeBack | Transition::BackendBack => (Stage::Back, format!("back, or removed: {names}")),
            Transition::ServiceDown => (Stage::Down, format!("service down: {names}")),
            Transition::ServiceBack => (Stage::Back, format!("service up: {names}")),
            Transition::QuorumLost => (Stage::Down, "no quorum: no changes are possible".to_owned()),
            Transition::QuorumRestored => (Stage::Back, "quorum is restored".to_owned()),
            Transition::Redundant => (Stage::Redundant, "each slot and VIP has a second node again".to_owned()),
            Transition::DrillStarted => (Stage::LastSeen, "becomes unreachable for a drill".to_owned()),
            Transition::DrillLoss => (Stage::Switched, "drops the last packet of a client".to_owned()),
            Transition::DrillEnded => (Stage::Back, "answers again".to_owned()),
        };
        let entry = |at_ms, stage, message| TimelineEntry { at_ms, stage, nodes: self.nodes.clone(), message };
        if self.is_inside && !matches!(self.kind, Transition::DrillStarted | Transition::DrillLoss) {
            return vec![entry(self.first_at_ms, None, message)];
        }
        let switch = match self.kind {
            Transition::NodeSuspected => Some("the next owners serve its slots"),
            Transition::VipUnreachable => Some("a temporary holder takes over"),
            Transition::BackendDown => Some("the other backends get the new flows"),
            _ => None,
        };
        let switch = switch.map(|message| entry(self.last_at_ms, Some(Stage::Switched), message.to_owned()));
        [entry(self.first_at_ms, Some(stage), message)].into_iter().chain(switch).collect()
    }
}

/// Returns the other events around the lines of a timeline.
fn context(timeline: &[TimelineEntry], others: &[ContextEvent<'_>], started_at_ms: u64) -> Vec<TimelineEntry> {
    let until = timeline.iter().map(|entry| entry.at_ms).max().unwrap_or(0) + CONTEXT_MS;
    let from = others.partition_point(|seen| seen.at_ms + CHANGES_BEFORE_MS < started_at_ms);
    let mut entries: Vec<TimelineEntry> = Vec::new();
    for seen in others[from..].iter().take_while(|seen| seen.at_ms <= until) {
        let is_near = timeline.iter().any(|entry| entry.at_ms.abs_diff(seen.at_ms) <= CONTEXT_MS);
        if !is_near && seen.event.kind != EventKind::Change {
            continue;
        }
        let message = match &seen.event.node_name {
            Some(peer) => format!("{peer}: {}", seen.event.message),
            None => seen.event.message.clone(),
        };
        let is_same = |entry: &&mut TimelineEntry| entry.message == message && seen.at_ms <= entry.at_ms + TOGETHER_MS;
        if let Some(entry) = entries.iter_mut().find(is_same) {
            add_node(&mut entry.nodes, seen.node);
        } else if entries.len() < CONTEXT_MAX {
            let nodes = vec![seen.node.to_owned()];
            entries.push(TimelineEntry { at_ms: seen.at_ms, stage: None, nodes, message });
        }
    }
    entries
}

fn add_node(nodes: &mut Vec<String>, node: &str) {
    if !nodes.iter().any(|known| known == node) {
        nodes.push(node.to_owned());
    }
}

fn title(kind: FaultKind, names: &BTreeSet<&str>) -> String {
    let (noun, verb) = match kind {
        FaultKind::Node => ("node", "went down"),
        FaultKind::Backend => ("backend", "went down"),
        FaultKind::Service => ("service", "went down"),
        FaultKind::Vip => ("address", "became unreachable"),
        FaultKind::Quorum => return "quorum was lost".to_owned(),
    };
    match names.len() {
        1 => format!("{noun} {} {verb}", list(names)),
        2 if kind == FaultKind::Node => format!("{noun}s {} {verb}", list(names)),
        count if kind == FaultKind::Vip => format!("{count} addresses {verb}"),
        count => format!("{count} {noun}s {verb}"),
    }
}

fn list(names: &BTreeSet<&str>) -> String {
    let first = names.iter().take(NAMES_MAX).copied().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
