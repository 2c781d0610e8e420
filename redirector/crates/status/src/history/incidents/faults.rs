//! Correlates the events of all nodes into faults, each of which becomes an incident. A *subject* is a node, backend,
//! service or VIP that has failed.
//!
//! Node faults are grouped first: an isolated node also reports its peers, its backends and the quorum as lost, and all
//! that belongs to its own fault.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::FaultKind;
use super::seen::{Seen, Transition};

/// Faults that are noticed within this time have the same cause, in ms. Nodes also report one change within it.
pub(super) const TOGETHER_MS: u64 = 2000;

/// Longest time by which a stall may delay the first suspicion, in ms. A fault reaches back no further than this.
const STALL_MAX_MS: u64 = 10_000;

/// How long after a node's return the cluster may still recover from its fault, in ms.
const AFTERMATH_MS: u64 = 10_000;

/// How long after a node's return the cluster may become redundant because of that, in ms.
const REDUNDANT_WITHIN_MS: u64 = 600_000;

/// A fault and its events.
pub(super) struct Fault<'a> {
    /// The last contact before its first transition. If a node stalls, it notices the fault long after that.
    unreachable_since_ms: u64,
    noticed_at_ms: u64,
    /// When and where the node became unreachable, if this is a drill.
    pub(super) drill: Option<&'a Seen<'a>>,
    pub(super) events: Vec<&'a Seen<'a>>,
    pub(super) services: BTreeSet<&'a str>,
    subjects: BTreeMap<(FaultKind, &'a str), Subject<'a>>,
    /// The number of subjects that each node has reported.
    suspects: BTreeMap<&'a str, usize>,
}

/// Something that has failed.
#[derive(Default)]
struct Subject<'a> {
    /// The nodes that have reported its failure.
    reporters: BTreeSet<&'a str>,
    back_at_ms: Option<u64>,
}

/// Returns what a transition says has failed or is back, and whether it is back.
fn subjects<'a>(seen: &'a Seen<'_>) -> Option<(Vec<(FaultKind, &'a str)>, bool)> {
    let (kind, is_back) = match seen.kind {
        Transition::NodeSuspected | Transition::NodeStopped | Transition::NodeDown | Transition::DrillStarted => {
            (FaultKind::Node, false)
        }
        Transition::NodeBack | Transition::DrillLoss | Transition::DrillEnded => (FaultKind::Node, true),
        Transition::BackendSuspected | Transition::BackendDown => (FaultKind::Backend, false),
        Transition::BackendBack => (FaultKind::Backend, true),
        Transition::ServiceDown => (FaultKind::Service, false),
        Transition::ServiceBack => (FaultKind::Service, true),
        Transition::VipUnreachable => (FaultKind::Vip, false),
        Transition::VipBack => (FaultKind::Vip, true),
        Transition::QuorumLost => return Some((vec![(FaultKind::Quorum, "")], false)),
        Transition::QuorumRestored => return Some((vec![(FaultKind::Quorum, "")], true)),
        Transition::VipAcquired | Transition::Redundant => return None,
    };
    Some((seen.subjects.iter().map(|name| (kind, name.as_str())).collect(), is_back))
}

fn fault_kind(seen: &Seen<'_>) -> Option<FaultKind> {
    let (subjects, _) = subjects(seen)?;
    subjects.first().map(|(kind, _)| *kind)
}

/// Returns whether the cluster has committed a failure. That may happen just after the return, and is no new failure then.
fn is_commit(seen: &Seen<'_>) -> bool {
    matches!(seen.kind, Transition::NodeDown | Transition::BackendDown)
}

impl<'a> Fault<'a> {
    /// Returns a fault that has no events yet.
    fn beginning_with(seen: &'a Seen<'a>) -> Self {
        Self {
            unreachable_since_ms: seen.last_seen_ms.max(seen.at_ms.saturating_sub(STALL_MAX_MS)),
            noticed_at_ms: seen.at_ms,
            drill: (seen.kind == Transition::DrillStarted).then_some(seen),
            events: Vec::new(),
            services: BTreeSet::new(),
            subjects: BTreeMap::new(),
            suspects: BTreeMap::new(),
        }
    }

    /// Returns the kind of what has failed first in the chain of causes.
    pub(super) fn kind(&self) -> FaultKind {
        self.subjects.keys().next().map_or(FaultKind::Quorum, |(kind, _)| *kind)
    }

    /// Returns the first event of this kind.
    pub(super) fn first(&self, kind: Transition) -> Option<&'a Seen<'a>> {
        self.events.iter().find(|seen| seen.kind == kind).copied()
    }

    /// Returns whether only drained nodes have gone.
    fn is_maintenance(&self) -> bool {
        let stopped = self.events.iter().filter(|seen| seen.kind == Transition::NodeStopped);
        let stopped: BTreeSet<&str> = stopped.flat_map(|seen| &seen.subjects).map(String::as_str).collect();
        self.drill.is_none() && !stopped.is_empty() && self.names().all(|name| stopped.contains(name))
    }

