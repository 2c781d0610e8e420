//! How a node reacts to its own load (`[shedding]`) and its own health (`[health]`).

use std::net::IpAddr;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::parse::reader::Reader;
use crate::parse::values;

/// Most tracked addresses. Each gets up to 25 pings per second from each node.
const TRACKED_MAX: usize = 8;

/// The settings of `[shedding]`: when new flows are denied because of load, and how.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SheddingConfig {
    /// Packets per second that this host can handle. 0: what `redirector doctor --capacity` measured. Without a
    /// measurement, packets do not count as load.
    pub capacity: u32,
    /// Whether the CPU time spent in soft interrupts counts as load.
    pub count_softirq: bool,
    /// What the sender of a denied packet gets.
    pub deny_action: DenyAction,
}

/// What the sender of a denied packet gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum DenyAction {
    /// No response: the packet is dropped.
    Drop,
    /// A TCP RST, or ICMP port unreachable.
    Reject,
}

impl Default for SheddingConfig {
    fn default() -> Self {
        Self { capacity: 0, count_softirq: true, deny_action: DenyAction::Drop }
    }
}

/// The settings of `[health]`: what a node does if its own health is bad.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthConfig {
    /// Whether an unhealthy node gives up its slots and VIPs. If not, its health is only reported.
    pub drain_when_unhealthy: bool,
    /// Addresses that a node must reach to serve its clients. Empty: its default routers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub track: Vec<IpAddr>,
}

impl Default for HealthConfig {
    fn default() -> Self {
        Self { drain_when_unhealthy: true, track: Vec::new() }
    }
}

pub(crate) fn shedding(r: &mut Reader<'_>) -> SheddingConfig {
    let default = SheddingConfig::default();
    SheddingConfig {
        capacity: r.number("capacity", 0..=u32::MAX).unwrap_or(default.capacity),
        count_softirq: r.flag("count_softirq").unwrap_or(default.count_softirq),
        deny_action: r.choice("deny_action").unwrap_or(default.deny_action),
    }
}

pub(crate) fn health(r: &mut Reader<'_>) -> HealthConfig {
    let default = HealthConfig::default();
    HealthConfig {
        drain_when_unhealthy: r.flag("drain_when_unhealthy").unwrap_or(default.drain_when_unhealthy),
        track: tracked(r),
    }
}

fn tracked(r: &mut Reader<'_>) -> Vec<IpAddr> {
    let items = r.elements("track");
    if items.len() > TRACKED_MAX {
        let fix = "write a few addresses that answer pings, as in [\"192.0.2.254\"]";
        r.report("track", format!("at most {TRACKED_MAX} addresses can be tracked"), fix);
    }
    items.iter().filter_map(|item| item.parsed(values::address)).collect()
}
