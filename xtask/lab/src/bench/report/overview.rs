//! The answers to the three questions, as tables.

use serde_json::Value;

use super::Results;
use super::shape::{cell, figure, number, ratio, text};
use super::table::Table;

/// Number of flows with which the packets are measured.
pub(in crate::bench) const FLOWS: u64 = 10_000;

/// A row of the bench `packet`.
pub(in crate::bench) struct Packet {
    pub(in crate::bench) cell: &'static str,
    label: &'static str,
}

/// The packets of the overview.
pub(in crate::bench) const PACKETS: [Packet; 8] = [
    Packet { cell: "stateful-ipip", label: "DSR, tracked flow" },
    Packet { cell: "stateful-replica", label: "the same from a replica" },
    Packet { cell: "stateful-before-growth", label: "the same, opened before growth" },
    Packet { cell: "stateful-forward", label: "the hop to the flow's owner" },
    Packet { cell: "stateful-new", label: "SYN of a tracked flow" },
    Packet { cell: "snat-request", label: "source NAT, request" },
    Packet { cell: "snat-before-growth", label: "the same, opened before growth" },
    Packet { cell: "snat-reply", label: "source NAT, reply" },
];

/// The answer to one question.
pub(super) struct Answer {
    /// What the table shows.
    pub(super) caption: String,
    pub(super) table: Table,
}

impl Packet {
    fn row<'a>(&self, results: &'a Results) -> Option<&'a Value> {
        results.rows("packet").iter().find(|row| row["cell"] == self.cell && row["flows"] == FLOWS)
    }
}

/// How fast?
pub(super) fn packet_cost(results: &Results) -> Option<Answer> {
    let measured: Vec<_> = PACKETS.iter().filter_map(|packet| Some((packet.label, packet.row(results)?))).collect();
    let (_, first) = measured.first()?;
    let line = |(label, row): &(&str, &Value)| {
        vec![(*label).to_owned(), cell(row, "net_ns_median"), cell(row, "stateless_ns_median"), ratio(row, "packets")]
    };
    Some(Answer {
        caption: format!(
            "The XDP program alone, on one core with {} flows; medians of {}",
            number(FLOWS as f64),
            counted(first, "samples", "round")
        ),
        table: Table {
            keys: 1,
            head: ["packet", "ns", "a stateless packet, ns", "ratio"].map(str::to_owned).into(),
            rows: measured.iter().map(line).collect(),
        },
    })
}

/// The rates of real clients and servers.
pub(super) fn comparison(results: &Results) -> Option<Answer> {
    let rows: Vec<&Value> = measured_rates(results).collect();
    let rounds = counted(rows.first()?, "samples", "round");
    Some(Answer {
        caption: format!("Rate on veth (share of a direct connection); medians of {rounds}"),
        table: by_balancer_and_workload(&rows, rate),
    })
}

/// Returns a table with a line for each balancer, and a column for each workload.
pub(super) fn by_balancer_and_workload(rows: &[&Value], show: fn(&Value) -> String) -> Table {
    let workloads = distinct(rows, "workload");
    let mut lines = Vec::new();
    for balancer in distinct(rows, "balancer") {
        let mut line = vec![balancer.clone()];
        for workload in &workloads {
            let row = rows.iter().find(|row| row["balancer"] == balancer && row["workload"] == *workload);
            line.push(row.map_or_else(|| "–".to_owned(), |row| show(row)));
        }
        lines.push(line);
    }
    Table { keys: 1, head: ["balancer".to_owned()].into_iter().chain(workloads).collect(), rows: lines }
}

fn measured_rates(results: &Results) -> impl Iterator<Item = &Value> {
    results.rows("compare").iter().filter(|row| figure(row, "rate.ratio_median").is_some())
}

/// Returns a rate, and for a balancer its share of direct.
fn rate(row: &Value) -> String {
    if row["balancer"] == "direct" {
        return format!("{} {}/s", cell(row, "rate.median"), text(row, "unit"));
    }
    format!("{} ({})", cell(row, "rate.median"), ratio(row, "rate"))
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
pub(super) fn counted(row: &Value, path: &str, noun: &str) -> String {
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
