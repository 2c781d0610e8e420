//! The plots of the measurements.

use anyhow::Result;
use serde_json::Value;

use super::Results;
use super::plot::{
    Bar, CLUSTER, Distribution, OTHERS, STATEFUL, STATELESS, Series, bars, free_colour, histograms, lines,
};
use super::shape::{figure, text};

pub(super) struct Plot {
    pub(super) name: &'static str,
    pub(super) of: &'static str,
    pub(super) caption: &'static str,
    pub(super) svg: String,
}

/// Draws all plots for which there are results.
pub(super) fn all(results: &Results) -> Result<Vec<Plot>> {
    let mut plots = Vec::new();
    let mut add = |name, of, caption, svg: Option<String>| {
        plots.extend(svg.map(|svg| Plot { name, of, caption, svg }));
    };
    let compare = compare(results.rows("compare"))?;
    add("compare", "compare", "Rates as a share of direct: median of the rounds. Ticks are p10 and p90.", compare);
    let packet = cost_by_flows(results.rows("packet"), "flows", |row| text(row, "cell"))?;
    add("packet", "packet", "Time per packet by number of flows, as a ratio to the floor.", packet);
    let forward = forward(results.rows("forward"))?;
    add("forward", "forward", "Packets per second, relative to the floor. Red: target.", forward);
    let failover = failover(results.rows("failover"))?;
    add("failover", "failover", "Distribution of the longest gap, by fault.", failover);
    let lag = lag(results.rows("replicate"))?;
    add("lag", "replicate", "Replication lag: the bar ends at p99, ticks are p50 and maximum. Red: target.", lag);
    let rewrite = rewrite(results.rows("rewrite"))?;
    add("rewrite", "rewrite", "Time to the new slot table, p99. Red: target.", rewrite);
    for (name, axis, caption) in [
        ("cost", "flows", "Time per packet by number of flows, as a ratio to the floor."),
        ("services", "services", "The same by number of services, with packets to all of them."),
        ("backends", "backends", "The same by number of backends of the pool, with 100,000 flows."),
        ("nodes", "nodes", "The same by number of nodes, with 100,000 flows."),
    ] {
        let rows: Vec<Value> = results.rows("scale").iter().filter(|row| text(row, "axis") == axis).cloned().collect();
        add(name, "scale", caption, cost(&rows, axis, "count", |row| text(row, "cell"))?);
    }
    let cpu = cpu(results.rows("cpu"))?;
    add(
        "cpu",
        "cpu",
        "An agent's share of one core: the median of five agents. The tick is the highest. Red: target.",
        cpu,
    );
    Ok(plots)
}

/// Draws a line for each cell with results for several numbers of flows.
fn cost_by_flows(rows: &[Value], x: &str, name: fn(&Value) -> String) -> Result<Option<String>> {
    let several = |row: &&Value| rows.iter().filter(|other| name(other) == name(row)).count() > 1;
    let rows: Vec<Value> = rows.iter().filter(several).cloned().collect();
    cost(&rows, x, x, name)
}

fn cost(rows: &[Value], axis: &str, x: &str, name: fn(&Value) -> String) -> Result<Option<String>> {
    let mut series: Vec<Series> = Vec::new();
    for row in rows {
        let (Some(x), Some(y)) = (figure(row, x), figure(row, "ratio_median")) else { continue };
        let name = name(row);
        let at = series.iter().position(|one| one.name == name).unwrap_or_else(|| {
            let colour = match name.as_str() {
                "stateful, whole cluster" => CLUSTER,
                name if name.contains("forward") || name.contains("entering") => OTHERS,
                name if name.starts_with("stateful") => STATEFUL,
                _ => STATELESS,
            };
            let colour = free_colour(&series, colour);
            series.push(Series { name, colour, points: Vec::new() });
            series.len() - 1
        });
        series[at].points.push((x, y));
    }
    if series.is_empty() {
        return Ok(None);
    }
    lines(axis, "ratio to the floor", &series, None).map(Some)
}

fn bars_if_any(unit: &str, all: Vec<Bar>) -> Result<Option<String>> {
    if all.is_empty() { Ok(None) } else { bars(unit, &all).map(Some) }
}

