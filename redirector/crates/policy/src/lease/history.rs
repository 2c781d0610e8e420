//! The history that each copy of a [standby group](super)'s replicated directory stores. It shows which of two copies
//! is newer, or that they have diverged, like DRBD's generation identifiers.
//!
//! It also names the changes that the copy may lack, so that a standby that has them sets them aside.

use serde::{Deserialize, Serialize};

use super::token::Token;

/// Maximum number of gaps in a history. Beyond it, the two oldest are merged.
const GAPS_MAX: usize = 64;

/// The replication position of a copy. A host stores its position before it acknowledges an `fsync`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Position {
    /// A random number, drawn at the first start and at each forced promotion. Other lineages are not comparable.
    pub lineage: u64,
    /// The generation: the fencing token of the last instance that wrote.
    pub token: Token,
    /// How many syncs the lineage has had.
    pub syncs: u64,
}

impl Position {
    /// Returns whether it is an earlier position of the same lineage.
    pub fn is_behind(self, other: Self) -> bool {
        self.lineage == other.lineage && (self.token, self.syncs) < (other.token, other.syncs)
    }
}

/// Why the holder's copy was chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// It was in sync, and its supervisor has run ever since.
    #[default]
    InSync,
    /// It was the newest of the copies that were compared after a restart.
    Recovered,
    /// An operator has chosen it.
    Forced,
}

/// Changes that a copy may lack: those after `kept`, and before the generation `until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Gap {
    kept: Position,
    until: Token,
}

/// The stored history of a copy. A standby takes over that of the active instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// `None` if the copy has never been part of a group.
    pub position: Option<Position>,
    /// Set during a resync. The files are a mix of two states then, and have only a part of `position`.
    pub is_inconsistent: bool,
    gaps: Vec<Gap>,
}

impl History {
    /// Begins the generation of a new holder. `random` names the lineage, if a new one begins.
    pub fn begin(&mut self, token: Token, origin: Origin, random: u64) {
        let Some(kept) = self.position.filter(|kept| origin != Origin::Forced && kept.token <= token) else {
            *self = Self { position: Some(Position { lineage: random, token, syncs: 0 }), ..Self::default() };
            return;
        };
        self.position = Some(Position { token, ..kept });

        // The disk may have been restored from an image, so a host that was not compared may have more.
        if origin == Origin::Recovered {
            self.gaps.push(Gap { kept, until: token });
        }
        if self.gaps.len() > GAPS_MAX {
            let oldest = self.gaps.remove(0);
            self.gaps[0].kept = oldest.kept;
        }
    }

    /// Returns whether this copy has every acknowledged change of another one. If not, the two have diverged.
    pub fn contains(&self, other: &Self) -> bool {
        let (Some(own), Some(other)) = (self.position, other.position) else { return false };
        let is_in_gap = self.gaps.iter().any(|gap| gap.kept.is_behind(other) && other.token < gap.until);
        own.lineage == other.lineage && other.token <= own.token && !is_in_gap
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(history: &History, token: u64, origin: Origin, syncs: u64) -> History {
        let mut next = history.clone();
        next.begin(Token(token), origin, token);
        next.position.as_mut().unwrap().syncs += syncs;
        next
    }

    #[test]
    fn only_a_successor_in_sync_contains_all_that_came_before() {
        let image = after(&History::default(), 1, Origin::Recovered, 10);
        let newest = after(&image, 1, Origin::InSync, 90);
        assert!(newest.contains(&image) && !image.contains(&after(&newest, 2, Origin::InSync, 0)));
        assert!(!newest.contains(&History::default()), "files from outside of the group");
        assert!(after(&image, 2, Origin::InSync, 0).contains(&newest), "what it lacks was never acknowledged");

        let recovered = after(&image, 2, Origin::Recovered, 500);
        assert!(recovered.contains(&image) && !recovered.contains(&newest));
        assert!(!after(&newest, 2, Origin::Forced, 0).contains(&image));
    }

    #[test]
    fn gap_is_remembered_through_many_recoveries() {
        let image = after(&History::default(), 1, Origin::Recovered, 10);
        let lost = after(&image, 1, Origin::InSync, 1);
        let last = (2..200).fold(image, |history, token| after(&history, token, Origin::Recovered, 5));
        assert!(!last.contains(&lost) && last.gaps.len() == GAPS_MAX);
    }
}
