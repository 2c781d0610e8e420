//! Real-time priority for threads with deadlines.

use std::io;

use rustix::mm::{MlockAllFlags, mlockall};

/// Gives this thread real-time priority and locks the process's memory, so that it is not paged out.
///
/// Threads and processes that it starts have the normal priority.
pub fn be_real_time() -> io::Result<()> {
    const PRIORITY: i32 = 50;
    set_scheduler(libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK, PRIORITY)?;
    Ok(mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT)?)
}

/// Gives this thread a real-time priority (`SCHED_FIFO`) from 1 to 99.
pub fn set_priority(priority: i32) -> io::Result<()> {
    set_scheduler(libc::SCHED_FIFO, priority)
}

fn set_scheduler(policy: i32, priority: i32) -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: priority };
    // SAFETY: 0 is this thread, and `parameters` outlives the call.
    crate::checked(unsafe { libc::sched_setscheduler(0, policy, &raw const parameters) }).map(drop)
}
