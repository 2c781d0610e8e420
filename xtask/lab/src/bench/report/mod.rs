//! Writes results to files, compares them with an earlier run, and draws a page with plots.
//!
//! Every measurement gives a list of rows: objects with key fields, which identify the row, and figures. [`shape`]
//! lists these fields. Besides it, only plots and summary depend on the measurement.

mod compare;
mod page;
mod plot;
mod plots;
mod shape;
mod summary;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use shape::Shape;
pub(super) use summary::Summary;
use xtask::user;

use super::rows::ROUNDS_MIN;

/// The rows of each measurement by its name, and the description of the run under [`RUN`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Results(BTreeMap<String, Vec<Value>>);

/// Key of the description of the run.
const RUN: &str = "run";

/// A target, and whether it was met.
#[derive(Clone, Debug, PartialEq)]
struct Target {
    row: String,
    figure: &'static str,
    value: f64,
    target: f64,
    met: bool,
    /// Number of values behind the figure, if there are too few to call the target met.
    few: Option<u64>,
}

/// Result for a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Met,
    Missed,
    TooFew,
}

impl Verdict {
    fn word(self) -> &'static str {
        match self {
            Self::Met => "met",
            Self::Missed => "missed",
            Self::TooFew => "too few values",
        }
    }
}

impl Target {
    fn verdict(&self) -> Verdict {
        match (self.few, self.met) {
            (Some(_), true) => Verdict::TooFew,
            (None, true) => Verdict::Met,
            (_, false) => Verdict::Missed,
        }
    }

    fn is_met_by(&self, value: f64, more_is_better: bool) -> bool {
        if more_is_better { value >= self.target } else { value <= self.target }
    }
}

/// Minimum number of values for a verdict on a 99th percentile. With fewer, it is just their maximum.
const MIN_VALUES: u64 = 20;

impl Results {
    /// Reads results from a file. If it contains a list, `only` names its measurement.
    pub(super) fn of(file: &Path, only: Option<&str>) -> Result<Self> {
        Self(only.map(|name| (name.to_owned(), Vec::new())).into_iter().collect()).earlier(file)
    }

    /// Adds a description of the run: machine, date and command.
    pub(super) fn describe(&mut self, run: &str) {
        self.0.insert(RUN.to_owned(), vec![json!({ "told": run })]);
    }

    /// Returns the description of the run, if there is one.
    fn run(&self) -> Option<&str> {
        self.0.get(RUN)?.first()?.get("told")?.as_str()
    }

    /// Returns the measurements without the description of the run.
    fn measured(&self) -> impl Iterator<Item = (&String, &Vec<Value>)> {
        self.0.iter().filter(|(name, _)| *name != RUN)
    }

    /// Adds the rows that a measurement has written to a file.
    pub(super) fn read(&mut self, name: &str, file: &Path) -> Result<()> {
        let rows = rows(&text(file)?).with_context(|| format!("{} is not a list of rows", file.display()))?;
        self.0.insert(name.to_owned(), rows);
        Ok(())
    }

    /// Writes the list of a single measurement, or an object with several.
    pub(super) fn write(&self, file: &Path) -> Result<()> {
        let text = match self.measured().next() {
            Some((_, rows)) if self.measured().count() == 1 => serde_json::to_string_pretty(rows)?,
            _ => serde_json::to_string_pretty(&self.0)?,
        };
        user::write(file, &(text + "\n"))
    }

    /// Reads the results of an earlier run. If the file contains a list, its measurement is the only one of these
    /// results.
    fn earlier(&self, file: &Path) -> Result<Self> {
        let value = text(file)?;
        let invalid = || format!("{} contains no results of this command", file.display());
        if value.is_array() {
            let one = || format!("{} is a list: name the measurement that it belongs to", file.display());
            ensure!(self.measured().count() == 1, one());
            let rows = rows(&value).with_context(invalid)?;
            return Ok(Self(self.measured().map(|(name, _)| (name.clone(), rows.clone())).collect()));
        }
        let by_name = value.as_object().with_context(invalid)?.iter();
        let results = by_name.map(|(name, value)| Some((name.clone(), rows(value)?))).collect::<Option<_>>();
        Ok(Self(results.with_context(invalid)?))
    }

    /// Prints the changes since an earlier run, and returns how many figures got worse.
    pub(super) fn compare(&self, file: &Path) -> Result<usize> {
        let before = self.earlier(file)?;
        let changes = compare::changes(self, &before);
        compare::show(&changes);
        for (measurement, row) in compare::missing(self, &before) {
            println!("  only in the earlier run: {measurement}, {row}");
        }
        Ok(changes.iter().filter(|change| change.is_worse()).count())
    }

    /// Writes a self-contained HTML page.
    pub(super) fn page(&self, file: &Path) -> Result<()> {
        user::write(file, &page::page(self)?)
    }

    pub(super) fn plots(&self, directory: &Path) -> Result<()> {
        user::with_file_rights(|| fs::create_dir_all(directory))
            .with_context(|| format!("cannot make {}", directory.display()))?;
        for plot in plots::all(self)? {
            let file = directory.join(format!("{}.svg", plot.name));
            user::write(&file, &(plot.svg + "\n"))?;
        }
        Ok(())
    }

    /// Describes the method of a measurement, and how it differs from a real network.
    pub(super) fn how(name: &str) -> Option<&'static str> {
        shape::ALL.iter().find(|shape| shape.name == name).map(|shape| shape.how)
    }

    fn rows(&self, name: &str) -> &[Value] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    fn targets(&self) -> Vec<(&'static str, Target)> {
        let known = shape::ALL.iter();
        known.flat_map(|shape| self.rows(shape.name).iter().flat_map(|row| targets(shape, row))).collect()
    }
}

/// Returns the targets of a row: the field `targets` by figure, or `target` for the shape's main figure.
fn targets(shape: &'static Shape, row: &Value) -> Vec<(&'static str, Target)> {
    let target = |(at, figure): (usize, &'static shape::Figure)| {
        let by_name = || row.get("targets")?.get(figure.path)?.as_f64();
        let only = || if at == shape.target { row.get("target")?.as_f64() } else { None };
        let value = shape::figure(row, figure.path)?;
        let target = by_name().or_else(only)?;
        let count = row.get("kills").or_else(|| row.get("samples")).and_then(Value::as_u64);
        let least = if figure.path.ends_with(".p99") { MIN_VALUES } else { ROUNDS_MIN as u64 };
        let few = count.filter(|count| *count < least);
        let mut one = Target { row: shape.label(row), figure: figure.label, value, target, met: false, few };
        one.met = one.is_met_by(value, figure.more_is_better);
        Some((shape.name, one))
    };
    shape.figures.iter().enumerate().filter_map(target).collect()
}

fn text(file: &Path) -> Result<Value> {
    let text = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("{} is not JSON", file.display()))
}

fn rows(value: &Value) -> Option<Vec<Value>> {
    value.as_array().filter(|rows| rows.iter().all(Value::is_object)).cloned()
}

#[cfg(test)]
mod tests;
