//! The results of a run: their file, and how they are shown.
//!
//! Every measurement gives a list of rows, which are JSON objects. [`answers`] makes a table of each list, for the
//! [`screen`] and the [`page`].

mod answers;
mod chart;
mod fields;
mod page;
mod screen;
mod table;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
pub(super) use page::{check_readme, publish};
pub(super) use screen::Screen;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use xtask::user;

use super::run::Run;

/// The results of one run.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Results {
    pub(super) run: Run,
    /// The rows of each measurement, by its name.
    measurements: BTreeMap<String, Vec<Value>>,
}

impl Results {
    pub(super) fn new(run: Run) -> Self {
        Self { run, measurements: BTreeMap::new() }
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

    /// Returns the rows of a measurement that have figures.
    fn rows(&self, name: &str) -> Vec<&Value> {
        self.measurements.get(name).into_iter().flatten().filter(|row| row["not_measured"].is_null()).collect()
    }

    /// Returns a sentence for each reason why rows are missing, and for each measurement that lost traffic.
    fn caveats(&self) -> Vec<String> {
        let mut reasons: Vec<&str> =
            self.measurements.values().flatten().filter_map(|row| row["not_measured"].as_str()).collect();
        reasons.sort_unstable();
        reasons.dedup();
        let mut caveats: Vec<String> = reasons.iter().map(|reason| format!("Not measured: {reason}.")).collect();

        for (name, field, what) in [("nic", "faults", "Frames lost or wrong"), ("compare", "failed", "Failed requests")]
        {
            let count: f64 = self.rows(name).iter().filter_map(|row| fields::figure(row, field)).sum();
            if count > 0.0 {
                caveats.push(format!("{what} in `{name}`: {}.", fields::number(count)));
            }
        }
        caveats
    }
}

fn read_json<T: DeserializeOwned>(file: &Path) -> Result<T> {
    let text = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("{} has no results of `cargo xtask bench`", file.display()))
}

#[cfg(test)]
mod tests;
