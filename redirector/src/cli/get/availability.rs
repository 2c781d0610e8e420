//! `get availability`: the downtime of each service against a budget.

use anyhow::Result;

use super::incidents::{short_list, warn_unanswered};
use crate::api::view::{self, AvailabilityOptions, Outage, Period};
use crate::cli::output::{Output, cell, duration, time};
use crate::cli::target::NodeArgs;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Availability {
    #[command(flatten)]
    options: AvailabilityOptions,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

impl Availability {
    pub(super) fn run(self) -> Result<()> {
        let path = format!("/v1/availability?{}", serde_urlencoded::to_string(&self.options)?);
        let all: view::Availability = self.node.client()?.get(&path)?;
        warn_unanswered(&all.unanswered);
        self.output.one(&all, || self.text(&all))
    }

    fn text(&self, all: &view::Availability) -> String {
        let rows = all.services.iter().flat_map(|service| {
            [&service.day, &service.month, &service.year].map(|period| period_cells(&service.name, period))
        });
        let mut text = self.output.table_text("SERVICE PERIOD DOWN BUDGET USED UNKNOWN DETECT RECOVER INCIDENTS", rows);
        text += &format!("the budget is for {} %; days are in UTC\n", all.target_percent);
        if let ([service], Some(_)) = (&all.services[..], &self.options.service)
            && !service.outages.is_empty()
        {
            text += "\n";
            text +=
                &self.output.table_text("START DOWN DETECT INCIDENT CAUSE", service.outages.iter().map(outage_cells));
        }
        text
    }
}

fn period_cells(service: &str, period: &Period) -> Vec<String> {
    // A period that no node has observed shows a dash, since a downtime of zero would be misleading.
    let down = (period.up_ms + period.down_ms > 0).then(|| duration(period.down_ms));
    // After a short observation, the used share of the budget means nothing, unless the budget is already exceeded.
    let is_meaningful = period.up_percent.is_some() || period.down_ms > period.budget_ms;
    let used = is_meaningful.then(|| format!("{}%", (period.down_ms * 100).div_ceil(period.budget_ms.max(1))));
    let incidents: Vec<String> = period.incidents.iter().rev().map(usize::to_string).collect();
    vec![
        service.to_owned(),
        period.name.clone(),
        cell(down),
        duration(period.budget_ms),
        cell(used),
        duration(period.unknown_ms),
        cell(period.mean_detect_ms.map(duration)),
        cell(period.mean_recover_ms.map(duration)),
        short_list(&incidents),
    ]
}

fn outage_cells(outage: &Outage) -> Vec<String> {
    let down = duration(outage.down_ms) + if outage.is_open { " so far" } else { "" };
    vec![time(outage.started_at_ms), down, duration(outage.detect_ms), cell(outage.incident), outage.cause.clone()]
}
