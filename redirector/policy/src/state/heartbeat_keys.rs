//! Which heartbeat keys are in use. A key is rotated in three steps, and each waits until all nodes have taken the one
//! before. So every node accepts the keys that the others use.

use serde::{Deserialize, Serialize};

use super::command::CommandError;
use crate::state::LogIndex;

/// Salts of the heartbeat keys. Each node derives the keys from the cluster's key and a salt, so the Raft log contains no
/// key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HeartbeatKeys {
    /// The key that nodes send with.
    pub current: u128,
    /// A new key, which nodes accept already.
    pub next: Option<u128>,
    /// The key before, which nodes still accept.
    pub previous: Option<u128>,
    /// Log index of the last step.
    pub since: LogIndex,
}

impl HeartbeatKeys {
    /// Returns whether the key is being rotated.
    pub fn is_changing(&self) -> bool {
        self.next.is_some() || self.previous.is_some()
    }

    /// Returns the salts of all accepted keys. The first one is that of the key in use.
    pub fn salts(&self) -> impl Iterator<Item = u128> {
        std::iter::once(self.current).chain(self.next).chain(self.previous)
    }

    /// Returns the same keys for the first state of a cluster, whose log has other indexes.
    pub fn in_new_cluster(self) -> Self {
        Self { since: if self.is_changing() { LogIndex::FIRST } else { LogIndex::NONE }, ..self }
    }

    pub(super) fn rotate(&mut self, salt: u128, index: LogIndex) -> Result<(), CommandError> {
        if self.is_changing() {
            return Err(CommandError::KeyIsChanging);
        }
        (self.next, self.since) = (Some(salt), index);
        Ok(())
    }

    /// Takes the next step: uses the new key, then forgets the old one.
    pub(super) fn advance(&mut self, since: LogIndex, index: LogIndex) -> Result<(), CommandError> {
        if self.since != since || !self.is_changing() {
            return Err(CommandError::OutOfTurn);
        }
        self.previous = self.next.take().map(|next| std::mem::replace(&mut self.current, next));
        self.since = index;
        Ok(())
    }
}
