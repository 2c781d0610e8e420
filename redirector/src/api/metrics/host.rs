//! Metrics of this agent and its host: health, load and circuit breakers.

use std::fmt;

use redirector_policy::slots::FULL_SHARE;

use super::Views;
use super::encoder::{Encoder, from_ms, from_percent};
use crate::api::view::names::variant_name;
use crate::api::view::{BreakerStatus, HealthStatus};

pub(super) fn agent(out: &mut Encoder, views: &Views) -> fmt::Result {
    let mut rows =
        out.table(views.own(), ["node", "version"], |own| [own.name.clone(), env!("CARGO_PKG_VERSION").into()]);
    rows.gauge("build_info", "Name of this node, and version of its program.", |_| true)?;
    let mut rows = out.single(views.certificate_expires_at_s);
    rows.gauge("certificate_expiry_timestamp_seconds", "End of the validity of this agent's certificate.", |at| at)?;
    out.single(Some(views.age.unwrap_or_default())).gauge(
        "state_age_seconds",
        "Age of the agent's state in this scrape. It is 0 unless the agent is busy.",
        |age| age.as_secs_f64(),
    )
}

pub(super) fn health(out: &mut Encoder, health: Option<&HealthStatus>) -> fmt::Result {
    let mut rows = out.single(health);
    rows.gauge("health_score", "Health score of this node, 0 to 100.", |health| health.score)?;
    rows.gauges("health_points", "Points of each area of the score, 0 to 25.", "area", |health| {
        health.areas.iter().map(|area| (variant_name(area.area), area.points))
    })?;
    rows.gauge("health_slot_share_ratio", "Part of its slots that this node keeps.", |health| {
        f64::from(health.slot_share) / f64::from(FULL_SHARE)
    })?;
    rows.gauge("health_draining", "Whether this node moves all its slots and VIPs away.", |health| health.is_draining)?;
    rows.gauge("storage_failing", "Whether this node's data directory fails.", |health| {
        health.storage_failure.is_some()
    })?;
    rows.counter("dropped_log_lines", "Log lines that were dropped.", |health| health.dropped_log_lines)?;
    rows.gauge("shed_level", "Shed level of this node, 0 to 3.", |health| health.load.level)?;
    rows.gauges("load_ratio", "Load of this node, by source.", "source", |health| {
        let load = health.load.load;
        [("softirq", load.softirq), ("packets", load.packets), ("flows", load.flows), ("queue", load.queue)]
            .map(|(source, percent)| (source, from_percent(percent)))
    })?;
    rows.gauge("capacity_packets_per_second", "Packets that this host can handle, if that is known.", |health| {
        Some(health.load.capacity).filter(|capacity| *capacity != 0)
    })?;
    // The name of a reading ends with its unit. Prometheus has the unit in the metric's name instead.
    let readings = health.iter().flat_map(|health| &health.metrics);
    let mut rows = out
        .table(readings, ["reading"], |reading| [reading.name.trim_end_matches("-%").trim_end_matches("-ms").into()]);
    rows.state("host_state", "Whether a reading of this host is good, poor or bad.", |reading| {
        Some(variant_name(reading.severity))
    })?;
    rows.gauge("host_ratio", "Readings that are shares.", |reading| {
        from_percent(reading.value.filter(|_| reading.name.ends_with("-%")))
    })?;
    rows.gauge("host_seconds", "Readings that are times.", |reading| {
        from_ms(reading.value.filter(|_| reading.name.ends_with("-ms")))
    })
}

pub(super) fn breakers(out: &mut Encoder, breakers: &[BreakerStatus]) -> fmt::Result {
    let mut rows = out.table(breakers, ["breaker"], |breaker| [breaker.name.clone()]);
    rows.state("breaker_state", "State of a circuit breaker.", |breaker| Some(variant_name(breaker.state)))?;
    rows.gauge("breaker_failures", "Failures that count towards opening a breaker.", |breaker| breaker.failures)?;
    rows.counter("breaker_openings", "How often a breaker opened.", |breaker| breaker.counters.opened)?;
    rows.counter("breaker_trials", "Trials that a breaker allowed.", |breaker| breaker.counters.trials)?;
    rows.counters(
        "breaker_calls",
        "Calls through a breaker, by result.",
        "result",
        |BreakerStatus { counters: calls, .. }| {
            [("succeeded", calls.succeeded), ("failed", calls.failed), ("late", calls.late), ("skipped", calls.skipped)]
        },
    )
}