    fn is_running_drill_of(&self, node: &str) -> bool {
        self.drill.is_some_and(|drill| drill.node == node) && self.first(Transition::DrillEnded).is_none()
    }

    /// Adds a later transition of a drill. A drill that no other node has noticed ends when its node is reachable again.
    fn continue_drill(&mut self, seen: &'a Seen<'a>) {
        let subject = self.subjects.get_mut(&(FaultKind::Node, seen.node));
        if let Some(subject) = subject.filter(|it| seen.kind == Transition::DrillEnded && it.reporters.len() == 1) {
            subject.back_at_ms = Some(seen.at_ms);
        }
        self.events.push(seen);
    }

    /// Returns the events that report a failure. Unlike a return, such an event belongs to only one fault.
    pub(super) fn failures(&self) -> impl Iterator<Item = &'a Seen<'a>> {
        self.events.iter().copied().filter(|seen| subjects(seen).is_some_and(|(_, is_back)| !is_back))
    }

    /// Returns a value that is greatest for the nodes that have failed. Both sides of a partition suspect each other: the
    /// side that more nodes suspect has failed. If missing logs make that a tie, it is the smaller side.
    fn blame(&self, subject: &Subject<'a>) -> (usize, Reverse<Option<usize>>) {
        let side = subject.reporters.iter().filter_map(|reporter| self.suspects.get(reporter)).min();
        (subject.reporters.len(), Reverse(side.copied()))
    }

    /// Returns what has failed. In a drill, the suspicions of the unreachable node do not count.
    fn failed(&self) -> impl Iterator<Item = (&(FaultKind, &'a str), &Subject<'a>)> {
        let blames = self.subjects.values().map(|subject| self.blame(subject));
        let greatest = if self.kind() == FaultKind::Node { blames.max() } else { None };
        let drill = self.drill.map(|seen| seen.node);
        self.subjects.iter().filter(move |((_, name), subject)| match drill {
            Some(node) => subject.reporters.iter().any(|reporter| *reporter != node) || *name == node,
            None => greatest.is_none_or(|greatest| self.blame(subject) == greatest),
        })
    }

    /// Returns the names of what has failed, without the services that went down because of that.
    pub(super) fn names(&self) -> impl Iterator<Item = &'a str> {
        let own = self.kind();
        self.failed().filter(move |((kind, name), _)| *kind == own && !name.is_empty()).map(|((_, name), _)| *name)
    }

    /// Returns when the last failed subject was back. `None` while one still fails.
    pub(super) fn ended_at_ms(&self) -> Option<u64> {
        self.failed().try_fold(0, |last, (_, subject)| Some(subject.back_at_ms?.max(last)))
    }

    /// Ends the subjects that no longer fail at the fault's last event, in case the events of their return are lost.
    pub(super) fn end_unless(&mut self, still_fails: impl Fn(FaultKind, &str) -> bool) {
        let last = self.events.last().map(|seen| seen.at_ms);
        for (_, subject) in self.subjects.iter_mut().filter(|((kind, name), _)| !still_fails(*kind, name)) {
            subject.back_at_ms = subject.back_at_ms.or(last);
        }
    }

    /// Returns whether a timeout, from the last contact until it was noticed, is near the one that began this fault.
    fn began_with(&self, seen: &Seen<'_>) -> bool {
        self.unreachable_since_ms <= seen.at_ms + TOGETHER_MS && seen.last_seen_ms <= self.noticed_at_ms + TOGETHER_MS
    }

    fn covers(&self, at_ms: u64, aftermath_ms: u64) -> bool {
        self.unreachable_since_ms <= at_ms + TOGETHER_MS
            && self.ended_at_ms().is_none_or(|end| at_ms <= end + aftermath_ms)
    }

    /// Returns whether this node fault explains a transition of a backend, service, VIP or the quorum.
    fn explains(&self, seen: &Seen<'_>) -> bool {
        match seen.kind {
            Transition::Redundant => self.noticed_at_ms <= seen.at_ms && self.covers(seen.at_ms, REDUNDANT_WITHIN_MS),
            Transition::VipAcquired | Transition::QuorumLost | Transition::QuorumRestored => {
                self.covers(seen.at_ms, AFTERMATH_MS)
            }
            Transition::VipUnreachable => self.began_with(seen),
            _ => self.covers(seen.at_ms, 0) && self.names().any(|name| name == seen.node),
        }
    }

