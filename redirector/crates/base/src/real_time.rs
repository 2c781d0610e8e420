//! Real-time priority for threads with deadlines.

use std::io;

use crate::memory;

/// Gives this thread real-time priority and locks the process's memory, so that it is not paged out.
///
/// Threads and processes that it starts have the normal priority.
///
/// # Errors
/// This process may not use real-time priority, or may not lock its memory. In the second case, the priority stays.
pub fn be_real_time() -> io::Result<()> {
    const PRIORITY: i32 = 50;
    set_scheduler(libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK, PRIORITY)?;
    memory::lock()
}

/// Gives this thread a real-time priority (`SCHED_FIFO`) from 1 to 99.
pub fn set_priority(priority: i32) -> io::Result<()> {
    set_scheduler(libc::SCHED_FIFO, priority)
}

/// Returns its thread to the normal priority when it is dropped.
///
/// Channels and some locks wait for another thread by `sched_yield`. That never lets a normal thread run in place of a
/// real-time one, so the CPU spins until the kernel throttles it after 950 ms. Code that may wait this way, such as the
/// flush of the log at exit, must not run at real-time priority.
#[derive(Debug)]
pub struct PriorityGuard;

impl Drop for PriorityGuard {
    fn drop(&mut self) {
        // The kernel always allows a lower priority.
        let _ = set_scheduler(libc::SCHED_OTHER | libc::SCHED_RESET_ON_FORK, 0);
    }
}

fn set_scheduler(policy: i32, priority: i32) -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: priority };
    // SAFETY: 0 is this thread, and `parameters` outlives the call.
    crate::checked(unsafe { libc::sched_setscheduler(0, policy, &raw const parameters) }).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn guard_restores_the_normal_priority() {
        // SAFETY: 0 is this thread.
        let policy = || unsafe { libc::sched_getscheduler(0) } & !libc::SCHED_RESET_ON_FORK;
        let guard = PriorityGuard;
        set_priority(1).expect("real-time priority needs root: run `cargo xtask test`");
        assert_eq!(policy(), libc::SCHED_FIFO);
        drop(guard);
        assert_eq!(policy(), libc::SCHED_OTHER);
    }
}
