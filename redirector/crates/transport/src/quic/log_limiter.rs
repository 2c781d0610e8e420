//! Logging of failed connections: limits repeated lines, and detects certificate errors.

use std::time::Duration;

use parking_lot::Mutex;
use quinn::ConnectionError;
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

/// TLS alerts about certificates (RFC 8446, section 6.2): bad, unsupported, revoked, expired, unknown, unknown
/// authority, access denied, wrong signature, missing.
const CERTIFICATE_ALERTS: [u64; 9] = [42, 43, 44, 45, 46, 48, 49, 51, 116];

/// TLS alert for a certificate that is not valid now.
const EXPIRED_ALERT: u64 = 45;

/// TLS alert if ALPN finds no common protocol (RFC 7301, section 3.2).
const NO_PROTOCOL_ALERT: u64 = 120;

/// Offset of TLS alerts in QUIC error codes (RFC 9001, section 4.8).
const ALERT_BASE: u64 = 0x100;

/// Returns whether either node rejected the other's certificate.
pub(super) fn is_rejection(error: &ConnectionError) -> bool {
    alert(error).is_some_and(|alert| CERTIFICATE_ALERTS.contains(&alert))
}

/// Returns whether either node found the other's certificate expired, or not yet valid.
pub(super) fn is_expiry(error: &ConnectionError) -> bool {
    alert(error) == Some(EXPIRED_ALERT)
}

/// Returns whether the two nodes have no version in common.
pub(super) fn is_version_mismatch(error: &ConnectionError) -> bool {
    alert(error) == Some(NO_PROTOCOL_ALERT)
}

fn alert(error: &ConnectionError) -> Option<u64> {
    let code = match error {
        ConnectionError::TransportError(error) => error.code,
        ConnectionError::ConnectionClosed(close) => close.error_code,
        _ => return None,
    };
    u64::from(code).checked_sub(ALERT_BASE)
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
