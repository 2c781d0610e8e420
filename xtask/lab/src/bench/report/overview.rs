//! The answers to the three questions, as tables and charts.

use anyhow::Result;
use serde_json::Value;

use super::Results;
use super::plot::{self, Bar};
use super::shape::{cell, figure, number, text};
use super::table::Table;

/// Number of flows with which the packets are measured.
pub(in crate::bench) const FLOWS: u64 = 10_000;

/// A row of the bench `packet`.
pub(in crate::bench) struct Packet {
    pub(in crate::bench) cell: &'static str,
    label: &'static str,
}

pub(super) const STATELESS: Packet = Packet { cell: "stateless-ipip", label: "DSR, stateless (the default)" };
pub(super) const TRACKED: Packet = Packet { cell: "stateful-ipip", label: "DSR, tracked flow" };
pub(super) const TRACKED_IN_CLUSTER: Packet =
    Packet { cell: "cluster-3-stateful", label: "the same on 3 nodes, with the hop" };
pub(super) const SNAT_REQUEST: Packet = Packet { cell: "snat-request", label: "source NAT, request" };
pub(super) const SNAT_REPLY: Packet = Packet { cell: "snat-reply", label: "source NAT, reply" };

/// The packets of the overview.
pub(in crate::bench) const PACKETS: [Packet; 7] = [
    STATELESS,
    TRACKED,
    TRACKED_IN_CLUSTER,
    Packet { cell: "stateful-forward", label: "the hop to the flow's owner" },
    Packet { cell: "stateful-new", label: "SYN of a tracked flow" },
    SNAT_REQUEST,
    SNAT_REPLY,
];

/// The answer to one question.
pub(super) struct Answer {
    /// What the table shows.
    pub(super) caption: String,
    pub(super) table: Table,
}

impl Packet {
    pub(super) fn row<'a>(&self, results: &'a Results) -> Option<&'a Value> {
        results.rows("packet").iter().find(|row| row["cell"] == self.cell && row["flows"] == FLOWS)
    }
}

/// How fast?
pub(super) fn packet_cost(results: &Results) -> Option<Answer> {
    let measured: Vec<_> = PACKETS.iter().filter_map(|packet| Some((packet.label, packet.row(results)?))).collect();
    let (_, first) = measured.first()?;
    let line = |(label, row): &(&str, &Value)| {
        let ns = number(figure(row, "net_ns_median").unwrap_or_default().round());
        vec![(*label).to_owned(), ns, in_stateless_packets(row)]
    };
    Some(Answer {
        caption: format!(
            "The XDP program alone, on one core with {} flows; medians of {}",
            number(FLOWS as f64),
            counted(first, "samples", "round")
        ),
        table: Table {
            keys: 1,
            head: ["packet", "ns", "in stateless packets"].map(str::to_owned).into(),
            rows: measured.iter().map(line).collect(),
        },
    })
}

pub(super) fn in_stateless_packets(row: &Value) -> String {
    format!("{:.1}", figure(row, "packets_median").unwrap_or_default())
}

/// Compared with what?
pub(super) fn comparison(results: &Results) -> Option<Answer> {
    let rows: Vec<&Value> = measured_rates(results).collect();
    let first = rows.first()?;
    let workloads = distinct(&rows, "workload");
    let line = |balancer: String| -> Vec<String> {
        let of_workload = |workload: &String| {
            let row = rows.iter().find(|row| row["balancer"] == balancer && row["workload"] == *workload);
            row.map_or_else(|| "–".to_owned(), |row| rate(row))
        };
        [balancer.clone()].into_iter().chain(workloads.iter().map(of_workload)).collect()
    };
    Some(Answer {
        caption: format!("Share of a direct connection; median (p10–p90) of {}", counted(first, "samples", "round")),
        table: Table {
            keys: 1,
            head: ["balancer".to_owned()].into_iter().chain(workloads.clone()).collect(),
            rows: distinct(&rows, "balancer").into_iter().map(line).collect(),
        },
    })
}

