//! Runs the L4 checks and probes of all paths to backends, and connects [`PathSet`] to their results and to BPF maps.

pub mod faults;
mod input;
pub mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path as FilePath;

use anyhow::{Context as _, Result};
use input::PathsInput;
use redirector_base::boot::boot_id;
use redirector_base::clock::TimeExt as _;
use redirector_config::Config;
use redirector_dataplane::maps::paths::PathMaps;
use redirector_node::path_health::monitor_plan::PathMonitorPlan;
use redirector_node::path_health::path_set::{PathSet, RunningChecks};
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;
use status::PathStatus;

use super::l4_check::L4Checker;
use super::probe::{self, ProbeResults, Prober};
use crate::heartbeat::PathMonitorStats;

/// All paths of this node.
pub struct Paths {
    /// Their states, which the node updates in each tick.
    pub states: PathSet<ProbeResults, PathMaps>,
    /// What the paths were last configured from.
    input: Option<PathsInput>,
    prober: Prober,
    l4_checker: L4Checker,
}

impl Paths {
    /// Creates a checker for the maps that are pinned in `directory`.
    pub fn open(directory: &FilePath) -> Result<Self> {
        Ok(Self {
            states: PathSet::new(PathMaps::open(directory)?, boot_id()),
            input: None,
            prober: Prober::new(directory),
            l4_checker: L4Checker::new(directory),
        })
    }

    /// Applies a configuration. Returns the plan for the heartbeats to path ends. `None`: nothing about paths has changed.
    pub fn configure(&mut self, config: &Config, desired: &DesiredTables) -> Result<Option<PathMonitorPlan>> {
        let input = PathsInput::of(config, desired);
        if self.input.as_ref().is_some_and(|last| last.is_same(&input)) {
            return Ok(None);
        }
        // If this fails, the next call tries again.
        self.input = None;

        let targets = desired.watched.iter().filter_map(|(&id, watched)| Some((id, watched.probe.clone()?)));
        let services = desired.watched.iter().filter_map(|(&id, watched)| Some((id, watched.services.as_ref()?)));
        let checks = RunningChecks {
            probes: self.prober.configure(targets.collect()).context("probes")?,
            services: self.l4_checker.configure(services)?,
        };
        let plan = self.states.configure(config, desired, checks, Time::now())?;
        self.input = Some(input);
        Ok(Some(plan))
    }

    /// Sets whether this node's own link seems to lose frames. L4 checks then need more timeouts to fail.
    pub fn set_lossy_link(&self, is_lossy: bool) {
        self.l4_checker.set_lossy_link(is_lossy);
    }

    /// Returns what runs the probes.
    pub fn prober(&self) -> &Prober {
        &self.prober
    }

    /// Returns how often the result of any check has changed.
    pub fn result_changes(&self) -> u64 {
        probe::changes()
    }

    /// Returns the state of the paths to these backends, for `get backends`.
    pub fn status(&self, backends: &BTreeSet<u16>, stats: &BTreeMap<u16, PathMonitorStats>) -> Vec<PathStatus> {
        let now = Time::now();
        let paths = self.states.paths().iter().filter(|(_, path)| backends.contains(&path.backend.0));
        let statuses = paths.map(|(&id, path)| PathStatus {
            path: id,
            state: path.health.state,
            state_age_ms: (now - path.health.since).as_millis() as u64,
            reason: path.why(),
            failures: path.health.falls,
            heartbeats: path.monitor().and_then(|monitor| stats.get(&monitor).copied()),
            services: status::of_services(&path.services),
            probe: path.probed.as_ref().map(|probed| probed.status()),
            passive_check: path.passive_status(),
        });
        statuses.collect()
    }
}
