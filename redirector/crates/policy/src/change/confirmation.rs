//! The rules for a configuration version with `confirm_within`, which is rolled back unless the operator confirms it in
//! time, like `commit confirmed` on a router.

use std::time::Duration;

use redirector_config::Config;

use super::UnsafeChange;
use crate::event::Moment;

/// Checks that an unconfirmed version is only confirmed or rolled back. Any other change would be lost in the automatic
/// rollback. `before` is the version before `running`.
///
/// # Errors
/// [`UnsafeChange::Unconfirmed`] if `running` awaits confirmation, and `next` neither confirms, repeats nor undoes it.
pub fn check(running: &Config, next: &Config, before: Option<&Config>) -> Result<(), UnsafeChange> {
    if running.confirm_within.is_zero() {
        return Ok(());
    }
    let is_same = |one: &Config, other: &Config| redirector_config::diff(one, other).is_empty();
    let confirmed = Config { confirm_within: next.confirm_within, ..running.clone() };
    let confirms = next.confirm_within.is_zero() && is_same(&confirmed, next);
    if confirms || is_same(running, next) || before.is_some_and(|before| is_same(before, next)) {
        return Ok(());
    }
    Err(UnsafeChange::Unconfirmed)
}

/// Returns the time since a version was `applied`. If that is unknown, it returns the whole time limit, `within`.
pub fn age(applied: Moment, now: Moment, within: Duration) -> Duration {
    if applied.boot == now.boot {
        return Duration::from_millis(now.uptime_ms.saturating_sub(applied.uptime_ms));
    }
    // Only the wall clock spans a reboot. If it was set back, assume the limit is over: the operator may be locked out.
    let passed_ms = now.at_ms.checked_sub(applied.at_ms).filter(|passed_ms| *passed_ms >= now.uptime_ms);
    passed_ms.map_or(within, Duration::from_millis)
}
