//! Availability: the downtime of each service against a budget.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The answer of `GET /v1/availability`. All times are by the wall clock of the node that answers, in ms since 1970.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Availability {
    /// The share of time that each service should be up, in per cent.
    pub target_percent: f64,
    /// All services, by name.
    pub services: Vec<ServiceAvailability>,
    /// Nodes whose records are missing, since their agents did not answer.
    pub unanswered: Vec<String>,
}

/// The downtime of one service. Days, months and years are those of the calendar, in UTC.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[expect(missing_docs, reason = "the names say it")]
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
    /// Time in which it was down.
    pub down_ms: u64,
    /// Time that no node observed, or in which the service did not exist.
    pub unknown_ms: u64,
    /// The downtime that the target allows in the whole period.
    pub budget_ms: u64,
    /// Share of the observed time in which the service was up, in per cent. `None`: no node observed any.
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
    /// The last sign of life before it.
    pub started_at_ms: u64,
    /// Its length so far.
    pub down_ms: u64,
    /// Time until a node noticed it.
    pub detect_ms: u64,
    /// Whether the service is still down.
    pub is_open: bool,
    /// Why the service was down.
    pub cause: String,
    /// Number of its incident. `None`: the event logs do not have it any more.
    pub incident: Option<usize>,
}
