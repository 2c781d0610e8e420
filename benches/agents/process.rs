//! CPU time of a process and its threads, and its memory.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

/// The CPU time of a process at one moment.
pub(crate) struct Usage {
    at: Instant,
    /// How often its threads have gone to sleep.
    sleeps: u64,
    /// By thread id: name, and CPU time in nanoseconds.
    threads: BTreeMap<i32, (String, u64)>,
}

/// CPU time of a process in a period, in percent of one core.
pub(crate) struct Share {
    pub(crate) all: f64,
    pub(crate) wakeups_per_second: f64,
    /// By thread name, the largest first, without threads that did not run.
    pub(crate) threads: Vec<(String, f64)>,
}

impl Usage {
    /// Reads the CPU time of a process.
    pub(crate) fn of(pid: i32) -> Result<Self> {
        let mut threads = BTreeMap::new();
        let mut sleeps = 0;
        for entry in fs::read_dir(format!("/proc/{pid}/task")).with_context(|| format!("process {pid} does not run"))? {
            let path = entry?.path();
            // Skip threads that have just ended.
            let (Ok(used), Some(id)) = (used(&path), path.file_name().and_then(|name| name.to_str())) else {
                continue;
            };
            threads.insert(id.parse()?, used);
            let status = fs::read_to_string(path.join("status")).unwrap_or_default();
            sleeps += status.lines().find_map(|line| number_after(line, "voluntary_ctxt_switches:")).unwrap_or(0);
        }
        ensure!(!threads.is_empty(), "no CPU times of threads: the kernel needs CONFIG_SCHED_INFO");
        Ok(Self { at: Instant::now(), sleeps, threads })
    }

    /// The CPU time since `before`, without threads that have ended.
    pub(crate) fn since(&self, before: &Self) -> Share {
        let period = self.at.duration_since(before.at).as_nanos() as f64;
        let share = |time: u64| 100.0 * time as f64 / period;
        let mut by_name = BTreeMap::<&str, u64>::new();
        for (id, (name, time)) in &self.threads {
            let earlier = before.threads.get(id).map_or(0, |(_, time)| *time);
            *by_name.entry(name).or_default() += time.saturating_sub(earlier);
        }
        let all = by_name.values().sum();
        let used = by_name.into_iter().filter(|(_, time)| *time > 0);
        let mut threads: Vec<_> = used.map(|(name, time)| (name.to_owned(), share(time))).collect();
        threads.sort_by(|one, other| other.1.total_cmp(&one.1));
        let wakeups_per_second = self.sleeps.saturating_sub(before.sleeps) as f64 * 1e9 / period;
        Share { all: share(all), wakeups_per_second, threads }
    }
}

/// A thread's name and CPU time in nanoseconds. `schedstat` is more precise than the clock ticks in `stat`.
fn used(thread: &Path) -> Result<(String, u64)> {
    let read = |name: &str| {
        let path = thread.join(name);
        fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    let name = read("comm")?;
    let schedule = read("schedstat")?;
    let ran = schedule.split_whitespace().next().and_then(|word| word.parse().ok());
    Ok((name.trim_end().to_owned(), ran.with_context(|| format!("{}/schedstat has no CPU time", thread.display()))?))
}

/// Resident memory of a process in bytes: without the mapped BPF maps, and in total.
pub(crate) fn memory(pid: i32) -> Result<(u64, u64)> {
    let path = format!("/proc/{pid}/status");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let field = |name: &str| -> Result<u64> {
        let line =
            text.lines().find_map(|line| line.strip_prefix(name)).with_context(|| format!("{path}: no {name}"))?;
        Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? * 1024)
    };
    Ok((field("RssAnon:")?, field("VmRSS:")?))
}

/// Proportional memory (PSS) of a process in bytes, without its mapped BPF maps.
pub(crate) fn proportional_memory(pid: i32) -> Result<u64> {
    let mut is_map = false;
    let mut kib = 0;
    for line in fs::read_to_string(format!("/proc/{pid}/smaps"))?.lines() {
        is_map |= line.ends_with("bpf-map");
        if let Some(pss) = number_after(line, "Pss:")
            && !std::mem::take(&mut is_map)
        {
            kib += pss;
        }
    }
    Ok(kib * 1024)
}

fn number_after(line: &str, name: &str) -> Option<u64> {
    line.strip_prefix(name)?.split_whitespace().next()?.parse().ok()
}
