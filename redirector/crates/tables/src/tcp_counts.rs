//! The counters that the passive check reads.

use std::ops::{Add, Sub};

use serde::{Deserialize, Serialize};

/// Counted TCP packets of one path, or of several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Counts {
    /// SYNs seen for the first time.
    pub syns: u64,
    /// Repeated SYNs.
    pub retransmits: u64,
    /// Resets sent by clients.
    pub resets: u64,
}

impl Add for Counts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            syns: self.syns + other.syns,
            retransmits: self.retransmits + other.retransmits,
            resets: self.resets + other.resets,
        }
    }
}

impl Sub for Counts {
    type Output = Self;

    /// Saturates at 0, so that counters that were reset add nothing.
    fn sub(self, other: Self) -> Self {
        Self {
            syns: self.syns.saturating_sub(other.syns),
            retransmits: self.retransmits.saturating_sub(other.retransmits),
            resets: self.resets.saturating_sub(other.resets),
        }
    }
}

impl std::iter::Sum for Counts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Self::add)
    }
}
