//! Counts how much a run has checked, and how much it has excused.

use std::collections::BTreeMap;
use std::fmt;

use crate::Exemption;

/// The counts of one run or several. It prints as a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Connections that had to survive.
    checked: u64,
    /// Connections that were allowed to break, whether they did or not.
    unchecked: u64,
    exemptions: BTreeMap<Exemption, u64>,
}

impl Tally {
    /// Counts a connection that had to survive.
    pub fn check_connection(&mut self) {
        self.checked += 1;
    }

    /// Allows a connection to break that was counted by [`Self::check_connection`].
    pub fn exempt_checked_connection(&mut self, exemption: Exemption) {
        self.checked -= 1;
        self.exempt_connection(exemption);
    }

    /// Counts a connection that was allowed to break.
    pub fn exempt_connection(&mut self, exemption: Exemption) {
        self.unchecked += 1;
        self.excuse(exemption);
    }

    /// Counts anything else that a checker has accepted, such as a failed request.
    pub fn excuse(&mut self, exemption: Exemption) {
        *self.exemptions.entry(exemption).or_default() += 1;
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.checked += other.checked;
        self.unchecked += other.unchecked;
        for (exemption, count) in &other.exemptions {
            *self.exemptions.entry(*exemption).or_default() += count;
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (exemption, count) in &self.exemptions {
            writeln!(f, "{count:>9}  {:<28}  {}", exemption.name(), exemption.reason())?;
        }
        let all = self.checked + self.unchecked;
        if all == 0 {
            return write!(f, "no connections");
        }
        write!(f, "{} of {all} connections checked ({:.1} %)", self.checked, 100.0 * self.checked as f64 / all as f64)
    }
}
