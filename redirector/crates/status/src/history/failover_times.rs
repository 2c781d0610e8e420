//! How long the failovers took that this agent has seen. Each time counts from the failed node's last heartbeat.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Upper bounds of the buckets, in ms. They cover the shortest timeout of heartbeats, and an election.
const BOUNDS_MS: [u64; 12] = [5, 10, 25, 50, 100, 200, 350, 500, 1000, 2500, 5000, 10_000];

/// The failovers since the agent started.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct FailoverTimes {
    /// Until this node suspected the peer. From then on, the next owners serve its slots.
    pub suspected: TimeHistogram,
    /// Until this node held a VIP of the peer.
    pub vip_acquired: TimeHistogram,
    /// Until this node knew that the cluster has committed the peer as down.
    pub committed: TimeHistogram,
}

/// A histogram of times.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TimeHistogram {
    /// Upper bounds in ms, each with the number of all times up to it.
    pub buckets: Vec<(u64, u64)>,
    /// Number of times.
    pub count: u64,
    /// Their sum.
    pub sum_ms: u64,
}

impl Default for TimeHistogram {
    fn default() -> Self {
        Self { buckets: BOUNDS_MS.map(|bound| (bound, 0)).into(), count: 0, sum_ms: 0 }
    }
}

impl TimeHistogram {
    pub fn record(&mut self, time_ms: u64) {
        self.buckets.iter_mut().filter(|(bound, _)| time_ms <= *bound).for_each(|(_, count)| *count += 1);
        self.count += 1;
        self.sum_ms += time_ms;
    }
}
