//! Health settings of a pool: how its paths are checked, and what happens to the flows of a backend that is down.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::text_form;
use crate::HeartbeatTiming;
use crate::parse::reader::Reader;
use crate::parse::values::{self, InvalidValue};

/// Range of the drain timeout. Less than a second lets no flow finish, and more than a week is a forgotten drain.
const DRAIN_TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(7 * 24 * 3600);

/// The settings of `[pool.health]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolHealthConfig {
    /// Timing of the heartbeats to the ends of its paths. `None`: the same as between nodes.
    pub heartbeat: Option<HeartbeatTiming>,
    /// If less than this share of the weight is healthy, in per cent, all backends are used. 1: only if none is
    /// healthy. 0: never; a pool without a healthy backend rejects clients.
    pub panic_threshold: u8,
    /// Whether backends fail the probe on purpose, as a primary fails one for replicas. The panic threshold is then 0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub probe_selects_role: bool,
    /// What happens to the established flows of a backend that is down.
    pub on_down: DownAction,
    /// Timing of the L4 checks, which test each service through each path. `None`: they are off.
    pub l4_check: Option<L4CheckTiming>,
    /// What a failed passive check does.
    pub passive_check: PassiveCheckMode,
    /// How long a backend that is back takes to get its full weight. Zero: it gets it at once.
    #[serde(with = "text_form::duration")]
    pub slow_start: Duration,
    /// How long a draining backend keeps its established flows. `None`: until they end.
    #[serde(with = "text_form::optional_duration")]
    pub drain_timeout: Option<Duration>,
    /// What happens to the remaining flows at the drain timeout: [`DownAction::Rehash`] or [`DownAction::Reset`].
    /// [`DownAction::Keep`] if there is no timeout.
    pub on_drain_timeout: DownAction,
}

/// The timing of L4 checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct L4CheckTiming {
    /// Time between two checks.
    pub interval: Duration,
    /// Consecutive failures after which the path is unhealthy.
    pub fall: u32,
}

impl L4CheckTiming {
    /// Finds a dead host within a second. So a client's first TCP retransmission reaches another one.
    pub const DEFAULT: Self = Self { interval: Duration::from_millis(500), fall: 3 };

    /// The default for backends on nodes. It is faster, since such a site often has only two servers.
    pub const ON_NODES: Self = Self { interval: Duration::from_millis(150), fall: 3 };

    /// Greatest number of checks that a node sends per second.
    const MAX_PER_SECOND: f64 = 5000.0;

    /// Returns the response timeout. A failed check is repeated then.
    pub fn retry(&self) -> Duration {
        self.interval.min(Duration::from_millis(150))
    }

    /// Returns the shortest and the longest time after which an unreachable backend is noticed.
    pub fn detection_time(&self) -> (Duration, Duration) {
        let checks = self.retry() * self.fall;
        (checks, self.interval + checks)
    }

    /// Returns the minimum interval for a node that checks this many paths. It grows with the square root, from 0.7 s
    /// for 1,000 paths, so that the cost of the checks grows more slowly than the site.
    pub fn least_interval(paths: usize) -> Duration {
        let paths = paths as f64;
        Duration::from_secs_f64((paths.sqrt() / 45.0).max(paths / Self::MAX_PER_SECOND))
    }
}

impl fmt::Display for L4CheckTiming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} x {}", humantime::format_duration(self.interval), self.fall)
    }
}

text_form::implement!(L4CheckTiming, timing);

/// Parses `off`, or a timing.
fn l4_check(text: &str) -> Result<Option<L4CheckTiming>, InvalidValue> {
    if text == "off" { Ok(None) } else { timing(text).map(Some) }
}

/// Parses the interval of L4 checks and the number of failures.
fn timing(text: &str) -> Result<L4CheckTiming, InvalidValue> {
    let fix = "write \"off\", or 100ms to 1m and 1 to 10 failures, as in \"500ms x 3\"";
    values::interval_and_count(text, Duration::from_millis(100)..=Duration::from_secs(60), 1..=10)
        .map(|(interval, fall)| L4CheckTiming { interval, fall })
        .ok_or_else(|| InvalidValue::new(format!("{text:?} is not the timing of L4 checks"), fix))
}

