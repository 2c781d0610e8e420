//! The table of each measurement. It is `None` if the measurement has no rows.

use serde_json::Value;

use super::Results;
use super::fields::{NONE, counted, figure, number, ratio, text};
use super::table::Table;

pub(super) struct Answer {
    /// What the table shows.
    pub(super) caption: String,
    pub(super) table: Table,
}

pub(super) fn packet(results: &Results) -> Option<Answer> {
    let rows = results.rows("packet");
    let rounds = counted(rows.first()?, "samples", "round");
    let columns = [("cell", "cell"), ("open flows", "flows"), ("ns", "ns"), ("instructions", "instructions")];
    by_fields(&format!("The XDP programs alone; medians of {rounds}"), &rows, 1, columns)
}

pub(super) fn nic(results: &Results) -> Option<Answer> {
    let rows = results.rows("nic");
    let rounds = counted(rows.first()?, "samples", "round");
    let time_and_lead = |row: &Value| {
        let lead = if row["balancer"] == row["peer"] { "peer".to_owned() } else { ratio(&row["lead"]) };
        format!("{} ({lead})", text(row, "ns"))
    };
    Some(Answer {
        caption: format!("CPU ns in a model of a NIC (lead over the peer); medians of {rounds}"),
        table: by_balancer_and_workload(
            &rows,
            &["request", "reply", "bulk", "small bulk", "connection"],
            time_and_lead,
        ),
    })
}

pub(super) fn compare(results: &Results) -> Option<Answer> {
    let rows = results.rows("compare");
    let rounds = counted(rows.first()?, "samples", "round");
    let rate_and_share = |row: &Value| {
        let rate = text(row, "rate.median");
        if row["balancer"] == "direct" {
            return format!("{rate} {}/s", text(row, "unit"));
        }
        format!("{rate} ({})", ratio(&row["rate"]))
    };
    let workloads = distinct(&rows, "workload");
    Some(Answer {
        caption: format!("Rate on veth (share of a direct connection); medians of {rounds}"),
        table: by_balancer_and_workload(&rows, &workloads, rate_and_share),
    })
}

pub(super) fn host_death(results: &Results) -> Option<Answer> {
    let rows = results.rows("host-death");
    let first = rows.first()?;
    let ms = |row: &Value, path: &str| format!("{} ms", number(figure(row, path).unwrap_or_default().round()));
    let broken = |connections: &Value| match connections {
        Value::Null => NONE.to_owned(),
        _ => format!("{} of {}", text(connections, "broken"), text(connections, "open")),
    };
    let line = |row: &&Value| {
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
            text(&first["each"][0], "connections.open"),
            counted(first, "kills", "death")
        ),
        table: Table::new(2, head, rows.iter().map(line).collect()),
    })
}

pub(super) fn replicate(results: &Results) -> Option<Answer> {
    let columns = [
        ("flows", "flows"),
        ("per second", "flows_per_second"),
        ("lag ms, p50", "lag_ms.p50"),
        ("p99", "lag_ms.p99"),
        ("CPU µs each", "cpu_us"),
        ("bytes sent", "wire_bytes"),
        ("bytes kept", "memory_bytes"),
        ("events lost", "events_lost"),
    ];
    by_fields("Flow replication between two agents", &results.rows("replicate"), 1, columns)
}

pub(super) fn cpu(results: &Results) -> Option<Answer> {
    let columns = [
        ("load", "at"),
        ("heartbeats", "profile"),
        ("nodes", "nodes"),
        ("% of a core", "cpu_pct.p50"),
        ("wake-ups/s", "wakeups_per_second.p50"),
        ("resident MiB", "resident_mib.p50"),
        ("own", "own_mib.p50"),
        ("PSS and maps", "total_mib.p50"),
    ];
    by_fields("CPU time and memory of the median agent", &results.rows("cpu"), 2, columns)
}

pub(super) fn soak(results: &Results) -> Option<Answer> {
    let columns = [("changes", "changes"), ("connections", "connections"), ("MiB", "own_mib")];
    by_fields("Peak of an agent's own memory", &results.rows("soak"), 1, columns)
}

/// Shows fields as they are. Each column has a heading and a path.
fn by_fields<const N: usize>(
    caption: &str,
    rows: &[&Value],
    keys: usize,
    columns: [(&str, &str); N],
) -> Option<Answer> {
    if rows.is_empty() {
        return None;
    }
    let lines = rows.iter().map(|row| columns.iter().map(|(_, path)| text(row, path)).collect()).collect();
    Some(Answer { caption: caption.to_owned(), table: Table::new(keys, columns.map(|(heading, _)| heading), lines) })
}

/// Returns a table with a line for each balancer, and a column for each workload.
fn by_balancer_and_workload(rows: &[&Value], workloads: &[&str], show: fn(&Value) -> String) -> Table {
    let mut lines = Vec::new();
    for balancer in distinct(rows, "balancer") {
        let mut line = vec![balancer.to_owned()];
        for workload in workloads {
            let row = rows.iter().find(|row| row["balancer"] == balancer && row["workload"] == *workload);
            line.push(row.map_or_else(|| NONE.to_owned(), |row| show(row)));
        }
        lines.push(line);
    }
    Table::new(1, [&["balancer"], workloads].concat(), lines)
}

/// Returns the values of a field, in the order of their first rows.
fn distinct<'a>(rows: &[&'a Value], field: &str) -> Vec<&'a str> {
    let mut values = Vec::new();
    for value in rows.iter().filter_map(|row| row[field].as_str()) {
        if !values.contains(&value) {
            values.push(value);
        }
    }
    values
}
