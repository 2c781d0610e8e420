//! Exponential backoff.

use std::time::{Duration, Instant};

const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// The failures of an operation since its last success.
pub(super) struct Backoff {
    pause_max: Duration,
    last: Option<Failure>,
}

struct Failure {
    error: String,
    at: Instant,
    pause: Duration,
}

impl Backoff {
    pub(super) fn up_to(pause_max: Duration) -> Self {
        Self { pause_max, last: None }
    }

    pub(super) fn is_due(&self) -> bool {
        self.last.as_ref().is_none_or(|failure| failure.at.elapsed() >= failure.pause)
    }

    pub(super) fn error(&self) -> Option<&str> {
        self.last.as_ref().map(|failure| failure.error.as_str())
    }

    pub(super) fn fail(&mut self, error: &anyhow::Error) {
        let pause = self.last.as_ref().map_or(FIRST_PAUSE, |failure| self.pause_max.min(2 * failure.pause));
        tracing::warn!("will retry in {pause:?}: {error:#}");
        self.last = Some(Failure { error: format!("{error:#}"), at: Instant::now(), pause });
    }

    pub(super) fn reset(&mut self) {
        self.last = None;
    }
}
