//! Speeds up cluster tests: divides the long timeouts of the leader's planner by a factor. Release builds ignore it.
//!
//! Failure detection, and the short times that cover the delay of a message, always keep their values.

use std::env;
use std::num::NonZeroU32;

use redirector_cluster::raft::commands;
use redirector_cluster::raft::driver::coordinator::PlannerConfig;
use redirector_config::{Config, ConfigVersion};
use redirector_node::shedding::slot_share::{RECOVERY_STEP, SlotShare};
use redirector_policy::planner::PlannerTimeouts;

const FACTOR_ENV: &str = "REDIRECTOR_PLANNER_SPEEDUP";

fn factor() -> u32 {
    match env::var(FACTOR_ENV) {
        Ok(text) if cfg!(debug_assertions) => text.parse().map_or(1, NonZeroU32::get),
        _ => 1,
    }
}

/// Returns the settings for this agent's planner.
pub(crate) fn planner(config: &Config, version: ConfigVersion) -> PlannerConfig {
    let planner = commands::planner(config, version);
    PlannerConfig { timeouts: shorten(planner.timeouts), ..planner }
}

fn shorten(timeouts: PlannerTimeouts) -> PlannerTimeouts {
    let factor = factor();
    PlannerTimeouts {
        down: timeouts.down / factor,
        agent_down: timeouts.agent_down / factor,
        forwarding: timeouts.forwarding / factor,
        late: timeouts.late / factor,
        settling: timeouts.settling / factor,
        voter: timeouts.voter / factor,
        ..timeouts
    }
}

/// Returns the slot share with which this node starts.
pub(crate) fn slot_share() -> SlotShare {
    SlotShare::full(RECOVERY_STEP / factor())
}
