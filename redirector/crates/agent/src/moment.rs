//! Timestamps for events: the wall clock, the monotonic clock, and the boot to which the monotonic time belongs.

use std::sync::LazyLock;

use redirector_base::boot::boot_id;
use redirector_base::clock::TimeExt as _;
use redirector_base::wall_clock::wall_clock_ms;
use redirector_policy::event::Moment;
use redirector_types::time::Time;

/// Returns the present moment.
pub(crate) fn now() -> Moment {
    static BOOT: LazyLock<u32> = LazyLock::new(|| boot_id() as u32);
    Moment { at_ms: wall_clock_ms(), uptime_ms: Time::now().as_millis(), boot: *BOOT }
}
