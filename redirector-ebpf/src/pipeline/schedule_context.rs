//! The part of the packet context that belongs to the [schedule stage](super::schedule).

use crate::tables::Service;

/// The state of this stage. It is in a map, so that all iterations of a search look the same to the verifier.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScheduleContext {
    /// Index of the flow's entry.
    pub(super) flow_index: u32,
    pub(super) service: Service,
    /// Backends that the search leaves out, 16 bits each.
    pub(super) excluded: u64,
    /// The pool that is searched.
    pub(super) pool: u16,
    /// The backend at which the search began, and the one that it looks at.
    pub(super) first: u16,
    pub(super) current: u16,
    pub(super) steps: u32,
    /// The best candidate so far; 0: none.
    pub(super) best: u16,
    pub(super) best_rank: Rank,
    /// The rank of `current`.
    pub(super) rank: Rank,
    /// The weight of all candidates so far.
    pub(super) total_weight: u64,
    /// Whether a backend was left out for its limit.
    pub(super) has_full_backend: bool,
}

/// How well a backend suits a new flow. The lowest rank wins.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rank {
    /// Reasons to avoid it, and then its connections relative to its weight.
    pub(super) load: u64,
    /// For equal loads: the time until its turn, and then its id.
    pub(super) turn: u64,
}

impl Rank {
    #[inline(always)]
    pub(super) fn is_below(&self, other: &Self) -> bool {
        self.load < other.load || self.load == other.load && self.turn < other.turn
    }
}
