//! The results of a probe or an L4 check. The thread that runs the check writes them, and the agent's main task reads.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam::atomic::AtomicCell;
use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_node::path_health::shared_probe::SharedProbe;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_policy::backend::check_result::CheckResult;
use serde::{Deserialize, Serialize};

use super::probe::ProbeStateMachine;
use super::probe::files::ProbeFileError;

/// How often a result has changed, of any check in this process.
static CHANGES: AtomicU64 = AtomicU64::new(0);

/// Returns a counter that grows whenever any check changes its result, its verdict or its flapping state. The agent
/// polls it many times per second, which is cheaper than reading the results of all paths.
pub(crate) fn changes() -> u64 {
    CHANGES.load(Ordering::Acquire)
}

/// The results of one check.
#[derive(Debug)]
pub struct ProbeResults {
    kind: &'static str,
    machine: Mutex<ProbeStateMachine>,
    /// A copy of the state machine's result, which the agent reads without the lock.
    published: AtomicCell<CheckResult>,
    /// Why this host could not read a file of the probe, at its last attempt.
    pub(super) file_error: Mutex<Option<ProbeFileError>>,
}

/// The status of a probe, for display.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProbeStatus {
    /// The kind of probe.
    pub kind: String,
    /// The current result.
    pub result: CheckResult,
    /// Age of this result, in milliseconds.
    pub state_age_ms: u64,
    /// Why the last failed probe failed.
    pub last_failure: Option<String>,
    /// Duration of the last successful probe, in microseconds.
    pub took_us: Option<u64>,
    /// Number of successful probes since the agent started.
    pub succeeded: u64,
    /// Number of failed probes since the agent started.
    pub failed: u64,
}

impl ProbeResults {
    /// Shares a state machine between threads. `kind` names the check in its status.
    pub(crate) fn new(kind: &'static str, machine: ProbeStateMachine) -> Self {
        Self {
            kind,
            published: AtomicCell::new(machine.check_result),
            machine: Mutex::new(machine),
            file_error: Mutex::default(),
        }
    }

    /// Whether the last probe has found the server at its limit.
    pub fn is_busy(&self) -> bool {
        self.machine().busy_since.is_some()
    }

    /// The status, for display.
    pub fn status(&self) -> ProbeStatus {
        let machine = self.machine();
        ProbeStatus {
            kind: self.kind.to_owned(),
            result: machine.check_result,
            state_age_ms: machine.since.elapsed().as_millis() as u64,
            last_failure: machine.failure.as_ref().map(CheckFailure::to_string),
            took_us: machine.took.map(|took| took.as_micros() as u64),
            succeeded: machine.succeeded,
            failed: machine.failed,
        }
    }
}

impl SharedProbe for ProbeResults {
    fn machine(&self) -> impl Deref<Target = ProbeStateMachine> {
        self.machine.lock()
    }

    fn update(&self, change: impl FnOnce(&mut ProbeStateMachine)) {
        let mut machine = self.machine.lock();
        let verdict_before = machine.verdict();
        let was_flapping = machine.is_flapping;
        change(&mut machine);

        let result_before = self.published.swap(machine.check_result);
        if result_before != machine.check_result
            || verdict_before != machine.verdict()
            || was_flapping != machine.is_flapping
        {
            CHANGES.fetch_add(1, Ordering::Release);
        }
    }

    fn check_result(&self) -> CheckResult {
        self.published.load()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
    use redirector_types::time::Time;

    use super::*;
    use crate::backend::probe::Rules;

    /// The connections of a dead backend end at once if its host returns and refuses them.
    #[test]
    fn other_verdict_of_an_unhealthy_check_is_a_change() {
        let rules = Rules { interval: Duration::from_secs(1), jitter: 0, rise: 1, fall: 1 };
        let results = ProbeResults::new("tcp", ProbeStateMachine::new(rules, Time::ZERO, 0));
        results.update(|machine| machine.fail(Time::ZERO, CheckFailure::timed_out("no response")));

        let before = changes();
        let refusal = CheckFailure::new(BackendVerdict::NotReady(ServerState::Refusing), "connection refused");
        results.update(|machine| machine.fail(Time::ZERO, refusal));
        assert_ne!(changes(), before);
    }
}
