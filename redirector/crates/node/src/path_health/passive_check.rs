//! Passive checks: XDP counts TCP events of each path, and the agent evaluates the path by them.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_config::PassiveCheckMode;
use redirector_ebpf::tables::Backend;
use redirector_tables::desired::DesiredTables;
use redirector_tables::paths::PathTables;
use redirector_tables::tcp_counts::Counts;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use super::passive::{PassiveFault, Signals};

/// If more flows per second than this open, XDP samples fewer of them. Below a quarter of it, XDP samples more. The
/// table of recent SYNs must hold a few seconds of them.
const MAX_SAMPLED_PER_SECOND: u64 = 4000;
/// A backend on trial is still reported for this long. Its first clients need that time to repeat their SYNs.
const TRIAL_TIME: Duration = Duration::from_secs(5);

/// Passive check of one path.
pub(super) struct PassiveCheck {
    backend: u16,
    rank: u8,
    pool: u16,
    passive: PassiveCheckMode,
    /// The other paths of the same backend.
    others: Vec<u16>,
    signals: Signals,
}

/// Passive check of a path, as in `get backends`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PassiveCheckStatus {
    /// Recent counts of the sampled flows.
    pub recent: Counts,
    /// One flow in this many is sampled.
    pub one_in: u32,
    /// The fault that was found, if there is one.
    pub fault: Option<String>,
}

/// Returns the backend of each path, and the path's rank there.
pub(super) fn path_ranks(desired: &DesiredTables) -> BTreeMap<u16, (u16, u8, Backend)> {
    let ranks = |(&id, backend): (&u16, &Backend)| {
        let entry = *backend;
        (0..).zip(entry.paths).filter(|(_, path)| *path != 0).map(move |(rank, path)| (path, (id, rank, entry)))
    };
    desired.registry.backends.iter().flat_map(ranks).collect()
}

impl PassiveCheck {
    /// Starts the check of a path at its current counters.
    pub(super) fn new(
        maps: &impl PathTables,
        path: u16,
        path_rank: (u16, u8, Backend),
        passive: PassiveCheckMode,
        now: Time,
    ) -> Self {
        let (backend, rank, entry) = path_rank;
        let others = entry.paths.into_iter().filter(|other| ![0, path].contains(other)).collect();
        let signals = Signals::new(now, maps.tcp_stats(backend, rank));
        Self { backend, rank, pool: entry.pool, passive, others, signals }
    }

    /// Applies a new configuration, and keeps the counts if the path has not moved.
    pub(super) fn configure(&mut self, next: Self) {
        let is_same = (self.backend, self.rank) == (next.backend, next.rank);
        let signals = if is_same { self.signals.clone() } else { next.signals.clone() };
        *self = Self { signals, ..next };
    }

    /// Returns whether the check is enabled.
    fn is_enabled(&self) -> bool {
        self.passive != PassiveCheckMode::Off
    }

    /// Returns whether the path must stay out. It needs another path of its backend that is `admitted`.
    pub(super) fn is_ejected(&self, now: Time, admitted: impl Fn(u16) -> bool) -> bool {
        self.passive == PassiveCheckMode::Eject
            && self.signals.is_out(now)
            && self.others.iter().any(|other| admitted(*other))
    }

    /// Returns whether the backend has other paths, but none of them is `used`.
    pub(super) fn has_no_other_path(&self, used: impl Fn(u16) -> bool) -> bool {
        !self.others.is_empty() && !self.others.iter().any(|other| used(*other))
    }

    /// Returns the fault that was found.
    pub(super) fn complaint(&self) -> Option<PassiveFault> {
        self.signals.complaint()
    }

    /// Returns the path's pool, if recent connections show that the path works.
    pub(super) fn working_pool(&self) -> Option<u16> {
        self.signals.works().then_some(self.pool)
    }

    /// Returns the path's pool.
    pub(super) fn pool(&self) -> u16 {
        self.pool
    }

    /// Returns whether to eject the path: it is faulty, the configuration says so, and another path of its backend is `is_eligible`.
    pub(super) fn should_eject(&self, is_eligible: impl Fn(u16) -> bool) -> bool {
        let is_bad = self.passive == PassiveCheckMode::Eject && self.signals.complaint().is_some();
        is_bad && self.others.iter().any(|other| is_eligible(*other))
    }

    /// Returns whether new flows may avoid its backend: it is the only path, and its SYNs get no response.
    pub(super) fn may_avoid_backend(&self) -> bool {
        let is_unanswered = matches!(self.signals.complaint(), Some(PassiveFault::Unanswered(_)));
        self.passive == PassiveCheckMode::Eject && self.others.is_empty() && is_unanswered
    }

    /// Returns whether new flows avoid its backend until its next trial.
    pub(super) fn is_avoided(&self, now: Time) -> bool {
        self.passive == PassiveCheckMode::Eject && self.signals.is_out(now)
    }

