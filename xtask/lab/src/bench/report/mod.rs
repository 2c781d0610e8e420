//! The results of a run: their file, their targets, and how they are shown.
//!
//! Every measurement gives a list of rows: objects with key fields, which identify the row, and figures. [`shape`]
//! lists these fields. [`overview`] and [`nic`] answer the three questions from them, for the [`screen`] and
//! the [`page`].

mod compare;
mod nic;
mod overview;
mod page;
mod plot;
mod screen;
pub(super) mod shape;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
pub(super) use overview::{FLOWS, PACKETS};
pub(super) use page::{RESULTS, check_readme, publish};
pub(super) use screen::Screen;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shape::{Figure, Shape, number};
use xtask::user;

use super::run::Run;

/// The results of one run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Results {
    pub(super) run: Run,
    /// The run of each measurement that this run has not repeated.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    earlier_runs: BTreeMap<String, Run>,
    /// The rows of each measurement, by its name.
    measurements: BTreeMap<String, Vec<Value>>,
}

/// A measured figure with a target.
struct Target {
    shape: &'static Shape,
    row: String,
    figure: &'static Figure,
    value: f64,
    limit: f64,
}

impl Target {
    fn is_met(&self) -> bool {
        self.figure.meets(self.value, self.limit)
    }

    fn wanted(&self) -> String {
        format!("{} {}", if self.figure.more_is_better { '≥' } else { '≤' }, number(self.limit))
    }
}

impl Display for Target {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} {}, target {}", self.row, self.figure.label, number(self.value), self.wanted())
    }
}

impl Results {
    pub(super) fn new(run: Run) -> Self {
        Self { run, ..Self::default() }
    }

    /// Adds the measurements that only `earlier` has.
    pub(super) fn complete_from(&mut self, earlier: Self) {
        for (name, rows) in &earlier.measurements {
            if !self.measurements.contains_key(name) {
                self.earlier_runs.insert(name.clone(), earlier.run_of(name).clone());
                self.measurements.insert(name.clone(), rows.clone());
            }
        }
    }

    fn run_of(&self, name: &str) -> &Run {
        self.earlier_runs.get(name).unwrap_or(&self.run)
    }

    /// Reads a file that [`Results::write`] has written.
    pub(super) fn read(file: &Path) -> Result<Self> {
        read_json(file)
    }

    pub(super) fn write(&self, file: &Path) -> Result<()> {
        user::write(file, &(serde_json::to_string_pretty(self)? + "\n"))
    }

    /// Adds the rows that a measurement has written to a file.
    pub(super) fn add(&mut self, name: &str, file: &Path) -> Result<()> {
        self.measurements.insert(name.to_owned(), read_json(file)?);
        Ok(())
    }

    /// Prints the changes since an earlier run, and returns how many figures got worse.
    pub(super) fn compare(&self, before: &Self) -> usize {
        let changes = compare::changes(self, before);
        compare::show(&changes);
        for (measurement, row) in compare::missing(self, before) {
            println!("  only in the earlier run: {measurement}, {row}");
        }
        changes.iter().filter(|change| change.verdict == compare::Verdict::Worse).count()
    }

    fn rows(&self, name: &str) -> &[Value] {
        self.measurements.get(name).map_or(&[], Vec::as_slice)
    }

    fn targets(&self) -> Vec<Target> {
        let mut targets = Vec::new();
        for shape in shape::ALL {
            for row in self.rows(shape.name) {
                targets.extend(shape.figures.iter().filter_map(|figure| {
                    let value = shape::figure(row, figure.path)?;
                    Some(Target { shape, row: shape.label(row), figure, value, limit: figure.target(row)? })
                }));
            }
        }
        targets
    }

    /// Returns the reasons why rows of a measurement are missing.
    fn not_measured(&self, name: &str) -> BTreeSet<&str> {
        self.rows(name).iter().filter_map(|row| row["not_measured"].as_str()).collect()
    }
}

fn read_json<T: DeserializeOwned>(file: &Path) -> Result<T> {
    let text = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("{} has no results of `cargo xtask bench`", file.display()))
}

#[cfg(test)]
mod tests;