    /// Returns whether a further failure is part of this fault.
    fn includes(&self, seen: &'a Seen<'a>, failed: &[(FaultKind, &'a str)]) -> bool {
        if seen.kind == Transition::DrillStarted {
            return false;
        }
        if self.drill.is_some_and(|drill| drill.node == seen.node) && self.ended_at_ms().is_none() {
            return true;
        }
        let is_late_commit = |back_at_ms: u64| is_commit(seen) && seen.at_ms <= back_at_ms + TOGETHER_MS;
        let is_open = |key| self.subjects.get(key).is_some_and(|subject| subject.back_at_ms.is_none_or(is_late_commit));
        let is_repeated = failed.iter().any(is_open);
        if is_repeated && (self.kind() != FaultKind::Node || self.names().any(|name| failed[0].1 == name)) {
            return true;
        }
        let is_effect =
            seen.kind == Transition::ServiceDown && failed.iter().any(|(_, name)| self.services.contains(name));
        match self.ended_at_ms() {
            None => is_effect || seen.at_ms <= self.noticed_at_ms + TOGETHER_MS,
            // One node may find the service down while another already reports the return.
            Some(end) => is_effect && seen.at_ms <= end + TOGETHER_MS,
        }
    }
}

/// Groups the transitions of all nodes, which are sorted by time.
pub(super) fn find<'a>(events: &'a [Seen<'a>]) -> Vec<Fault<'a>> {
    debug_assert!(events.is_sorted_by_key(|seen| seen.at_ms), "a return must follow its failure");
    let mut faults = group(events.iter().filter(|seen| fault_kind(seen) == Some(FaultKind::Node)));
    let mut of_backends = Vec::new();
    let mut of_vips = Vec::new();
    let mut of_quorum = Vec::new();
    for seen in events.iter().filter(|seen| fault_kind(seen) != Some(FaultKind::Node)) {
        let is_back = subjects(seen).is_some_and(|(_, is_back)| is_back);
        // A return from before a fault was noticed belongs to an earlier fault.
        let fault = faults
            .iter_mut()
            .rev()
            .filter(|fault| !is_back || fault.noticed_at_ms <= seen.at_ms)
            .find(|fault| fault.explains(seen));
        // A return is also grouped separately, since it may end a fault that no node fault explains.
        let is_separate = fault.is_none() || is_back;
        if let Some(fault) = fault {
            fault.events.push(seen);
        }
        match fault_kind(seen) {
            Some(FaultKind::Quorum) if is_separate => of_quorum.push(seen),
            Some(FaultKind::Vip) if is_separate => of_vips.push(seen),
            Some(_) if is_separate => of_backends.push(seen),
            _ => {}
        }
    }
    faults.retain(|fault| !fault.is_maintenance());
    faults.extend([of_backends, of_vips, of_quorum].into_iter().flat_map(|events| group(events.into_iter())));
    faults.iter_mut().for_each(|fault| fault.events.sort_by_key(|seen| seen.at_ms));
    faults
}

/// Groups transitions about failures and returns.
fn group<'a>(events: impl Iterator<Item = &'a Seen<'a>>) -> Vec<Fault<'a>> {
    let mut faults: Vec<Fault<'a>> = Vec::new();
    // The last fault of each subject.
    let mut last: BTreeMap<(FaultKind, &str), usize> = BTreeMap::new();
    for seen in events {
        let Some((subjects, is_back)) = subjects(seen) else { continue };
        if matches!(seen.kind, Transition::DrillLoss | Transition::DrillEnded) {
            if let Some(fault) = faults.iter_mut().rfind(|fault| fault.is_running_drill_of(seen.node)) {
                fault.continue_drill(seen);
            }
            continue;
        }
        if is_back {
            let mut ended = BTreeSet::new();
            for (key, &index) in subjects.iter().filter_map(|key| last.get_key_value(key)) {
                let back_at_ms = *faults[index].subjects.entry(*key).or_default().back_at_ms.get_or_insert(seen.at_ms);
                ended.extend((seen.at_ms <= back_at_ms + AFTERMATH_MS).then_some(index));
            }
            ended.into_iter().for_each(|index| faults[index].events.push(seen));
            continue;
        }
        let index = faults.iter().rposition(|fault| fault.includes(seen, &subjects)).unwrap_or_else(|| {
            faults.push(Fault::beginning_with(seen));
            faults.len() - 1
        });
        for key in subjects {
            // A restarted agent reports all that has failed at once. Each subject stays in its own fault.
            let is_open = |other: &&usize| faults[**other].subjects[&key].back_at_ms.is_none();
            if key.0 != FaultKind::Node && last.get(&key).filter(is_open).is_some_and(|other| *other != index) {
                continue;
            }
            let fault = &mut faults[index];
            let subject = fault.subjects.entry(key).or_default();
            if subject.reporters.insert(seen.node) {
                *fault.suspects.entry(seen.node).or_default() += 1;
            }
            if !is_commit(seen) {
                subject.back_at_ms = None;
            }
            last.insert(key, index);
        }
        faults[index].services.extend(seen.services.iter().map(String::as_str));
        faults[index].events.push(seen);
    }
    faults
}
