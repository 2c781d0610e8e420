//! Compares results with those of an earlier run.

use serde_json::Value;

use super::Results;
use super::shape::{self, Figure, Shape};

#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) measurement: &'static str,
    pub(super) row: String,
    pub(super) figure: &'static str,
    pub(super) before: f64,
    pub(super) now: f64,
    pub(super) verdict: Verdict,
}

/// What a change means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Worse,
    Better,
    Noise,
}

impl Change {
    pub(super) fn is_worse(&self) -> bool {
        self.verdict == Verdict::Worse
    }
}

/// Returns all figures that both runs have.
pub(super) fn changes(now: &Results, before: &Results) -> Vec<Change> {
    let mut changes = Vec::new();
    for shape in shape::ALL {
        for row in now.rows(shape.name) {
            let Some(old) = before.rows(shape.name).iter().find(|old| shape.is_same(row, old)) else { continue };
            changes.extend(shape.figures.iter().filter_map(|figure| {
                let now = shape::figure(row, figure.path)?;
                let before = shape::figure(old, figure.path)?;
                let meets = |value| figure.target(row).is_none_or(|target| figure.meets(value, target));
                let now_missed = meets(before) && !meets(now);
                change(shape, shape.label(row), figure, before, now, now_missed)
            }));
        }
    }
    changes
}

/// Returns rows that only the earlier run has, as pairs of measurement and row. Ignores measurements that this run does
/// not have.
pub(super) fn missing(now: &Results, before: &Results) -> Vec<(&'static str, String)> {
    let measured = shape::ALL.iter().filter(|shape| !now.rows(shape.name).is_empty());
    measured
        .flat_map(|shape| {
            let ran = |row: &&Value| row.get("not_measured").is_none();
            let is_missing =
                move |old: &&Value| !now.rows(shape.name).iter().filter(ran).any(|row| shape.is_same(row, old));
            before.rows(shape.name).iter().filter(ran).filter(is_missing).map(|old| (shape.name, shape.label(old)))
        })
        .collect()
}

/// Classifies a change. `now_missed`: the earlier run met the target and this one does not. From an earlier value of 0,
/// that is never noise.
fn change(shape: &Shape, row: String, figure: &Figure, before: f64, now: f64, now_missed: bool) -> Option<Change> {
    let (part, least) = figure.noise?;
    let difference = now - before;
    let verdict = if now_missed && before == 0.0 {
        Verdict::Worse
    } else if difference.abs() <= least || difference.abs() <= part * before.abs() {
        Verdict::Noise
    } else if (difference > 0.0) == figure.more_is_better {
        Verdict::Better
    } else {
        Verdict::Worse
    };
    Some(Change { measurement: shape.name, row, figure: figure.label, before, now, verdict })
}

/// Prints all changes except noise, and the number of each kind.
pub(super) fn show(changes: &[Change]) {
    let count = |verdict| changes.iter().filter(|change| change.verdict == verdict).count();
    println!("\ncomparison with the earlier run: {} figures", changes.len());
    for (verdict, word) in [(Verdict::Worse, "worse"), (Verdict::Better, "better")] {
        for Change { measurement, row, figure, before, now, .. } in changes.iter().filter(|one| one.verdict == verdict)
        {
            let from = shape::number(*before);
            let to = shape::number(*now);
            println!("  {word:<6} {measurement}, {row}: {figure} from {from} to {to}");
        }
    }
    let [worse, better, same] = [Verdict::Worse, Verdict::Better, Verdict::Noise].map(count);
    println!("  {worse} worse, {better} better, {same} within their noise");
}
