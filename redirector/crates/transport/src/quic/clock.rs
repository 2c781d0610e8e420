//! Clock for checking certificates: the wall-clock time at process start, plus the monotonic time since then. So a
//! later jump of the wall clock breaks no connection.
//!
//! The wall clock may be wrong at start, for example on a host with an empty battery, and be corrected later. If this
//! node's own certificate is valid by the wall clock but not by the steady clock, this clock returns the wall-clock
//! time. It never returns a time before the issue of this node's own certificate.

use std::sync::OnceLock;
use std::time::SystemTime;

use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

use crate::pki::CLOCK_SKEW_MAX;

/// Start and end of a certificate's validity.
pub(super) type Validity = (SystemTime, SystemTime);

/// Clock that uses this node's own certificate as a reference.
#[derive(Debug)]
pub(super) struct Clock {
    own: Validity,
}

impl Clock {
    pub(super) fn new(own: Validity) -> Self {
        // Starts the steady clock before the first certificate is checked.
        steady();
        Self { own }
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        let now = certificate_time(steady(), SystemTime::now(), self.own);
        now.duration_since(SystemTime::UNIX_EPOCH).ok().map(UnixTime::since_unix_epoch)
    }
}

fn steady() -> SystemTime {
    static BEGINNING: OnceLock<(SystemTime, Time)> = OnceLock::new();
    let (wall, began) = *BEGINNING.get_or_init(|| (SystemTime::now(), Time::now()));
    wall + began.elapsed()
}

fn certificate_time(steady: SystemTime, wall: SystemTime, (from, until): Validity) -> SystemTime {
    let is_valid = |time| from <= time && time <= until;
    match (is_valid(steady), is_valid(wall)) {
        (false, true) => wall,
        // Certificates are backdated by `CLOCK_SKEW_MAX`, so this is the time of issue.
        (false, false) if steady < from => from + CLOCK_SKEW_MAX,
        _ => steady,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn clock_ignores_jumps_and_accepts_corrections() {
        let year = |year: u64| SystemTime::UNIX_EPOCH + Duration::from_secs((year - 1970) * 365 * 86_400);
        let own = (year(2024), year(2034));
        let issued = year(2024) + CLOCK_SKEW_MAX;
        assert_eq!(certificate_time(year(1970), year(1970), own), issued, "not earlier than the issue time");
        assert_eq!(certificate_time(year(1970), year(2090), own), issued);
        for (steady, wall, now) in [
            (2026, 2026, 2026),
            // The wall clock jumps.
            (2026, 1970, 2026),
            (2026, 2090, 2026),
            (2026, 2030, 2026),
            // The wall clock was wrong at start, and is corrected.
            (1970, 2026, 2026),
            (2090, 2026, 2026),
            // The certificate has expired.
            (2035, 2035, 2035),
            (2035, 1970, 2035),
        ] {
            assert_eq!(certificate_time(year(steady), year(wall), own), year(now), "{steady}, {wall}");
        }
    }
}
