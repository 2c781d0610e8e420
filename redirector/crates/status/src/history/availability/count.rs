//! Counts the downtime of each service from the outage logs of all nodes.
//!
//! | at some time | the service counts as |
//! |---|---|
//! | a node has recorded that its VIP had no holder, and no other node had taken it yet | down |
//! | else: a node saw it up | up: a node that is isolated finds all backends dead |
//! | else: a node saw it down | down |
//! | else: no node had a data plane | down |
//! | else | unknown |

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use redirector_types::node::NodeId;

use super::intervals::Intervals;
use super::{Availability, AvailabilityQuery, Outage, Period, QueryError, ServiceAvailability};
use crate::history::incidents::{FaultKind, Incident};
use crate::history::{ClusterHistory, OffTime, OutageCause, PlacedHistory, RecordedOutage};

const DAY_MS: u64 = 86_400_000;

/// A period gets a percentage only once a twelfth of it is observed: a month of a year, two hours of a day.
const PARTS_OF_A_PERIOD: u64 = 12;

/// How far the times of an outage and of its incident may differ, in ms.
const SLACK_MS: u64 = 2000;

/// How far the times may differ at which two nodes have last heard the same holder, in ms.
const LAST_SEEN_TOLERANCE_MS: u64 = 2000;

/// A day, month or year: its name, and its time.
type CalendarPeriod = (String, Range<u64>);

/// The outage log of one node, by this node's wall clock.
struct NodeRecords<'a> {
    node: &'a PlacedHistory,
    observed: Intervals,
    /// By service.
    outages: HashMap<&'a str, Vec<(Range<u64>, &'a RecordedOutage)>>,
}

impl<'a> NodeRecords<'a> {
    fn of(node: &'a PlacedHistory) -> Self {
        let outage_log = &node.history.outage_log;
        let mut outages: HashMap<&str, Vec<_>> = HashMap::new();
        for outage in &outage_log.outages {
            for service in &outage.services {
                outages.entry(service).or_default().push((node.place_range(outage.start, outage.length_ms), outage));
            }
        }
        let observed = outage_log.spans.iter().map(|span| node.place_range(span.start, span.length_ms)).collect();
        Self { node, observed, outages }
    }