fn compare(rows: &[Value]) -> Result<Option<String>> {
    let bar = |row: &Value| {
        Some(Bar {
            label: format!("{}, {}", text(row, "workload"), text(row, "balancer")),
            colour: if row["balancer"].as_str().is_some_and(|name| name.starts_with("Redirector")) {
                STATELESS
            } else {
                OTHERS
            },
            value: figure(row, "rate.ratio_median")?,
            marks: vec![figure(row, "rate.ratio_p10")?, figure(row, "rate.ratio_p90")?],
            target: None,
        })
    };
    let balanced = rows.iter().filter(|row| row["balancer"] != "direct");
    bars_if_any("requests or bits per second; 1.0 is without a balancer", balanced.filter_map(bar).collect())
}

fn forward(rows: &[Value]) -> Result<Option<String>> {
    let bar = |row: &Value| {
        let way = text(row, "way");
        let cores = figure(row, "cores")?;
        let flows = figure(row, "flows")?;
        let colour = match way.as_str() {
            way if !way.starts_with("redirector") => OTHERS,
            way if way.ends_with("stateful") => STATEFUL,
            _ => STATELESS,
        };
        let plural = |count: f64, what: &str| {
            format!("{} {what}{}", super::shape::number(count), if count == 1.0 { "" } else { "s" })
        };
        Some(Bar {
            label: format!("{way}, {}, {}", plural(cores, "core"), plural(flows, "flow")),
            colour,
            value: figure(row, "ratio_median")?,
            marks: Vec::new(),
            target: figure(row, "target"),
        })
    };
    bars_if_any("packets per second, relative to the floor", rows.iter().filter_map(bar).collect())
}

fn failover(rows: &[Value]) -> Result<Option<String>> {
    let distribution = |row: &Value| {
        let kills = row.get("each")?.as_array()?;
        let values: Vec<f64> = kills.iter().filter_map(|kill| figure(kill, "gap_ms")).collect();
        let name = text(row, "fault");
        let colour = if name == "keepalived" { OTHERS } else { STATELESS };
        let name = if name == "keepalived" { name } else { format!("{name}, {}", text(row, "profile")) };
        (!values.is_empty()).then_some(Distribution { name, colour, values })
    };
    let all: Vec<_> = rows.iter().filter_map(distribution).collect();
    if all.is_empty() { Ok(None) } else { histograms("longest gap, ms", &all, 50).map(Some) }
}

fn lag(rows: &[Value]) -> Result<Option<String>> {
    let bar = |row: &Value| {
        let flush = figure(row, "flush_ms")?;
        Some(Bar {
            label: format!("{} flows, flush {flush} ms", super::shape::number(figure(row, "flows")?)),
            colour: if flush > 10.0 { STATELESS } else { STATEFUL },
            value: figure(row, "lag_ms.p99")?,
            marks: vec![figure(row, "lag_ms.p50")?, figure(row, "lag_ms.max")?],
            target: row.get("targets")?.get("lag_ms.p99")?.as_f64(),
        })
    };
    bars_if_any("ms", rows.iter().filter_map(bar).collect())
}

fn rewrite(rows: &[Value]) -> Result<Option<String>> {
    let series = |change: &str, colour| {
        let rows = rows.iter().filter(|row| text(row, "change") == change);
        let points = rows.filter_map(|row| Some((figure(row, "nodes")?, figure(row, "ms.p99")?))).collect();
        Series { name: change.to_owned(), colour, points }
    };
    if rows.is_empty() {
        return Ok(None);
    }
    let all = [series("death", STATELESS), series("ranks", OTHERS)];
    lines("nodes", "ms", &all, rows.iter().find_map(|row| figure(row, "target"))).map(Some)
}

fn cpu(rows: &[Value]) -> Result<Option<String>> {
    let bar = |row: &Value| {
        let at = text(row, "at");
        Some(Bar {
            label: format!("{}, {at}", text(row, "profile")),
            colour: if at == "idle" { STATELESS } else { STATEFUL },
            value: figure(row, "cpu_pct.p50")?,
            marks: vec![figure(row, "cpu_pct.max")?],
            target: figure(row, "target"),
        })
    };
    bars_if_any("% of one core", rows.iter().filter_map(bar).collect())
}
