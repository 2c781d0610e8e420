//! Which heartbeat keys are in use. A key is rotated in three steps, and each waits until all nodes have taken the one
//! before. So every node accepts the keys that the others use.

use serde::{Deserialize, Serialize};

use super::{CommandError, LogIndex};
use crate::access::KeyHash;

/// The public inputs of a heartbeat key. Each node adds its secrets, so the Raft log contains no key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeySeed {
    /// A random number that makes each key different.
    pub salt: u128,
    /// The CA whose private key is mixed into the heartbeat key. A node that was removed before this CA existed cannot
    /// derive it.
    pub ca: Option<KeyHash>,
}

/// The keys that authenticate heartbeats, and packets that nodes forward across routers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HeartbeatKeys {
    /// The key that nodes send with.
    pub current: KeySeed,
    /// A new key, which nodes accept already.
    pub next: Option<KeySeed>,
    /// The key before, which nodes still accept.
    pub previous: Option<KeySeed>,
    /// Log index of the last step.
    pub since: LogIndex,
}

impl HeartbeatKeys {
    /// Returns whether the key is being rotated.
    pub(crate) fn is_changing(&self) -> bool {
        self.next.is_some() || self.previous.is_some()
    }

    /// Returns the seeds of all accepted keys. The first one is that of the key in use.
    pub fn seeds(&self) -> impl Iterator<Item = KeySeed> {
        std::iter::once(self.current).chain(self.next).chain(self.previous)
    }

    /// Returns the same keys for the first state of a cluster, whose log has other indexes.
    pub fn in_new_cluster(self) -> Self {
        Self { since: if self.is_changing() { LogIndex::FIRST } else { LogIndex::NONE }, ..self }
    }

    pub(super) fn rotate(&mut self, seed: KeySeed, index: LogIndex) {
        self.next = Some(seed);
        self.since = index;
    }

    /// Takes the next step: uses the new key, then forgets the old one.
    pub(super) fn advance(&mut self, since: LogIndex, index: LogIndex) -> Result<(), CommandError> {
        if self.since != since || !self.is_changing() {
            return Err(CommandError::Outdated);
        }
        self.previous = self.next.take().map(|next| std::mem::replace(&mut self.current, next));
        self.since = index;
        Ok(())
    }
}
