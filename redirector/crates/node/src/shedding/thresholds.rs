//! The metrics of this host, with their thresholds.
//!
//! The first threshold is beyond what a busy but sound host reaches. At the second one, it cannot do its work.

use serde::{Deserialize, Serialize};

/// What a metric is about. Each area is worth 25 points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Area {
    Cpu,
    Memory,
    Network,
    Storage,
}

impl Area {
    pub const ALL: [Self; 4] = [Self::Cpu, Self::Memory, Self::Network, Self::Storage];
}

/// A metric of this host.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Metric {
    /// The area that it belongs to.
    pub area: Area,
    /// The name, which ends with the unit.
    pub name: &'static str,
    /// The first threshold. Values up to it are good, or down to it if `bad` is less.
    pub good: f64,
    /// The second threshold. Values from here on are bad.
    pub bad: f64,
    /// Whether a bad value alone means that the node must not serve.
    pub is_vital: bool,
}

impl Metric {
    /// CPU time that the hypervisor gave to other guests, average of all CPUs.
    pub const STEAL: Self = Self::new(Area::Cpu, "steal-%", 20.0, 80.0);
    /// Time in soft interrupts, on the CPU with the most of them.
    pub const SOFTIRQ: Self = Self::new(Area::Cpu, "softirq-%", 90.0, 100.0);
    /// Time that CPUs are not idle. It never lowers the score: other metrics measure the effects of a busy CPU.
    pub const BUSY: Self = Self::new(Area::Cpu, "busy-%", 100.0, f64::MAX);
    /// The longest delay of the agent's main task.
    pub const LOOP_DELAY: Self = Self::new(Area::Cpu, "loop-delay-ms", 500.0, 5000.0);
    /// Step of the wall clock. Only certificates depend on it.
    pub const CLOCK_STEP: Self = Self::new(Area::Cpu, "clock-step-ms", 1000.0, 3_600_000.0);
    pub const AVAILABLE: Self = Self::new(Area::Memory, "memory-available-%", 5.0, 1.0);
    /// Time in which all tasks waited for memory.
    pub const PRESSURE: Self = Self::new(Area::Memory, "memory-pressure-%", 20.0, 80.0);
    /// Interfaces with a carrier.
    pub const CARRIER: Self = Self::new(Area::Network, "carrier-%", 100.0, 0.0);
    /// Interfaces with XDP attached in the configured mode.
    pub const ATTACHED: Self = Self::new(Area::Network, "xdp-attached-%", 100.0, 0.0);
    /// Received packets lost before XDP saw them, most often because a ring was full.
    pub const RECEIVE_DROPS: Self = Self::new(Area::Network, "receive-drops-%", 1.0, 50.0);
    /// Peers that reply on their primary link. A node whose primary link is broken still looks alive over its other
    /// links, so it must give up its slots itself.
    pub const FIRST_LINK: Self = Self::new(Area::Network, "primary-link-replies-%", 50.0, 0.0).vital();
    /// Duration of a durable write to the data directory.
    pub const FSYNC: Self = Self::new(Area::Storage, "fsync-ms", 500.0, 4000.0).vital();
    /// Free space of the data directory's file system.
    pub const SPACE: Self = Self::new(Area::Storage, "disk-free-%", 5.0, 0.0);

    /// Creates a metric that is not vital.
    pub const fn new(area: Area, name: &'static str, good: f64, bad: f64) -> Self {
        Self { area, name, good, bad, is_vital: false }
    }

    const fn vital(self) -> Self {
        Self { is_vital: true, ..self }
    }
}
