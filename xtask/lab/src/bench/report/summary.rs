//! The end of a run: each target that was not met, and then one screen with the main results.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use serde_json::Value;

use super::shape::{figure, number, text};
use super::{Results, Target, Verdict};

/// Number of flows in the rows that stand for `packet` and `forward`.
const FLOWS: u64 = 10_000;

/// The summary of some results.
pub(in crate::bench) struct Summary<'a>(pub(in crate::bench) &'a Results);

impl Display for Summary<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let targets = self.0.targets();
        writeln!(f)?;
        for (name, target) in targets.iter().filter(|(_, target)| target.verdict() != Verdict::Met) {
            let Target { row, figure, value, target: wanted, few, .. } = target;
            let count = few.map_or_else(String::new, |few| format!(" (values: {few})"));
            let verdict = target.verdict().word();
            let value = number(*value);
            let wanted = number(*wanted);
            writeln!(f, "{verdict}: {name}, {row}: {figure} {value}, target {wanted}{count}")?;
        }
        writeln!(f, "{}", "═".repeat(100))?;
        self.speed(f)?;
        self.comparison(f)?;
        self.failover(f)?;
        writeln!(f)?;
        count_targets(f, &targets)?;
        self.not_measured(f)
    }
}

impl Summary<'_> {
    fn speed(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut lines = Vec::new();
        for (cell, what) in [("stateless-l2", "stateless"), ("stateful-l2", "stateful"), ("stateful-new", "new flow")] {
            if let Some(row) = self.0.rows("packet").iter().find(|row| row["cell"] == cell && row["flows"] == FLOWS) {
                let ns = shown(row, "net_ns_median");
                let ratio = shown(row, "ratio_median");
                lines.push(format!("{what:<23}{ns:>10} ns per packet in XDP; ratio to a minimal program {ratio}"));
            }
        }
        for row in self.0.rows("forward").iter().filter(|row| row["cores"] == 1 && row["flows"] == FLOWS) {
            let way = text(row, "way");
            let rate = shown(row, "packets_per_second");
            let ratio = shown(row, "ratio_median");
            lines.push(format!("{way:<23}{rate:>10} packets/s over veth;  ratio to a minimal program {ratio}"));
        }
        section(f, "How fast? One core, 10,000 flows", &lines)
    }

    fn comparison(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let rows = self.0.rows("compare");
        let Some(first) = rows.first() else { return Ok(()) };
        let is_column = |row: &&Value| {
            row["workload"] == first["workload"] && row["balancer"] != "direct" && row["not_measured"].is_null()
        };
        let balancers: Vec<String> = rows.iter().filter(is_column).map(|row| text(row, "balancer")).collect();
        let names: String = balancers.iter().map(|name| format!("  {name:>12}")).collect();
        let mut lines = vec![format!("{:>36}{names}", "direct")];
        for direct in rows.iter().filter(|row| row["balancer"] == "direct") {
            let mut workload = text(direct, "workload");
            let rate = text(direct, "unit") + "/s";
            for (field, label) in [("rate", rate.as_str()), ("p99_ms", "p99 ms"), ("cpu_us", "CPU µs each")] {
                let Some(median) = figure(&direct[field], "median") else { continue };
                let mut line = format!("{workload:<16}{label:<12}{:>8}", number(median));
                for name in &balancers {
                    let row = rows.iter().find(|row| row["workload"] == direct["workload"] && row["balancer"] == *name);
                    let ratio = shown(&row.unwrap_or(&Value::Null)[field], "ratio_median");
                    line += &format!("  {ratio:>width$}", width = name.len().max(12));
                }
                lines.push(line);
                workload.clear();
            }
        }
        for row in rows.iter().filter(|row| figure(row, "failed") > Some(0.0)) {
            lines.push(format!("{}, {}: {} failed", text(row, "workload"), text(row, "balancer"), row["failed"]));
        }
        section(f, "Compared with what? Shares of direct; for p99 and CPU, less is better", &lines)
    }

    fn failover(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let lines: Vec<String> = match self.0.rows("host-death") {
            [] => self.0.rows("failover").iter().map(|row| gap_line(&text(row, "fault"), row)).collect(),
            deaths => deaths.iter().map(|row| gap_line(&text(row, "system"), row)).collect(),
        };
        section(f, "How long is a failover? Median gap, and the longest", &lines)
    }

    fn not_measured(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for (name, rows) in self.0.measured() {
            for reason in rows.iter().filter_map(|row| row["not_measured"].as_str()).collect::<BTreeSet<_>>() {
                writeln!(f, "Not measured in {name}: {reason}")?;
            }
        }
        Ok(())
    }
}

fn gap_line(what: &str, row: &Value) -> String {
    let [median, longest, broken, connections, kills] =
        ["gap_ms.p50", "gap_ms.max", "broken_connections", "connections", "kills"].map(|path| shown(row, path));
    format!(
        "{what:<33}{median:>6} ms {longest:>6} ms {broken:>7} of {connections:>5} connections broken; runs: {kills}"
    )
}

fn count_targets(f: &mut Formatter<'_>, targets: &[(&str, Target)]) -> fmt::Result {
    if targets.is_empty() {
        return Ok(());
    }
    let with = |verdict| targets.iter().filter(move |(_, target)| target.verdict() == verdict);
    let met = with(Verdict::Met).count();
    let too_few = with(Verdict::TooFew).count();
    write!(f, "Targets: {met} of {} met", targets.len() - too_few)?;
    let mut missed = BTreeMap::new();
    with(Verdict::Missed).for_each(|(name, _)| *missed.entry(name).or_insert(0) += 1);
    for (name, count) in missed {
        write!(f, ", {count} missed in {name}")?;
    }
    if too_few > 0 {
        write!(f, "\nTargets with too few values, not counted: {too_few}")?;
    }
    writeln!(f)
}

/// Writes a title and its lines, if there are any.
fn section(f: &mut Formatter<'_>, title: &str, lines: &[String]) -> fmt::Result {
    if lines.is_empty() {
        return Ok(());
    }
    writeln!(f, "\n{title}")?;
    lines.iter().try_for_each(|line| writeln!(f, "  {line}"))
}

/// Returns a figure as text, or a dash if it was not measured.
fn shown(row: &Value, path: &str) -> String {
    figure(row, path).map_or_else(|| "–".to_owned(), number)
}
