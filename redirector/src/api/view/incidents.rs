//! The views of incidents (one timeline per fault) and availability. Both merge the event logs of all nodes.

use redirector_agent::history::cluster_history;
use redirector_status::history::ClusterHistory;
use redirector_status::history::availability::{self, Availability, AvailabilityQuery, QueryError};
use redirector_status::history::incidents::{self, Incidents};
use serde::{Deserialize, Serialize};
use utoipa::IntoParams;

use super::Source;
use crate::api::Problem;

/// Five nines: 5 minutes and 15 seconds a year.
const TARGET_PERCENT: f64 = 99.999;

// Arguments of the command, and parameters of the route.
#[derive(Clone, Debug, Serialize, Deserialize, IntoParams, clap::Args)]
#[serde(default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct AvailabilityOptions {
    /// Show only this service, with each of its outages.
    pub(crate) service: Option<String>,
    /// Show this day, its month and its year instead of today's, as in 2026-12-25.
    #[arg(long)]
    pub(crate) date: Option<String>,
    /// The share of time that a service should be up. The rest is the budget.
    #[arg(long, value_name = "PERCENT", default_value_t = TARGET_PERCENT)]
    pub(crate) target: f64,
}

impl Default for AvailabilityOptions {
    fn default() -> Self {
        Self { service: None, date: None, target: TARGET_PERCENT }
    }
}

/// Returns the downtime by the records of all nodes that respond. It needs the agent.
pub(crate) fn availability(source: &dyn Source, options: &AvailabilityOptions) -> Result<Availability, Problem> {
    let history = collect(source)?;
    let AvailabilityOptions { service, date, target } = options.clone();
    let query = AvailabilityQuery { service, date, target };
    availability::count(&history, &incidents::find(&history), &query).map_err(|error| match error {
        QueryError::UnknownService(_) => Problem::not_found(error.to_string()),
        QueryError::Target(_) | QueryError::Date(_) => Problem::bad_request(error.to_string()),
    })
}

/// Returns the incidents by the records of all nodes that respond. It needs the agent.
pub(crate) fn incidents(source: &dyn Source) -> Result<Incidents, Problem> {
    let history = collect(source)?;
    Ok(Incidents { incidents: incidents::find(&history), unanswered: history.unanswered })
}

/// Asks all nodes.
fn collect(source: &dyn Source) -> Result<ClusterHistory, Problem> {
    let clocks = source.ask_peers()?;
    let peers = source.ask_peers()?;
    Ok(cluster_history(source.status()?, &clocks, peers))
}