    fn outages_of(&self, service: &str) -> &[(Range<u64>, &'a RecordedOutage)] {
        self.outages.get(service).map_or(&[], Vec::as_slice)
    }

    fn down_times(&self, service: &str, cause: OutageCause, now_ms: u64) -> impl Iterator<Item = Range<u64>> {
        let outages = self.outages_of(service).iter().filter(move |(_, outage)| outage.cause == cause);
        outages.map(move |(time, _)| time.start..time.end.min(now_ms))
    }
}

/// Returns the availability of the services that this node knows.
pub fn count(
    history: &ClusterHistory,
    incidents: &[Incident],
    options: &AvailabilityQuery,
) -> Result<Availability, QueryError> {
    let target_percent = options.target;
    if !(target_percent > 0.0 && target_percent < 100.0) {
        return Err(QueryError::Target(target_percent));
    }
    let date = options.date.clone().unwrap_or_else(|| date_of(history.now_ms));
    let Some(periods) = calendar(&date) else {
        return Err(QueryError::Date(date));
    };
    let mut names: BTreeSet<&String> =
        history.nodes.iter().flat_map(|node| node.history.outage_log.services.keys()).collect();
    if let Some(wanted) = &options.service {
        names.retain(|name| *name == wanted);
        if names.is_empty() {
            return Err(QueryError::UnknownService(wanted.clone()));
        }
    }
    let records: Vec<NodeRecords<'_>> = history.nodes.iter().map(NodeRecords::of).collect();
    let all_off = all_nodes_off(history);
    let [_, _, (_, whole_year)] = &periods;

    let mut services = Vec::new();
    for name in names {
        let (up, down) = up_and_down(name, &records, &all_off, history.now_ms);
        let times = down.ranges().filter(|time| time.start < whole_year.end && time.end > whole_year.start);
        let outages: Vec<Outage> = times.map(|time| outage(name, time, &records, &all_off, incidents)).collect();
        let [day, month, year] =
            periods.clone().map(|period| sum_up(period, [&up, &down], &outages, history.now_ms, target_percent));
        services.push(ServiceAvailability { name: name.clone(), day, month, year, outages });
    }
    Ok(Availability { target_percent, services, unanswered: history.unanswered.clone() })
}

/// Returns the times in which no node had a data plane. A node whose records are missing may have served.
fn all_nodes_off(history: &ClusterHistory) -> Intervals {
    let mut records: Vec<(Range<u64>, &OffTime)> = Vec::new();
    let mut by_node: HashMap<NodeId, Vec<Range<u64>>> = HashMap::new();
    for node in &history.nodes {
        for off in &node.history.outage_log.off_times {
            let time = node.place_range(off.start, off.length_ms);
            by_node.entry(off.node).or_default().push(time.clone());
            records.push((time, off));
        }
    }
    let by_node: HashMap<NodeId, Intervals> =
        by_node.into_iter().map(|(id, all)| (id, all.into_iter().collect())).collect();

    let mut all_off = Vec::new();
    for (time, off) in records {
        let mut common = vec![time];
        for peer in &off.peers {
            let also_off = |time: Range<u64>| by_node.get(peer).map(|times| times.within(time)).into_iter().flatten();
            common = common.into_iter().flat_map(also_off).collect();
        }
        all_off.extend(common);
    }
    all_off.into_iter().collect()
}

/// Returns the times in which a service was up, and those in which it was down.
fn up_and_down(service: &str, records: &[NodeRecords<'_>], all_off: &Intervals, now_ms: u64) -> (Intervals, Intervals) {
    let mut observed = Vec::new();
    let mut served = Vec::new();
    let mut without_holder = Vec::new();
    for node in records {
        let Some(since) = node.node.history.outage_log.services.get(service) else { continue };
        let known = node.node.place(*since)..now_ms;
        let own: Intervals = node.observed.within(known.clone()).collect();
        let without_backend: Intervals = node.down_times(service, OutageCause::NoBackend, now_ms).collect();
        served.extend(own.without(&without_backend).ranges());
        observed.extend(all_off.within(known.clone()));
        // An outage continues across a stall of the agent, so it counts as observed too.
        observed.extend(own.ranges().chain(without_backend.within(known)));
        without_holder.extend(node.down_times(service, OutageCause::NoHolder, now_ms));
    }
    end_at_first_takeover(&mut without_holder);
    let up = Intervals::from_iter(served).without(&without_holder.iter().cloned().collect());
    let down = observed.into_iter().chain(without_holder).collect::<Intervals>().without(&up);
    (up, down)
}

/// Ends the reports of the same failed holder at the first takeover. A node whose agent has stalled takes the VIP late, and
/// does not know that another node has held it since.
fn end_at_first_takeover(without_holder: &mut [Range<u64>]) {
    without_holder.sort_by_key(|time| time.start);
    let is_same_fault =
        |one: &Range<u64>, next: &Range<u64>| next.start < one.end && next.start <= one.start + LAST_SEEN_TOLERANCE_MS;
    for reports in without_holder.chunk_by_mut(is_same_fault) {
        let end = reports.iter().map(|time| time.end).min().unwrap_or(0);
        reports.iter_mut().for_each(|time| time.end = end.max(time.start));
    }
}

/// Describes a time in which a service was down.
fn outage(
    service: &str,
    time: Range<u64>,
    records: &[NodeRecords<'_>],
    all_off: &Intervals,
    incidents: &[Incident],
) -> Outage {
    let started_at_ms = time.start;
    let down_ms = time.end - time.start;
    if all_off.length_within(time.clone()) * 2 > down_ms {
        let cause = "all nodes were off".to_owned();
        // The first node notices it when it is back.
        return Outage { started_at_ms, down_ms, detect_ms: down_ms, is_open: false, cause, incident: None };
    }

    let all = records.iter().flat_map(|node| node.outages_of(service));
    let reports: Vec<_> = all.filter(|(other, _)| other.start < time.end && other.end > time.start).collect();
    // Outages with different causes can overlap. The one that lasted longest names the cause.
    let longest = reports.iter().max_by_key(|(other, _)| other.end.min(time.end) - other.start.max(time.start));
    let cause = longest.map_or(OutageCause::NoBackend, |(_, outage)| outage.cause);
    let of_cause = reports.iter().filter(|(_, outage)| outage.cause == cause);
    let noticed_at_ms = of_cause.map(|(other, outage)| other.start + outage.detect_ms).min().unwrap_or(time.start);
    // The latest incident that fits the outage's cause, time and service.
    let incident = incidents.iter().rfind(|incident| {
        let is_holder_fault = matches!(incident.kind, FaultKind::Node | FaultKind::Vip);
        is_holder_fault == (cause == OutageCause::NoHolder)
            && incident.started_at_ms <= noticed_at_ms + SLACK_MS
            && incident.ended_at_ms.is_none_or(|end| time.start <= end + SLACK_MS)
            && incident.services.iter().any(|touched| touched == service)
    });
    Outage {
        started_at_ms,
        down_ms,
        detect_ms: noticed_at_ms.saturating_sub(time.start).min(down_ms),
        is_open: reports.iter().any(|(other, outage)| outage.is_open && other.end <= time.end),
        cause: match cause {
            OutageCause::NoBackend => "no backend passed its checks".to_owned(),
            OutageCause::NoHolder if incident.is_some_and(|incident| incident.is_drill) => {
                "a drill made the holder of its VIP unreachable".to_owned()
            }
            OutageCause::NoHolder => "the holder of its VIP had failed".to_owned(),
        },
        incident: incident.map(|incident| incident.number),
    }
}

fn sum_up(
    (name, time): CalendarPeriod,
    [up, down]: [&Intervals; 2],
    outages: &[Outage],
    now_ms: u64,
    target: f64,
) -> Period {
    let up_ms = up.length_within(time.clone());
    let down_ms = down.length_within(time.clone());
    debug_assert!(up_ms + down_ms <= time.end - time.start, "no time counts as both up and down");
    let overlaps =
        |outage: &&Outage| outage.started_at_ms < time.end && outage.started_at_ms + outage.down_ms > time.start;
    let outages = || outages.iter().filter(overlaps);
    let mean = |times: Vec<u64>| times.iter().sum::<u64>().checked_div(times.len() as u64);
    let is_observed = (up_ms + down_ms) * PARTS_OF_A_PERIOD >= time.end - time.start;
    Period {
        name,
        up_ms,
        down_ms,
        unknown_ms: now_ms.min(time.end).saturating_sub(time.start + up_ms + down_ms),
        budget_ms: ((time.end - time.start) as f64 * (100.0 - target) / 100.0).round() as u64,
        up_percent: is_observed.then(|| up_ms as f64 * 100.0 / (up_ms + down_ms) as f64),
        mean_detect_ms: mean(outages().map(|outage| outage.detect_ms).collect()),
        mean_recover_ms: mean(outages().filter(|outage| !outage.is_open).map(|outage| outage.down_ms).collect()),
        incidents: outages().filter_map(|outage| outage.incident).collect::<BTreeSet<_>>().into_iter().collect(),
    }
}

fn date_of(at_ms: u64) -> String {
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(at_ms)).to_string();
    time.split('T').next().unwrap_or_default().to_owned()
}

/// Returns the day, the month and the year of a date such as `2026-12-25`.
fn calendar(date: &str) -> Option<[CalendarPeriod; 3]> {
    let day = start_of_day(date)?;
    let year: u32 = date.get(..4)?.parse().ok()?;
    let month: u32 = date.get(5..7)?.parse().ok()?;
    Some([
        (date.to_owned(), day..day + DAY_MS),
        (
            format!("{year}-{month:02}"),
            start_of_month(year, month)?..start_of_month(year + month / 12, month % 12 + 1)?,
        ),
        (year.to_string(), start_of_month(year, 1)?..start_of_month(year + 1, 1)?),
    ])
}

fn start_of_month(year: u32, month: u32) -> Option<u64> {
    start_of_day(&format!("{year}-{month:02}-01"))
}

fn start_of_day(date: &str) -> Option<u64> {
    let time = humantime::parse_rfc3339(&format!("{date}T00:00:00Z")).ok()?;
    Some(time.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::ObservedSpan;
    use crate::history::cluster::tests::{at, cluster};

    /// Time of the day at which the samples start.
    const MORNING_MS: u64 = 8 * 3_600_000;

    fn record(node: &mut PlacedHistory, spans: &[(u64, u64)], outages: &[(u64, u64, OutageCause)]) {
        let outage_log = &mut node.history.outage_log;
        outage_log.services.insert("web".to_owned(), at(1000));
        outage_log
            .spans
            .extend(spans.iter().map(|&(start, end)| ObservedSpan { start: at(start), length_ms: end - start }));
        outage_log.outages.extend(outages.iter().map(|&(start, end, cause)| RecordedOutage {
            start: at(start),
            length_ms: end - start,
            detect_ms: 200,
            is_open: false,
            cause,
            services: ["web".to_owned()].into(),
        }));
    }

    fn options(date: Option<&str>, target: f64) -> AvailabilityQuery {
        AvailabilityQuery { service: None, date: date.map(str::to_owned), target }
    }

    #[test]
    fn only_observed_time_is_up_and_one_node_does_not_make_it_down() {
        use OutageCause::{NoBackend, NoHolder};
        let mut history = cluster(2, 100_000);
        let first = [(10_000, 14_000, NoBackend), (20_000, 20_300, NoHolder)];
        record(&mut history.nodes[0], &[(0, 50_000), (80_000, 100_000)], &first);
        // The second outage is its own: it was isolated.
        record(&mut history.nodes[1], &[(0, 60_000)], &[(10_100, 15_000, NoBackend), (30_000, 40_000, NoBackend)]);
        let web = count(&history, &[], &options(None, 99.999)).unwrap().services.remove(0);
        let day = &web.day;
        assert_eq!((day.up_ms, day.down_ms, day.unknown_ms), (74_800, 4200, MORNING_MS + 1000 + 20_000));
        assert_eq!((day.mean_detect_ms, day.mean_recover_ms), (Some(150), Some(2100)));
        let budgets = [&web.day, &web.month, &web.year].map(|period| (period.name.as_str(), period.budget_ms));
        assert_eq!(budgets, [("2027-01-15", 864), ("2027-01", 26_784), ("2027", 315_360)]);
        let earlier = count(&history, &[], &options(Some("2026-12-31"), 99.9)).unwrap().services.remove(0);
        assert_eq!((earlier.day.unknown_ms, earlier.year.up_percent, earlier.outages.len()), (DAY_MS, None, 0));
        assert_eq!(earlier.month.budget_ms, 31 * 86_400);
    }

    #[test]
    fn short_report_of_another_cause_does_not_name_the_outage() {
        let mut history = cluster(2, 100_000);
        record(&mut history.nodes[0], &[(0, 100_000)], &[(20_000, 20_700, OutageCause::NoHolder)]);
        record(&mut history.nodes[1], &[(0, 100_000)], &[(19_900, 20_100, OutageCause::NoBackend)]);
        let web = count(&history, &[], &options(None, 99.999)).unwrap().services.remove(0);
        let outages: Vec<_> = web.outages.iter().map(|one| (one.cause.as_str(), one.down_ms, one.detect_ms)).collect();
        assert_eq!(outages, [("the holder of its VIP had failed", 700, 200)]);
    }

    /// Returns start and end of the outages that two nodes with these spans and records add up to.
    fn outages_of(spans: [&[(u64, u64)]; 2], records: [&[(u64, u64, OutageCause)]; 2]) -> Vec<(u64, u64)> {
        let mut history = cluster(2, 100_000);
        (0..2).for_each(|node| record(&mut history.nodes[node], spans[node], records[node]));
        let web = count(&history, &[], &options(None, 99.999)).unwrap().services.remove(0);
        let start = |outage: &Outage| outage.started_at_ms - at(0).at_ms;
        web.outages.iter().map(|outage| (start(outage), start(outage) + outage.down_ms)).collect()
    }

    #[test]
    fn stalled_agents_do_not_change_an_outage() {
        use OutageCause::{NoBackend, NoHolder};
        let steady = &[(0, 100_000)][..];
        let stalled = &[(0, 20_300), (22_600, 100_000)][..];
        let backends = &[(20_000, 26_000, NoBackend)][..];
        assert_eq!(outages_of([stalled, stalled], [backends, backends]), [(20_000, 26_000)]);
        let first = (20_050, 20_700, NoHolder);
        let late = (20_000, 22_600, NoHolder);
        assert_eq!(outages_of([steady, stalled], [&[first], &[late]]), [(20_000, 20_700)]);
        let next = (21_000, 21_600, NoHolder);
        assert_eq!(outages_of([steady, steady], [&[first], &[next]]), [(20_050, 20_700), (21_000, 21_600)]);
    }

    /// Returns the downtime and its causes, if two nodes observe the first 10 s, and are off at these times.
    fn downtime_of(off: [Option<(u64, u64)>; 2]) -> (u64, Vec<String>) {
        let mut history = cluster(2, 100_000);
        for ((node, off), (own, peer)) in history.nodes.iter_mut().zip(off).zip([(1, 2), (2, 1)]) {
            record(node, &[(0, 10_000)], &[]);
            node.history.outage_log.off_times.extend(off.map(|(start, end)| OffTime {
                start: at(start),
                length_ms: end - start,
                node: NodeId(own),
                peers: [NodeId(peer)].into(),
            }));
        }
        let web = count(&history, &[], &options(None, 99.999)).unwrap().services.remove(0);
        (web.day.down_ms, web.outages.into_iter().map(|outage| outage.cause).collect())
    }

    #[test]
    fn time_counts_as_down_while_all_nodes_are_off() {
        let both = downtime_of([Some((10_000, 35_000)), Some((15_000, 40_000))]);
        assert_eq!(both, (20_000, vec!["all nodes were off".to_owned()]));
        assert_eq!(downtime_of([None, None]).0, 0, "only the agents were stopped");
        assert_eq!(downtime_of([Some((10_000, 35_000)), None]).0, 0, "the other data plane served");
        assert_eq!(downtime_of([Some((10_000, 20_000)), Some((25_000, 40_000))]).0, 0, "one after the other");
    }

    #[test]
    fn short_observation_gives_no_percentage() {
        let percentages = |observed_ms| {
            let mut history = cluster(1, observed_ms);
            record(&mut history.nodes[0], &[(0, observed_ms)], &[]);
            let web = count(&history, &[], &options(None, 99.999)).unwrap().services.remove(0);
            [web.day, web.month, web.year].map(|period| period.up_percent)
        };
        assert_eq!(percentages(60_000), [None; 3]);
        assert_eq!(percentages(3 * 3_600_000), [Some(100.0), None, None]);
        assert!(percentages(40 * DAY_MS)[2].is_some());
    }

    #[test]
    fn wrong_options_are_rejected() {
        for wrong in [options(Some("2027-02-30"), 99.0), options(Some("today"), 99.0), options(None, 100.0)] {
            let result = count(&cluster(1, 0), &[], &wrong);
            assert!(matches!(result, Err(QueryError::Date(_) | QueryError::Target(_))), "{wrong:?}");
        }
    }
}
