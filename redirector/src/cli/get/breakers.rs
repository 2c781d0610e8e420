//! `get breakers`: the circuit breakers for the agent's dependencies. It needs the agent.

use anyhow::Result;
use redirector_base::breaker::{BreakerCounters, BreakerStatus, PastTransition};
use serde::Serialize;

use crate::api::view;
use crate::cli::output::{Format, Output, Row, ago, cell, name};
use crate::cli::target::Target;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Breakers {
    /// Show past transitions. JSON and YAML always contain them.
    #[arg(long)]
    history: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

impl Row for BreakerStatus {
    const HEADER: &'static str = "BREAKER STATE AGE FAILURES SUCCEEDED FAILED LATE SKIPPED TRIALS OPENED LAST-FAILURE";
    const WIDE: &'static str = "SUCCEEDED LATE SKIPPED TRIALS OPENED";

    fn cells(&self) -> Vec<String> {
        let failures = format!("{} of {} in {}", self.failures, self.threshold, ago(self.window_ms));
        let head = [self.name.clone(), name(self.state), ago(self.state_age_ms), failures];
        let BreakerCounters { succeeded, failed, late, skipped, trials, opened, last_failure } = &self.counters;
        let counts = [succeeded, failed, late, skipped, trials, opened].map(u64::to_string);
        head.into_iter().chain(counts).chain([cell(last_failure.as_deref())]).collect()
    }
}

/// A transition of a breaker.
#[derive(Serialize)]
struct Line<'a> {
    name: &'a str,
    #[serde(flatten)]
    past: &'a PastTransition,
}

impl Row for Line<'_> {
    const HEADER: &'static str = "BREAKER AGO FROM TO REASON";

    fn cells(&self) -> Vec<String> {
        let Self { name: breaker, past: PastTransition { ago_ms, from, to, reason: why } } = *self;
        vec![breaker.to_owned(), ago(*ago_ms), name(from), name(to), why.clone()]
    }
}

impl Breakers {
    pub(super) fn run(self) -> Result<()> {
        let breakers = self.target.view("/v1/breakers", view::breakers)?;
        if self.history && matches!(self.output.format(), Format::Table) {
            let all = breakers.iter().flat_map(|one| one.history.iter().map(|past| Line { name: &one.name, past }));
            return self.output.list(all);
        }
        self.output.list(breakers)
    }
}
