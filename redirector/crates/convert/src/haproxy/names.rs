//! Turns HAProxy's names into those of services, pools and backends.

use std::collections::{BTreeMap, BTreeSet};

const NAME_BYTES_MAX: usize = 63;
/// Leaves room for a number.
const STEM_BYTES_MAX: usize = 50;

/// Names that must differ from each other.
#[derive(Default)]
pub(super) struct Names {
    taken: BTreeSet<String>,
    last_numbers: BTreeMap<String, usize>,
}

impl Names {
    pub(super) fn without(taken: impl Iterator<Item = String>) -> Self {
        Self { taken: taken.collect(), ..Self::default() }
    }

    /// Returns a valid and unused name that is as close to `wanted` as possible.
    pub(super) fn claim(&mut self, wanted: &str) -> String {
        let valid = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' };
        let mut name: String = wanted.chars().take(NAME_BYTES_MAX).map(valid).collect();
        let stem = name[..name.len().min(STEM_BYTES_MAX)].to_owned();
        while name.is_empty() || !self.taken.insert(name.clone()) {
            let number = self.last_numbers.entry(stem.clone()).or_insert(1);
            *number += 1;
            name = format!("{stem}-{number}");
        }
        name
    }
}
