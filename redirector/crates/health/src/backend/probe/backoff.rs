//! Spares a server that denies the probe's login. Servers log each denial, and some lock the account.
//!
//! For a while after a denial, only the port is checked, and the result of the denied probe stands.

use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_types::time::Time;

use super::attempt::Attempt;
use super::connect;

/// Time between two logins if the probe passes although it is denied. That may be so for ever.
pub(super) const PASSING_PAUSE: Duration = Duration::from_secs(300);

/// Time between two logins if the denial fails the probe. It is shorter, since a repaired backend waits this long.
const FAILING_PAUSE: Duration = Duration::from_secs(30);

/// What the probes of one server remember.
#[derive(Default)]
pub(super) struct Backoff {
    /// Number of denied logins in a row.
    denials: u32,
    pause: Option<Pause>,
}

/// It has no `Debug`, so that no log can show the password.
struct Pause {
    until: Time,
    /// The password that was denied. Another one is tried at once.
    password: Option<String>,
    result: Result<(), CheckFailure>,
}

impl Backoff {
    /// Runs `probe`, or only checks its port during a pause.
    pub(super) async fn run(
        &mut self,
        attempt: &Attempt<'_>,
        now: Time,
        probe: impl Future<Output = Result<(), CheckFailure>>,
    ) -> Result<(), CheckFailure> {
        if let Some(pause) = &self.pause
            && now < pause.until
            && pause.password.as_deref() == attempt.password()
            && let Some(port) = attempt.target.probe.request.port()
        {
            let Err(failure) = connect::half_open(&attempt.route, port, attempt.deadline).await else {
                return pause.result.clone();
            };
            // The server may be restarting, and only a whole probe can tell when it is ready.
            *self = Self::default();
            return Err(failure);
        }

        let result = probe.await;
        if attempt.was_denied() {
            self.record_denial(attempt, &result);
        } else {
            *self = Self::default();
        }
        result
    }

    fn record_denial(&mut self, attempt: &Attempt<'_>, result: &Result<(), CheckFailure>) {
        let probe = &attempt.target.probe;
        self.denials = self.denials.saturating_add(1);
        let length = match result {
            Ok(()) => PASSING_PAUSE,
            // A pause repeats the failure, so a single denial would take the backend out.
            Err(_) if self.denials < probe.fall => {
                self.pause = None;
                return;
            }
            Err(_) => FAILING_PAUSE,
        };

        let password = attempt.password().map(str::to_owned);
        let pause = Pause { until: Time::now() + length, password, result: result.clone() };
        if self.pause.replace(pause).is_none() {
            tracing::warn!(
                server = %attempt.route.address,
                "{} probe was denied, and logs in only every {length:?}: admit its user from this node's own address",
                probe.kind()
            );
        }
    }
}
