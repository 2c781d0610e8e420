//! Keeps the measuring thread on one CPU.

use std::io;

use anyhow::Result;
use lab::bench::rows::host_error;
use redirector_base::real_time;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Pins this thread until it is dropped.
pub(crate) struct Pinned {
    before: CpuSet,
    cpu: usize,
}

impl Pinned {
    pub(crate) fn to_last_cpu() -> Result<Self> {
        let before = sched_getaffinity(None)?;
        let cpu = (0..CpuSet::MAX_CPU).rfind(|cpu| before.is_set(*cpu)).unwrap_or_default();
        let mut cpus = CpuSet::new();
        cpus.set(cpu);
        sched_setaffinity(None, &cpus).map_err(|error| host_error("a pinned thread", io::Error::from(error)))?;
        Ok(Self { before, cpu })
    }

    /// Also gives the thread real-time priority, ahead of all ordinary threads on this CPU.
    ///
    /// Use it only while packets run. A real-time thread may wait in the kernel for an ordinary thread of its CPU, for
    /// example when a process starts or ends. That thread would never run.
    pub(crate) fn alone() -> Result<Self> {
        let pinned = Self::to_last_cpu()?;
        real_time::set_priority(1).map_err(|error| host_error("a real-time thread", error))?;
        Ok(pinned)
    }

    pub(crate) fn cpu(&self) -> usize {
        self.cpu
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let _ = sched_setaffinity(None, &self.before);
        // SAFETY: the call only reads the parameters, which outlive it.
        unsafe { libc::sched_setscheduler(0, libc::SCHED_OTHER, &libc::sched_param { sched_priority: 0 }) };
    }
}
