//! Availability: the downtime of each service against a budget.

mod count;
mod intervals;

pub use count::count;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Selects the downtime to count.
#[derive(Debug)]
pub struct AvailabilityQuery {
    /// `None` selects all services.
    pub service: Option<String>,
    /// A day such as `2026-12-25`, with its month and its year. `None` is today.
    pub date: Option<String>,
    /// The share of time that a service should be up, in per cent.
    pub target: f64,
}

/// Why a query is rejected.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("the target {0} is not between 0 and 100 per cent")]
    Target(f64),
    #[error("{0:?} is not a date: write it as in 2026-12-25")]
    Date(String),
    #[error("there is no service {0}: `redirector get services` lists them")]
    UnknownService(String),
}

/// The response of `GET /v1/availability`. All times are by the wall clock of the node that responds, in ms since 1970.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Availability {
    /// The share of time that each service should be up, in per cent.
    pub target_percent: f64,
    /// All services, by name.
    pub services: Vec<ServiceAvailability>,
    /// Nodes whose records are missing, since their agents did not respond.
    pub unanswered: Vec<String>,
}

/// The downtime of one service. Days, months and years are those of the calendar, in UTC.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceAvailability {
    pub name: String,
    pub day: Period,
    pub month: Period,
    pub year: Period,
    /// The outages of that year, the oldest first.
    pub outages: Vec<Outage>,
}

/// A day, month or year. Up, down and unknown add up to the part of it that has passed.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Period {
    /// Such as `2026-12-25`, `2026-12` or `2026`.
    pub name: String,
    /// Time in which a node saw the service up.
    pub up_ms: u64,
    /// Time in which it was down, or all nodes were off.
    pub down_ms: u64,
    /// Time that no node observed, or in which the service did not exist.
    pub unknown_ms: u64,
    /// The downtime that the target allows in the whole period.
    pub budget_ms: u64,
    /// Share of the observed time in which the service was up, in per cent. `None`: the nodes have observed less than
    /// a twelfth of the period.
    pub up_percent: Option<f64>,
    /// Mean time from the start of an outage until a node noticed it.
    pub mean_detect_ms: Option<u64>,
    /// Mean length of the outages that are over.
    pub mean_recover_ms: Option<u64>,
    /// Numbers of the incidents that caused the downtime.
    pub incidents: Vec<usize>,
}

/// A time in which a service was down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Outage {
    /// When the service was last seen up before it.
    pub started_at_ms: u64,
    /// Its length so far.
    pub down_ms: u64,
    /// Time until a node noticed it.
    pub detect_ms: u64,
    /// Whether the service is still down.
    pub is_open: bool,
    /// Why the service was down.
    pub cause: String,
    /// Number of its incident. `None`: the incident log does not have it any more.
    pub incident: Option<usize>,
}
