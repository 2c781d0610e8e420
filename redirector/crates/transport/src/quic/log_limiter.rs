//! Limits the rate of repeated log lines.

use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;

/// Shortest interval between two log lines about the same thing.
const INTERVAL: Duration = Duration::from_secs(10);

/// Limits how often something is logged.
#[derive(Debug, Default)]
pub(super) struct LogLimiter(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last: Option<Time>,
    suppressed: u64,
}

impl LogLimiter {
    /// Returns `Some` if a line may be logged now, with the number of lines suppressed since the last one.
    pub(super) fn due(&self) -> Option<u64> {
        self.0.lock().due_at(Time::now())
    }
}

impl State {
    fn due_at(&mut self, now: Time) -> Option<u64> {
        if self.last.is_some_and(|last| now - last < INTERVAL) {
            self.suppressed += 1;
            return None;
        }
        self.last = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_lines_are_reported_with_the_next_line() {
        let mut state = State::default();
        let start = Time::now();
        assert_eq!(state.due_at(start), Some(0));
        assert_eq!(state.due_at(start + INTERVAL / 2), None);
        assert_eq!(state.due_at(start), None);
        assert_eq!(state.due_at(start + INTERVAL), Some(2));
        assert_eq!(state.due_at(start + INTERVAL * 3), Some(0));
    }
}
