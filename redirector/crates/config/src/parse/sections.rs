//! Reads the top-level tables into a [`Config`], and the small tables that have no module of their own.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use redirector_ebpf::abi::BACKENDS_MAX;
use redirector_ebpf::tables::flow::TIMEOUT_MAX_S;

use super::cluster::cluster;
use super::node::node;
use super::pools::pool;
use super::reader::Reader;
use super::services::service;
use super::{members, values, vips};
use crate::model::{decap, hook, host};
use crate::*;

/// Range of idle times. The agent expires flows at most once a second.
const IDLE_TIMES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(TIMEOUT_MAX_S);

/// Range of `down_after`. Within a second, a suspect node may come back by itself. More than an hour leaves the cluster
/// without redundancy for too long.
const DOWN_AFTER: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3600);

/// Reads the whole file. Relative paths start at `directory`.
pub(crate) fn config(root: &mut Reader<'_>, directory: Option<&Path>, running: Option<&Config>) -> Config {
    let directory = directory.unwrap_or(Path::new(""));
    // The error for an unknown table lists the valid ones in the order in which they are read here.
    let interfaces = root.tables("interface", interface);
    let mut config = Config {
        node: node(root),
        cluster: root.table_or_empty("cluster", |r| cluster(r, directory)),
        map_sizes: root.table("map_sizes", map_sizes).unwrap_or_default(),
        liveness: root.table("liveness", liveness).unwrap_or_default(),
        limits: root.table("limits", limits).unwrap_or_default(),
        flow_timeouts: root.table("flow_timeouts", timeouts).unwrap_or_default(),
        replication: root.table("replication", replication).unwrap_or_default(),
        shedding: root.table("shedding", host::shedding).unwrap_or_default(),
        health: root.table("health", host::health).unwrap_or_default(),
        hooks: root.tables("hook", hook::hook),
        members: Vec::new(),
        witnesses: Vec::new(),
        vips: root.tables("vip", vips::vip),
        services: root.tables("service", service),
        pools: root.tables("pool", |r| Arc::new(pool(r))),
        interfaces,
        confirm_within: Duration::ZERO,
        decap: root.table("decap", decap::decap),
    };
    members::read(root, &mut config, running);
    config.add_implied();
    config.with_local_names()
}

/// Reads the settings that all nodes share, and takes the rest from a node's own configuration.
pub(crate) fn shared(root: &mut Reader<'_>, own: &Config) -> Config {
    // Asking for a table keeps it from being reported as unknown.
    for name in text::NODE_TABLES {
        root.item(name);
    }
    let mut config = Config {
        liveness: root.table("liveness", liveness).unwrap_or_default(),
        limits: root.table("limits", limits).unwrap_or_default(),
        flow_timeouts: root.table("flow_timeouts", timeouts).unwrap_or_default(),
        replication: root.table("replication", replication).unwrap_or_default(),
        shedding: root.table("shedding", host::shedding).unwrap_or_default(),
        health: root.table("health", host::health).unwrap_or_default(),
        members: Vec::new(),
        witnesses: Vec::new(),
        vips: root.tables("vip", vips::vip),
        services: root.tables("service", service),
        pools: root.tables("pool", |r| Arc::new(pool(r))),
        confirm_within: Duration::ZERO,
        ..own.clone()
    };
    members::read(root, &mut config, Some(own));
    config.add_implied();
    config.with_local_names()
}

/// Reads the objects that a controller has sent as `text`.
pub(crate) fn bundle(root: &mut Reader<'_>, text: &str) -> Bundle {
    Bundle {
        text: text.to_owned(),
        vips: root.tables("vip", vips::vip),
        services: root.tables("service", service),
        pools: root.tables("pool", |r| Arc::new(pool(r))),
    }
}

fn liveness(r: &mut Reader<'_>) -> LivenessConfig {
    let default = LivenessConfig::default();
    LivenessConfig {
        heartbeat: r.parsed("heartbeat", values::heartbeats).unwrap_or(default.heartbeat),
        down_after: r.duration("down_after", DOWN_AFTER).unwrap_or(default.down_after),
    }
}

fn map_sizes(r: &mut Reader<'_>) -> MapSizesConfig {
    let default = MapSizesConfig::default();
    let largest = MapSizesConfig::LARGEST;
    MapSizesConfig {
        flows4: r.size("flows4", 1024..=largest.flows4).unwrap_or(default.flows4),
        flows6: r.size("flows6", 1024..=largest.flows6).unwrap_or(default.flows6),
        services: r.size("services", 16..=largest.services).unwrap_or(default.services),
        backends: r.size("backends", 16..=BACKENDS_MAX).unwrap_or(default.backends),
        vips: r.size("vips", 16..=largest.vips).unwrap_or(default.vips),
        pools: r.size("pools", 16..=largest.pools).unwrap_or(default.pools),
    }
}

fn limits(r: &mut Reader<'_>) -> LimitsConfig {
    let default = LimitsConfig::default();
    LimitsConfig {
        new_flows_per_second: r.number("new_flows_per_second", 0..=u32::MAX).unwrap_or(default.new_flows_per_second),
        new_flows_per_source: r.number("new_flows_per_source", 0..=u32::MAX).unwrap_or(default.new_flows_per_source),
        replies_per_second: r.number("replies_per_second", 0..=u32::MAX).unwrap_or(default.replies_per_second),
        flow_inserts_per_second: r
            .number("flow_inserts_per_second", 0..=u32::MAX)
            .unwrap_or(default.flow_inserts_per_second),
        min_shed_level: r.number("min_shed_level", 0..=3).unwrap_or(default.min_shed_level),
    }
}

fn replication(r: &mut Reader<'_>) -> ReplicationConfig {
    let default = ReplicationConfig::default();
    ReplicationConfig { enabled: r.flag("enabled").unwrap_or(default.enabled) }
}

fn timeouts(r: &mut Reader<'_>) -> FlowTimeoutsConfig {
    let default = FlowTimeoutsConfig::default();
    FlowTimeoutsConfig {
        tcp_syn: r.duration("tcp_syn", IDLE_TIMES).unwrap_or(default.tcp_syn),
        tcp_established: r.duration("tcp_established", IDLE_TIMES).unwrap_or(default.tcp_established),
        tcp_close: r.duration("tcp_close", IDLE_TIMES).unwrap_or(default.tcp_close),
        udp: r.duration("udp", IDLE_TIMES).unwrap_or(default.udp),
        udp_stream: r.duration("udp_stream", IDLE_TIMES).unwrap_or(default.udp_stream),
    }
}

fn interface(r: &mut Reader<'_>) -> InterfaceConfig {
    InterfaceConfig {
        name: r.required("name", values::interface, "add name = \"eth0\"").unwrap_or_default(),
        alias: r.parsed("alias", values::interface),
        mode: r.choice("mode").unwrap_or(XdpMode::Auto),
    }
}
