//! Prints and counts the verdicts of a run.

use std::fmt::Display;

use anyhow::{Result, ensure};
use promises::Tally;
use xtask::step;

use super::verdict::Verdict;
use crate::testbed::Lab;

#[derive(Default)]
pub(super) struct Results {
    episodes: usize,
    void: usize,
    /// A report of each failed episode.
    reports: Vec<String>,
    tally: Tally,
}

/// Where an episode has run.
pub(super) struct Origin<'a> {
    pub(super) lab: &'a Lab,
    /// The beginning of the path for the logs, within the target directory.
    pub(super) logs: String,
    /// The arguments of `cargo xtask` that run it again.
    pub(super) replay: String,
}

impl Results {
    /// Prints the outcome of an episode, and saves the logs of a failed one. An error is a failure, whatever the timer did.
    pub(super) fn record(&mut self, origin: &Origin, name: impl Display, outcome: Result<Verdict>) -> Result<()> {
        let Some(failures) = self.count(&name, outcome) else { return Ok(()) };
        let logs = step::target().join(format!("{}-{}", origin.logs, self.episodes));
        origin.lab.save_logs(&logs)?;
        let logs = logs.display();
        self.reports.push(format!("{name}\n  {failures}\n  logs: {logs}\n  replay: cargo xtask {}", origin.replay));
        Ok(())
    }

    /// Returns the failures, if there are any.
    fn count(&mut self, name: impl Display, outcome: Result<Verdict>) -> Option<String> {
        self.episodes += 1;
        let Verdict { summary, mut failures, astray, stall, tally } =
            outcome.unwrap_or_else(|error| Verdict { failures: vec![format!("{error:#}")], ..Verdict::default() });
        let summary = summary.join("; ");
        if let Some(stall) = stall.filter(|_| astray.is_empty()) {
            self.void += 1;
            println!("void    {name}: the lab's timer has stalled for {stall:.1?}");
            return None;
        }
        self.tally.add(&tally);
        failures.extend(astray);
        if failures.is_empty() {
            println!("ok      {name}: {summary}");
            return None;
        }
        println!("FAILED  {name}: {summary}\n        {}", failures.join("\n        "));
        Some(failures.join("\n  "))
    }

    /// Prints the totals. Fails if an episode has, or if all are void.
    pub(super) fn conclude(self) -> Result<()> {
        let Self { episodes, void, reports, tally } = self;
        if tally != Tally::default() {
            println!("{tally}");
        }
        reports.iter().for_each(|report| println!("\n{report}"));
        println!("{episodes} episodes, {void} void, {} failed", reports.len());
        ensure!(reports.is_empty(), "failed episodes: {}", reports.len());
        ensure!(void < episodes, "inconclusive: the machine has stalled in every episode");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn stall_excuses_all_but_data_astray_and_checks_nothing() {
        let stalled = || Verdict { stall: Some(Duration::from_secs(1)), ..Verdict::default() };
        let mut results = Results::default();
        assert!(results.count("a", Ok(Verdict { failures: vec!["lost".into()], ..stalled() })).is_none());
        assert!(results.conclude().unwrap_err().to_string().starts_with("inconclusive: "));

        let mut results = Results::default();
        assert!(results.count("a", Ok(Verdict { astray: vec!["astray".into()], ..stalled() })).is_some());
    }
}
