//! Metrics of this agent and its host: health, load and circuit breakers.

use std::fmt;

use super::Views;
use super::encoder::{Encoder, from_ms, from_percent, word};
use crate::api::view::{BreakerStatus, HealthStatus};

pub(super) fn agent(out: &mut Encoder, views: &Views) -> fmt::Result {
    let mut t = out.table(views.own(), ["node", "version"], |own| [own.name.clone(), env!("CARGO_PKG_VERSION").into()]);
    t.gauge("build_info", "Name of this node, and version of its program.", |_| true)?;
    let mut t = out.single(views.certificate_expires_at_s);
    t.gauge("certificate_expiry_timestamp_seconds", "End of the validity of this agent's certificate.", |at| at)?;
    out.single(Some(views.age.unwrap_or_default())).gauge(
        "state_age_seconds",
        "Age of the agent's state in this scrape. It is 0 unless the agent is busy.",
        |age| age.as_secs_f64(),
    )
}

pub(super) fn health(out: &mut Encoder, health: Option<&HealthStatus>) -> fmt::Result {
    let mut t = out.single(health);
    t.gauge("health_score", "Health score of this node, 0 to 100.", |health| health.score)?;
    t.gauges("health_points", "Points of each area of the score, 0 to 25.", "area", |health| {
        health.areas.iter().map(|one| (word(one.area), one.points))
    })?;
    t.gauge("health_slot_share_ratio", "Part of its slots that it keeps.", |health| {
        f64::from(health.slot_share) / 4.0
    })?;
    t.gauge("health_draining", "Whether it moves all its slots and VIPs away.", |health| health.is_draining)?;
    t.gauge("storage_failing", "Whether its data directory fails.", |health| health.storage_failure.is_some())?;
    t.counter("dropped_log_lines", "Log lines that were dropped.", |health| health.dropped_log_lines)?;
    t.gauge("shed_level", "Shed level of this node, 0 to 3.", |health| health.load.level)?;
    t.gauges("load_ratio", "Load of this node, by source.", "source", |health| {
        let load = health.load.load;
        [("softirq", load.softirq), ("packets", load.packets), ("flows", load.flows), ("queue", load.queue)]
            .map(|(source, percent)| (source, from_percent(percent)))
    })?;
    t.gauge("capacity_packets_per_second", "Packets that this host can handle, if that is known.", |health| {
        Some(health.load.capacity).filter(|capacity| *capacity != 0)
    })?;
    let readings = health.iter().flat_map(|health| &health.metrics);
    let mut t =
        out.table(readings, ["reading"], |one| [one.name.trim_end_matches("-%").trim_end_matches("-ms").into()]);
    t.state("host_state", "Whether a reading of this host is good, poor or bad.", |one| Some(word(one.severity)))?;
    t.gauge("host_ratio", "Readings that are shares.", |one| {
        from_percent(one.value.filter(|_| one.name.ends_with("-%")))
    })?;
    t.gauge("host_seconds", "Readings that are times.", |one| from_ms(one.value.filter(|_| one.name.ends_with("-ms"))))
}

pub(super) fn breakers(out: &mut Encoder, breakers: &[BreakerStatus]) -> fmt::Result {
    let mut t = out.table(breakers, ["breaker"], |breaker| [breaker.name.clone()]);
    t.state("breaker_state", "State of a circuit breaker.", |breaker| Some(word(breaker.state)))?;
    t.gauge("breaker_failures", "Failures that count towards opening it.", |breaker| breaker.failures)?;
    t.counter("breaker_openings", "How often it opened.", |breaker| breaker.counters.opened)?;
    t.counter("breaker_trials", "Trials that it allowed.", |breaker| breaker.counters.trials)?;
    t.counters("breaker_calls", "Its calls, by result.", "result", |BreakerStatus { counters: calls, .. }| {
        [("succeeded", calls.succeeded), ("failed", calls.failed), ("late", calls.late), ("skipped", calls.skipped)]
    })
}
