//! Evaluates what clients and `status` see during a case. No I/O.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::case::Case;
use super::expectation::Expectation;
use crate::chaos::site::Status;

/// The site at one moment of a case.
pub(super) struct Sample {
    pub(super) are_clients_served: bool,
    /// Time from the fault to the last failed request. `None` if none has failed.
    pub(super) outage: Option<Duration>,
    /// What each node says.
    pub(super) statuses: Vec<Status>,
    /// How often a node has acquired a VIP since the fault.
    pub(super) takeovers: usize,
}

impl Sample {
    /// Returns the first violated rule as an error.
    pub(super) fn evaluate(&self, case: &Case, expectation: Expectation) -> Result<()> {
        ensure!(!self.statuses.is_empty(), "`status` fails on all nodes");
        match expectation {
            Expectation::NoEffect => {
                ensure!(self.are_clients_served, "a harmless change lets clients fail");
                ensure!(self.takeovers == 0, "a harmless change moves a VIP");
                if let Some(problem) = self.statuses.iter().flat_map(|status| &status.problems).next() {
                    bail!("a harmless change is reported: {}", problem.cause);
                }
            }
            Expectation::Recovery => ensure!(self.are_clients_served, "clients do not recover"),
            Expectation::Report => {
                let is_reported = self.statuses.iter().all(|status| !status.problems.is_empty());
                ensure!(self.are_clients_served || is_reported, "`status` says that all is well");
            }
            Expectation::Unobservable => {}
        }
        for Status { node, problems, .. } in &self.statuses {
            for problem in problems {
                if let Some(host) = problem.wrongly_blamed(|host| case.involves(host)) {
                    bail!("{node} blames the healthy {host}: {}: {}", problem.kind, problem.cause);
                }
            }
        }
        Ok(())
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.outage {
            _ if !self.are_clients_served => write!(f, "clients fail")?,
            Some(outage) => write!(f, "served after {:.1} s", outage.as_secs_f64())?,
            None => write!(f, "served")?,
        }
        let problems = self.statuses.iter().flat_map(|status| &status.problems);
        let names: BTreeSet<String> = problems.map(|problem| format!("{} {}", problem.kind, problem.subject)).collect();
        names.iter().try_for_each(|name| write!(f, "; {name}"))
    }
}
