//! How `supervise` decides that its application is healthy: it runs, it sends keepalives, or a probe succeeds.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use redirector_config::ProbeConfig;
use redirector_health::backend::probe::files::ProbeFiles;
use redirector_health::backend::probe::{ProbeResults, Prober};
use redirector_tables::desired::checks::Target;

/// The time limit where none is given. An application is healthy again after three times as long.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);

/// The user as which a probe's command runs.
const CHECK_USER: &str = "nobody";

pub(crate) enum LivenessCheck {
    Running,
    /// It sends keepalives, within this time.
    Keepalives(Duration),
    Probe(Box<RunningProbe>),
}

pub(crate) struct RunningProbe {
    /// The probe ends when this is dropped.
    _prober: Prober,
    results: Arc<ProbeResults>,
    /// Number of successes at the last poll.
    succeeded: u64,
    timeout: Duration,
}

impl LivenessCheck {
    /// Chooses the check by `--timeout` and `--probe`, and starts the probe.
    pub(crate) fn of(timeout: Option<Duration>, probe: Option<&ProbeConfig>) -> Result<Self> {
        let Some(probe) = probe else { return Ok(timeout.map_or(Self::Running, Self::Keepalives)) };
        // Jitter makes an interval up to half as long again.
        let longest_interval = probe.interval * (100 + u32::from(ProbeConfig::JITTER)) / 100;
        let timeout = timeout.unwrap_or((longest_interval * probe.fall + probe.timeout).max(DEFAULT_TIMEOUT));
        ensure!(
            timeout >= longest_interval + probe.timeout,
            "--timeout {timeout:?} leaves no time for a probe: write at least {:?}, or a shorter `interval`",
            longest_interval + probe.timeout
        );
        // Without its files the probe would never pass, and a healthy application would be restarted.
        ProbeFiles::read(&probe.login)?;
        // No pin directory is given, since a probe of the local host needs no BPF maps.
        let mut prober = Prober::new(Path::new(""));
        let targets = [(0, Target::local(probe.clone(), false, CHECK_USER))].into();
        let results = prober.configure(targets).context("cannot start the probe")?;
        let results = results.into_values().next().context("cannot start the probe")?;
        Ok(Self::Probe(Box::new(RunningProbe { _prober: prober, results, succeeded: 0, timeout })))
    }
}

impl redirector_standby::LivenessCheck for LivenessCheck {
    fn timeout(&self) -> Duration {
        match self {
            Self::Running => DEFAULT_TIMEOUT,
            Self::Keepalives(timeout) => *timeout,
            Self::Probe(probe) => probe.timeout,
        }
    }

    fn needs_keepalives(&self) -> bool {
        matches!(self, Self::Keepalives(_))
    }

    fn has_passed(&mut self, has_keepalive: bool) -> bool {
        match self {
            Self::Running => true,
            Self::Keepalives(_) => has_keepalive,
            // A busy application counts as healthy, since a restart would break its many connections.
            Self::Probe(probe) if probe.results.is_busy() => true,
            Self::Probe(probe) => {
                let succeeded = probe.results.status().succeeded;
                std::mem::replace(&mut probe.succeeded, succeeded) < succeeded
            }
        }
    }

    fn failure(&self) -> Option<String> {
        match self {
            Self::Probe(probe) => probe.results.status().last_failure,
            Self::Running | Self::Keepalives(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use redirector_standby::LivenessCheck as _;

    use super::*;

    #[test]
    fn timeout_says_how_long_a_probe_may_fail_and_keepalives_do_not_replace_it() {
        // Nothing listens at this port.
        let table = "{ kind = 'http', port = 1, interval = '2s', timeout = '1s', fall = 5 }";
        let probe = redirector_config::parse_local_probe("test", table).unwrap();
        for (timeout, expected) in [(None, 12), (Some(Duration::from_secs(7)), 7)] {
            let mut check = LivenessCheck::of(timeout, probe.as_ref()).unwrap();
            assert_eq!(check.timeout(), Duration::from_secs(expected));
            assert!(!check.has_passed(true));
        }
    }
}
