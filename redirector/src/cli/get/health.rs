//! `get health`: this node's metrics with their thresholds, and its load. It needs the agent.

use anyhow::Result;
use redirector_agent::{HealthStatus, LoadStatus};

use crate::api::view;
use crate::cli::output::{Output, ago, name, text_pairs, text_table, yes};
use crate::cli::target::Target;

fn number(value: f64) -> String {
    if value >= f64::MAX { "-".to_owned() } else { format!("{value}") }
}

/// Formats the shed level, and how long it has lasted.
fn level(load: &LoadStatus) -> String {
    match load.level {
        0 => "0, no flow is denied".to_owned(),
        level => format!("{level} for {}", ago(load.state_age_ms)),
    }
}

fn text(health: &HealthStatus) -> String {
    let points = health.areas.iter().map(|one| format!("{} {}/25", name(one.area), one.points));
    let load = &health.load;
    let parts = load.load;
    let capacity = match load.capacity {
        0 => "unknown".to_owned(),
        capacity => match &load.measured {
            Some(measured) => format!("{capacity} packets/s, measured {}", measured.at()),
            None => format!("{capacity} packets/s"),
        },
    };
    let mut pairs = vec![
        ("score", format!("{} ({})", health.score, points.collect::<Vec<_>>().join(", "))),
        ("share", format!("{} of 4 quarters", health.slot_share)),
        ("moves slots away", yes(health.is_draining)),
        (
            "load",
            format!(
                "{}% (soft interrupts {}, packets {}, flows {}, queue {})",
                parts.greatest().0,
                parts.softirq,
                parts.packets,
                parts.flows,
                parts.queue
            ),
        ),
        ("capacity", capacity),
        ("shed level", level(load)),
        ("dropped log lines", health.dropped_log_lines.to_string()),
    ];
    pairs.extend(health.storage_failure.iter().map(|why| ("storage fails", why.clone())));
    let details = health.metrics.iter().filter_map(|one| one.details.as_deref());
    let details: String = details.map(|details| format!("\n{details}")).collect();
    let rows = health.metrics.iter().map(|one| {
        let numbers = [one.value.map_or_else(|| "fails".to_owned(), number), number(one.good), number(one.bad)];
        let head = [name(one.area), one.name.clone()].into_iter();
        head.chain(numbers).chain([name(one.severity), ago(one.state_age_ms)]).collect()
    });
    let table = text_table("AREA METRIC VALUE GOOD BAD SEVERITY AGE", rows.collect());
    format!("{}\n{table}{details}", text_pairs(pairs))
}

pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let health = target.view("/v1/health", view::health)?;
    output.one(&health, || text(&health))
}
