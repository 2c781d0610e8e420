//! The delivery queue of one notification hook, which the operator configures to learn of events. Without I/O.
//!
//! Changes are delivered first, in order. A *repeat* resends the current state of an object, such as a VIP or backend,
//! once no change is queued. So the last notice about an object is always its current state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use redirector_config::HookEvent;
use serde::{Deserialize, Serialize};

/// Maximum number of queued changes. Beyond it, a hook gets only the last state of each object.
const CHANGES_MAX: usize = 1024;

/// What a hook gets as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    pub event: HookEvent,
    /// The VIP, node, backend, service or version. Empty for events about the quorum.
    pub subject: String,
    /// Name of the node that sends the notice.
    pub node: String,
    /// When the node noticed the event, by its wall clock in ms since 1970.
    pub at_ms: u64,
    /// Whether this is the present state, which the hook may know already.
    pub is_repeat: bool,
}

/// Identifies an object by its kind and name. The event for its good state, such as `NodeUp`, stands for the kind.
type Object = (HookEvent, String);

/// The notices that wait for one hook.
#[derive(Debug, Default)]
pub struct Outbox {
    changes: VecDeque<Notice>,
    /// The last notice about each object.
    present: BTreeMap<Object, Notice>,
    /// Objects whose present state is due.
    repeats: BTreeSet<Object>,
    /// Objects whose present state could not be delivered.
    missed: BTreeSet<Object>,
}

fn object(notice: &Notice) -> Object {
    use HookEvent::*;
    let good = match notice.event {
        VipAcquired | VipReleased => VipAcquired,
        VipActive | VipStandby | VipFault => VipActive,
        NodeUp | NodeDown => NodeUp,
        BackendUp | BackendDown => BackendUp,
        ServiceUp | ServiceDown => ServiceUp,
        QuorumRestored | QuorumLost => QuorumRestored,
        VersionInstalled => return (VersionInstalled, String::new()),
    };
    (good, notice.subject.clone())
}

impl Outbox {
    pub fn push(&mut self, notice: Notice) {
        self.forget(&notice);
        self.present.insert(object(&notice), notice.clone());
        if self.changes.len() < CHANGES_MAX {
            self.changes.push_back(notice);
        } else {
            self.repeats.insert(object(&notice));
        }
    }

    /// Forgets the state of the object that a change is about. The hook must not get that state as a repeat any more.
    pub fn forget(&mut self, change: &Notice) {
        let object = object(change);
        self.present.remove(&object);
        self.repeats.remove(&object);
        self.missed.remove(&object);
    }

    /// Sets the states of all objects. Those that are new to the hook become due.
    pub fn set_present(&mut self, notices: impl Iterator<Item = Notice>) {
        let mut before = std::mem::take(&mut self.present);
        for notice in notices {
            let object = object(&notice);
            let known =
                before.remove(&object).filter(|known| (known.event, &known.subject) == (notice.event, &notice.subject));
            if known.is_none() {
                self.repeats.insert(object.clone());
            }
            self.present.insert(object, known.unwrap_or(notice));
        }
    }

    /// Returns the next notice.
    pub fn pop(&mut self) -> Option<Notice> {
        if let Some(change) = self.changes.pop_front() {
            return Some(change);
        }
        // An object may have been removed since.
        let due = std::iter::from_fn(|| self.repeats.pop_first()).find_map(|object| self.present.get(&object));
        due.map(|notice| Notice { is_repeat: true, ..notice.clone() })
    }

    /// Records that a notice could not be delivered. That matters only if no later one about its object waits.
    pub fn note_missed(&mut self, notice: &Notice) {
        let missed = object(notice);
        if !self.changes.iter().any(|change| object(change) == missed) {
            self.missed.insert(missed);
        }
    }

    /// Queues a retry for each state that could not be delivered. Returns whether any repeat is queued.
    pub fn repeat_missed(&mut self) -> bool {
        self.repeats.append(&mut self.missed);
        !self.repeats.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use redirector_config::HookEvent::{ServiceDown, ServiceUp};

    use super::*;

    fn notice(event: HookEvent, subject: &str) -> Notice {
        Notice { event, subject: subject.to_owned(), node: "n1".to_owned(), at_ms: 0, is_repeat: false }
    }

    fn repeat(event: HookEvent, subject: &str) -> Notice {
        Notice { is_repeat: true, ..notice(event, subject) }
    }

    fn all(outbox: &mut Outbox) -> Vec<Notice> {
        std::iter::from_fn(|| outbox.pop()).collect()
    }

    #[test]
    fn changes_come_first_and_replace_the_repeat() {
        let mut outbox = Outbox::default();
        outbox.set_present(["a", "b", "c"].map(|name| notice(ServiceUp, name)).into_iter());
        let changes = [notice(ServiceDown, "b"), notice(ServiceUp, "b")];
        changes.iter().for_each(|change| outbox.push(change.clone()));
        outbox.forget(&notice(ServiceDown, "c"));
        assert_eq!(all(&mut outbox), [&changes[..], &[repeat(ServiceUp, "a")]].concat());
        outbox.set_present(["a", "d"].map(|name| notice(ServiceUp, name)).into_iter());
        assert_eq!(all(&mut outbox), [repeat(ServiceUp, "d")], "a new version brings only its new objects");
    }

    #[test]
    fn full_outbox_still_ends_with_the_present_state() {
        let mut outbox = Outbox::default();
        for _ in 0..CHANGES_MAX {
            outbox.push(notice(ServiceDown, "a"));
            outbox.push(notice(ServiceUp, "a"));
        }
        outbox.push(notice(ServiceDown, "a"));
        let delivered = all(&mut outbox);
        assert_eq!((delivered.len(), delivered.last()), (CHANGES_MAX + 1, Some(&repeat(ServiceDown, "a"))));
    }

    #[test]
    fn missed_state_is_repeated_unless_it_has_changed() {
        let mut outbox = Outbox::default();
        for name in ["a", "b"] {
            outbox.push(notice(ServiceDown, name));
            let failed = outbox.pop().unwrap();
            outbox.note_missed(&failed);
        }
        outbox.push(notice(ServiceUp, "b"));
        assert_eq!(all(&mut outbox), [notice(ServiceUp, "b")]);
        assert!(outbox.repeat_missed());
        assert_eq!(all(&mut outbox), [repeat(ServiceDown, "a")]);
        assert!(!outbox.repeat_missed());
    }
}