    /// Returns why they do. The fault counts until the trial could have shown it again.
    pub(super) fn why_avoided(&self, now: Time) -> Option<PassiveFault> {
        self.signals.fault().filter(|_| self.is_avoided(now - TRIAL_TIME))
    }

    /// Takes the path out until its next trial.
    pub(super) fn eject(&mut self, now: Time) {
        self.signals.eject(now);
    }

    /// Reads the counters, and adds the recent counts to those of the pool.
    pub(super) fn tick(&mut self, maps: &impl PathTables, pools: &mut BTreeMap<u16, Counts>) {
        self.signals.tick(maps.tcp_stats(self.backend, self.rank));
        let pool = pools.entry(self.pool).or_default();
        *pool = *pool + self.signals.recent();
    }

    /// Records that another check has found a fault of the path.
    pub(super) fn note_outage(&mut self, now: Time) {
        self.signals.note_outage(now);
    }

    /// Evaluates the path by its recent counts and those of its pool.
    pub(super) fn evaluate(&mut self, path: &str, pools: &BTreeMap<u16, Counts>, now: Time) {
        let had_fault = self.signals.complaint().is_some();
        self.signals.evaluate(pools.get(&self.pool).copied().unwrap_or_default() - self.signals.recent(), now);
        match self.signals.complaint() {
            Some(complaint) if !had_fault => tracing::warn!(path, "passive check failed: {complaint}"),
            None if had_fault => tracing::info!(path, "passive check passes again"),
            _ => {}
        }
    }

    /// Returns how many sampled flows have opened in the last tick.
    pub(super) fn opened(&self) -> u64 {
        self.signals.last().syns
    }

    /// Returns why the path was last ejected.
    pub(super) fn fault(&self) -> Option<String> {
        self.signals.fault().map(|fault| fault.to_string())
    }

    /// Returns the check for `get backends`. `sampling` is
    /// [`redirector_ebpf::tables::path_monitor::PathMonitorConfig::sampling`].
    pub(super) fn status(&self, sampling: u8) -> Option<PassiveCheckStatus> {
        self.is_enabled().then(|| PassiveCheckStatus {
            recent: self.signals.recent(),
            one_in: 1 << sampling.saturating_sub(1),
            fault: self.signals.complaint().map(|complaint| complaint.to_string()),
        })
    }
}

/// The paths whose flows are checked. Most paths of a large site have no TCP events, so a look at their counters is enough.
#[derive(Default)]
pub(super) struct PassiveSchedule {
    /// Paths with recent events, or with a fault.
    active: Vec<u16>,
    /// All others.
    quiet: Vec<QuietPath>,
}

/// A path without recent events.
struct QuietPath {
    path: u16,
    backend: u16,
    rank: u8,
    /// Its counters, which have not changed for a while.
    counted: Counts,
}

impl PassiveSchedule {
    /// Creates the list from all paths.
    pub(super) fn of<'a>(paths: impl Iterator<Item = (u16, &'a PassiveCheck)>) -> Self {
        let mut checked = Self::default();
        paths.filter(|(_, flows)| flows.is_enabled()).for_each(|(path, flows)| checked.add(path, flows));
        checked
    }

    fn add(&mut self, path: u16, flows: &PassiveCheck) {
        let PassiveCheck { backend, rank, ref signals, .. } = *flows;
        if signals.recent() != Counts::default() || signals.complaint().is_some() {
            self.active.push(path)
        } else {
            self.quiet.push(QuietPath { path, backend, rank, counted: signals.counted() })
        }
    }

    /// Returns the paths with recent events, or with a fault.
    pub(super) fn active(&self) -> &[u16] {
        &self.active
    }

    /// Returns whether there are none.
    pub(super) fn is_empty(&self) -> bool {
        self.active.is_empty() && self.quiet.is_empty()
    }

    /// Removes and returns the paths that have to be evaluated. [`Self::put_back`] takes them again.
    pub(super) fn take_active(&mut self, maps: &impl PathTables) -> Vec<u16> {
        let has_changed = |quiet: &mut QuietPath| maps.tcp_stats(quiet.backend, quiet.rank) != quiet.counted;
        self.active.extend(self.quiet.extract_if(.., has_changed).map(|quiet| quiet.path));
        std::mem::take(&mut self.active)
    }

    /// Adds paths that were evaluated.
    pub(super) fn put_back<'a>(&mut self, paths: impl Iterator<Item = (u16, &'a PassiveCheck)>) {
        paths.for_each(|(path, flows)| self.add(path, flows));
    }
}

/// Returns the sampling rate for the next tick. `opened` is the number of sampled flows that opened in the last one.
pub(super) fn sampling_rate(sampling: u8, opened: u64) -> u8 {
    match sampling {
        0 => 1,
        sampling if opened > MAX_SAMPLED_PER_SECOND => sampling.saturating_add(1).min(16),
        sampling if opened < MAX_SAMPLED_PER_SECOND / 4 => sampling.saturating_sub(1).max(1),
        sampling => sampling,
    }
}
