//! Compared with what? The results of the model of a NIC, as a table and as a chart.

use anyhow::Result;
use serde_json::Value;

use super::Results;
use super::overview::{Answer, by_balancer_and_workload, counted};
use super::plot::{self, Bar};
use super::shape::{cell, figure, ratio, text};

/// The workloads of the table.
const WORKLOADS: [&str; 4] = ["small request", "small reply", "bulk", "connection"];

/// The workloads of the chart, with their headings.
const CHART_WORKLOADS: [(&str, &str); 2] = [("small request", "Small packets"), ("bulk", "Bulk")];
const CHART_PEERS: [&str; 5] =
    ["Linux, plain routing", "IPVS, DSR", "nftables, masquerading", "nftables, flowtable", "IPVS, NAT"];
const CHART_OWN: [&str; 5] = ["DSR, stateless", "DSR, tracked", "DSR, 3 nodes", "source NAT", "source NAT, 3 nodes"];

pub(super) fn answer(results: &Results) -> Option<Answer> {
    let mut rows = Vec::new();
    for workload in WORKLOADS {
        rows.extend(results.rows("nic").iter().filter(|row| row["workload"] == workload));
    }
    Some(Answer {
        caption: format!(
            "CPU ns in a model of a NIC (lead over the peer); medians of {}",
            counted(rows.first()?, "samples", "round")
        ),
        table: by_balancer_and_workload(&rows, time_and_lead),
    })
}

fn time_and_lead(row: &Value) -> String {
    let lead = if row["balancer"] == row["peer"] { "peer".to_owned() } else { ratio(row, "lead") };
    format!("{} ({lead})", cell(row, "ns"))
}

/// Draws the times of the main balancers, by workload.
pub(super) fn chart(results: &Results) -> Result<String> {
    let mut bars = Vec::new();
    for (workload, heading) in CHART_WORKLOADS {
        bars.push(Bar { label: heading.to_owned(), colour: plot::PEER, value: None });
        for row in results.rows("nic").iter().filter(|row| row["workload"] == workload) {
            let name = text(row, "balancer");
            let value = figure(row, "ns");
            if CHART_OWN.contains(&name.as_str()) {
                bars.push(Bar { label: format!("Redirector, {name}"), colour: plot::OWN, value });
            } else if CHART_PEERS.contains(&name.as_str()) {
                bars.push(Bar { label: name, colour: plot::PEER, value });
            }
        }
    }
    plot::bars("CPU time for a frame in a model of a NIC, in ns; less is better", &bars)
}