fn measured_rates(results: &Results) -> impl Iterator<Item = &Value> {
    results.rows("compare").iter().filter(|row| figure(row, "rate.ratio_median").is_some())
}

/// Returns the rate of a direct connection, or the share of a balancer.
fn rate(row: &Value) -> String {
    if row["balancer"] == "direct" {
        return format!("{} {}/s", cell(row, "rate.median"), text(row, "unit"));
    }
    let [median, low, high] = shares(row);
    format!("{median:.2} ({low:.2}–{high:.2})")
}

/// Returns median, p10 and p90 of a balancer's share.
fn shares(row: &Value) -> [f64; 3] {
    ["rate.ratio_median", "rate.ratio_p10", "rate.ratio_p90"].map(|path| figure(row, path).unwrap_or_default())
}

/// Returns a sentence for each reason why a balancer is missing, and for each run with failed requests.
pub(super) fn comparison_notes(results: &Results) -> Vec<String> {
    let missing = results.not_measured("compare").into_iter().map(|reason| format!("Not measured: {reason}."));
    let failed = measured_rates(results).filter(|row| figure(row, "failed") > Some(0.0));
    let failed = failed.map(|row| {
        format!("{} requests failed: {}; {}.", cell(row, "failed"), text(row, "balancer"), text(row, "workload"))
    });
    missing.chain(failed).collect()
}

/// Draws the shares of all balancers, by workload.
pub(super) fn comparison_chart(results: &Results) -> Result<String> {
    let bar = |row: &Value| {
        let balancer = text(row, "balancer");
        let colour = if balancer.starts_with("Redirector") { plot::OWN } else { plot::PEER };
        // Each workload starts with direct.
        if balancer == "direct" {
            return Bar { label: text(row, "workload"), colour, value: None, marks: Vec::new() };
        }
        let [median, low, high] = shares(row);
        Bar { label: balancer, colour, value: Some(median), marks: vec![low, high] }
    };
    let bars: Vec<Bar> = measured_rates(results).map(bar).collect();
    plot::bars("share of a direct connection; bars are medians, ticks p10 and p90", &bars)
}

/// How long is a failover?
pub(super) fn failover(results: &Results) -> Option<Answer> {
    let rows = results.rows("host-death");
    let first = rows.first()?;
    let ms = |row: &Value, path: &str| format!("{} ms", number(figure(row, path).unwrap_or_default().round()));
    let broken = |connections: &Value| match connections {
        Value::Null => "–".to_owned(),
        _ => format!("{} of {}", cell(connections, "broken"), cell(connections, "open")),
    };
    let line = |row: &Value| {
        vec![
            text(row, "system"),
            text(row, "settings"),
            ms(row, "gap_ms.p50"),
            ms(row, "gap_ms.max"),
            broken(&row["connections"]),
            broken(&row["after_pool_change"]),
        ]
    };
    let head = ["system", "heartbeats", "median gap", "longest", "broken", "after a pool change"];
    Some(Answer {
        caption: format!(
            "The VIP holder dies under {} open connections; {}",
            cell(&first["each"][0], "connections.open"),
            counted(first, "kills", "death")
        ),
        table: Table { keys: 2, head: head.map(str::to_owned).into(), rows: rows.iter().map(line).collect() },
    })
}

/// Returns a count of a row with its noun: 1 round, 5 rounds.
fn counted(row: &Value, path: &str, noun: &str) -> String {
    format!("{} {noun}{}", cell(row, path), if row[path] == 1 { "" } else { "s" })
}

/// Returns the values of a key, in the order of their first rows.
fn distinct(rows: &[&Value], key: &str) -> Vec<String> {
    let mut values = Vec::new();
    for value in rows.iter().map(|row| text(row, key)) {
        if !values.contains(&value) {
            values.push(value);
        }
    }
    values
}
