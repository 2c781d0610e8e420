//! Real-time priority for threads with deadlines.

use std::io;

/// Gives this thread real-time priority and locks the process's memory, so that it is not paged out.
pub fn be_real_time() -> io::Result<()> {
    const PRIORITY: libc::c_int = 50;
    let parameters = libc::sched_param { sched_priority: PRIORITY };
    // SAFETY: 0 is this thread, and `parameters` outlives the call.
    if unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const parameters) } < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the only argument is an integer.
    if unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
