//! Results of the faults, and their summaries.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Profile;
use super::scenario::Scenario;
use crate::bench::name_of;
use crate::bench::percentiles::Percentiles;
use crate::traffic::{LongReport, StreamReport};

/// Results of one fault.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Kill {
    pub(super) node: String,
    /// Time from the fault to the first reply after the longest gap, which the new owner's first packet caused. `None`
    /// if no gap was longer than the normal interval of replies.
    pub(super) first_ms: Option<f64>,
    /// The stream from before the fault until replies came again.
    pub(super) during: StreamReport,
    /// The stream while the cluster healed.
    pub(super) returned: StreamReport,
    pub(super) long: LongReport,
}

/// Summary of all runs of a fault.
#[derive(Debug, Serialize)]
pub(super) struct Outcome {
    fault: String,
    profile: String,
    kills: usize,
    gap_ms: Percentiles,
    lost: Percentiles,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_ms: Option<Percentiles>,
    connections: u64,
    broken_connections: u64,
    wait_ms: Percentiles,
    moved: u64,
    duplicated: u64,
    reordered: u64,
    return_gap_ms: Percentiles,
    return_lost: Percentiles,
    lateness_ms_max: f64,
    steal_pct: f64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    targets: BTreeMap<&'static str, f64>,
    each: Vec<Kill>,
}

impl Outcome {
    pub(super) fn of(scenario: Scenario, profile: Profile, each: Vec<Kill>) -> Self {
        let sum = |of: fn(&Kill) -> u64| each.iter().map(of).sum();
        let counts = |of: fn(&Kill) -> u64| Percentiles::of(each.iter().map(|kill| of(kill) as f64));
        let times_ms = |us: fn(&Kill) -> u64| Percentiles::of(each.iter().map(|kill| us(kill) as f64 / 1e3));
        let first: Vec<f64> = each.iter().filter_map(|kill| kill.first_ms).collect();
        Self {
            fault: name_of(scenario),
            profile: name_of(profile),
            kills: each.len(),
            gap_ms: times_ms(|kill| kill.during.gap_max_us),
            lost: counts(|kill| kill.during.lost),
            first_ms: if first.is_empty() { None } else { Some(Percentiles::of(first)) },
            connections: sum(|kill| kill.long.opened),
            broken_connections: sum(|kill| kill.long.broken),
            wait_ms: times_ms(|kill| kill.long.wait_max_us),
            moved: sum(|kill| kill.during.moved),
            duplicated: sum(|kill| kill.during.duplicated),
            reordered: sum(|kill| kill.during.reordered),
            return_gap_ms: times_ms(|kill| kill.returned.gap_max_us),
            return_lost: counts(|kill| kill.returned.lost),
            lateness_ms_max: times_ms(|kill| kill.during.lateness_max_us).max,
            steal_pct: each.iter().map(|kill| kill.during.steal_pct).sum::<f64>() / each.len().max(1) as f64,
            targets: scenario.targets().iter().copied().collect(),
            each,
        }
    }
}