/// What happens if flows fail on a path that responds to heartbeats and probes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum PassiveCheckMode {
    /// Flows are not checked.
    Off,
    /// `get backends` shows it.
    Warn,
    /// New flows take the backend's next path, or another backend if it has only one path.
    #[default]
    Eject,
}

/// What happens to established flows if their backend is down, or if its drain times out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum DownAction {
    /// It depends on why the backend is down. If nothing responds, as with `reset`. If its host is alive, TCP flows
    /// stay, since the host resets them itself; other flows move if the application has ended.
    Auto,
    /// They stay on the backend: it may come back, or only its probes may fail.
    Keep,
    /// They move to the backends that get its new flows.
    Rehash,
    /// TCP clients get a RST and connect again. Other flows move to the backends that get the new flows.
    Reset,
}

impl Default for PoolHealthConfig {
    fn default() -> Self {
        Self {
            heartbeat: None,
            panic_threshold: 1,
            probe_selects_role: false,
            on_down: DownAction::Auto,
            l4_check: Some(L4CheckTiming::DEFAULT),
            passive_check: PassiveCheckMode::default(),
            slow_start: Duration::ZERO,
            drain_timeout: None,
            on_drain_timeout: DownAction::Keep,
        }
    }
}

pub(crate) fn health(r: &mut Reader<'_>) -> PoolHealthConfig {
    let default = PoolHealthConfig::default();
    let on_down = r.choice("on_down").unwrap_or(default.on_down);
    let (drain_timeout, on_drain_timeout) = drain_timeout(r, on_down);
    let probe_selects_role = r.flag("probe_selects_role").unwrap_or(default.probe_selects_role);
    PoolHealthConfig {
        heartbeat: r.parsed("heartbeat", values::heartbeats),
        panic_threshold: panic_threshold(r, probe_selects_role).unwrap_or(default.panic_threshold),
        probe_selects_role,
        on_down,
        l4_check: r.parsed("l4_check", l4_check).unwrap_or(default.l4_check),
        passive_check: r.choice("passive_check").unwrap_or(default.passive_check),
        slow_start: r.duration("slow_start", Duration::ZERO..=Duration::from_secs(3600)).unwrap_or(default.slow_start),
        drain_timeout,
        on_drain_timeout,
    }
}

/// Reads the panic threshold. A pool whose probe selects a role never fails open.
fn panic_threshold(r: &mut Reader<'_>, probe_selects_role: bool) -> Option<u8> {
    let threshold = r.number("panic_threshold", 0..=100);
    if !probe_selects_role {
        return threshold;
    }
    if threshold > Some(0) {
        let fix = "remove this line, or `probe_selects_role`";
        r.report("panic_threshold", "panic mode would use backends that have another role", fix);
    }
    Some(0)
}

/// Reads the drain timeout and its action. The default action is `rehash` if `on_down` is, and otherwise `reset`.
fn drain_timeout(r: &mut Reader<'_>, on_down: DownAction) -> (Option<Duration>, DownAction) {
    let timeout = r.duration("drain_timeout", DRAIN_TIMEOUTS);
    let action = r.choice("on_drain_timeout");
    if action.is_some() && !r.has("drain_timeout") {
        r.report("on_drain_timeout", "there is no drain timeout", "add drain_timeout = \"10m\", or remove this line");
    }
    if matches!(action, Some(DownAction::Keep | DownAction::Auto)) {
        let fix = "write \"rehash\" or \"reset\", or remove the timeout: then flows stay until they end";
        r.report("on_drain_timeout", "flows cannot stay on the backend after the drain timeout", fix);
    }
    let default = if on_down == DownAction::Rehash { DownAction::Rehash } else { DownAction::Reset };
    (timeout, if timeout.is_some() { action.unwrap_or(default) } else { DownAction::Keep })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_of_many_paths_are_rarer() {
        let cases = [(1, 0.0..0.5), (500, 0.4..0.5), (1_000, 0.7..0.71), (4_000, 1.4..1.41), (50_000, 9.9..10.1)];
        for (paths, seconds) in cases {
            let least = L4CheckTiming::least_interval(paths).as_secs_f64();
            assert!(seconds.contains(&least), "{paths} paths: {least} s");
        }
    }
}
