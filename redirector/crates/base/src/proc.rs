//! Reads the host's statistics and mounts from `/proc`.

use std::io;
use std::time::Duration;

use procfs::{Current as _, CurrentSI as _, KernelStats, Meminfo, MemoryPressure};

/// Time of one CPU or of all, in clock ticks: since boot, or between two readings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuTime {
    /// All time, including the parts below.
    pub all: u64,
    /// Time without work, or waiting for a disk.
    pub idle: u64,
    /// Time in soft interrupts, where XDP runs.
    pub softirq: u64,
    /// Time that the hypervisor gave to other guests.
    pub stolen: u64,
}

/// How often one CPU has not kept up with its received packets, since boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiveBacklog {
    /// The number of the CPU.
    pub cpu: usize,
    /// Packets that its backlog has dropped. It wraps.
    pub drops: u32,
    /// Polls that ended with packets left (`time_squeeze`). It wraps.
    pub squeezes: u32,
}

impl ReceiveBacklog {
    /// Reads the counters of each CPU that is online.
    pub fn per_cpu() -> io::Result<Vec<Self>> {
        let text = std::fs::read_to_string("/proc/net/softnet_stat")?;
        text.lines().map(|line| Self::parse(line).ok_or_else(|| io::ErrorKind::InvalidData.into())).collect()
    }

    /// The columns are those of `softnet_seq_show` in Linux 5.10 and later.
    fn parse(line: &str) -> Option<Self> {
        let columns: Vec<_> = line.split(' ').map(|hex| u32::from_str_radix(hex, 16).ok()).collect();
        Some(Self { cpu: (*columns.get(12)?)? as usize, drops: columns[1]?, squeezes: columns[2]? })
    }
}

impl CpuTime {
    /// Reads the sum of all CPUs.
    pub fn now() -> io::Result<Self> {
        Ok(Self::of(&KernelStats::current().map_err(io::Error::other)?.total))
    }

    /// Reads the time of each CPU that is online.
    pub fn per_cpu() -> io::Result<Vec<Self>> {
        Ok(KernelStats::current().map_err(io::Error::other)?.cpu_time.iter().map(Self::of).collect())
    }

    fn of(time: &procfs::CpuTime) -> Self {
        let [iowait, irq, softirq, stolen] =
            [time.iowait, time.irq, time.softirq, time.steal].map(Option::unwrap_or_default);
        let idle = time.idle + iowait;
        // `user` and `nice` include the time of guests.
        Self { all: time.user + time.nice + time.system + irq + idle + softirq + stolen, idle, softirq, stolen }
    }

    /// Returns the time between an earlier reading and this one.
    pub fn since(self, before: Self) -> Self {
        Self {
            all: self.all.saturating_sub(before.all),
            idle: self.idle.saturating_sub(before.idle),
            softirq: self.softirq.saturating_sub(before.softirq),
            stolen: self.stolen.saturating_sub(before.stolen),
        }
    }

    /// Returns the share of some ticks in this time, in per cent. It is 0 if no time has passed.
    pub fn percent(self, ticks: u64) -> f64 {
        if self.all == 0 { 0.0 } else { ticks as f64 * 100.0 / self.all as f64 }
    }

    /// Returns the time of work since `before`.
    pub fn busy_since(self, before: Self) -> Duration {
        let spent = self.since(before);
        Duration::from_millis(spent.all.saturating_sub(spent.idle + spent.stolen) * 1000 / procfs::ticks_per_second())
    }

    /// Returns the share of the time since `before` that the hypervisor gave to other guests, in per cent.
    pub fn stolen_since(self, before: Self) -> f64 {
        let spent = self.since(before);
        spent.percent(spent.stolen)
    }
}

/// Returns the available memory in per cent (proc_meminfo(5)).
pub fn available_memory() -> Option<f64> {
    let memory = Meminfo::current().ok().filter(|memory| memory.mem_total > 0)?;
    Some(memory.mem_available? as f64 * 100.0 / memory.mem_total as f64)
}

/// Returns the share of the last ten seconds in which all tasks waited for memory, in per cent. `None` if the kernel
/// does not measure it (PSI).
pub fn memory_pressure() -> Option<f64> {
    // Round to the kernel's two decimals: the conversion from `f32` adds spurious digits.
    MemoryPressure::current().ok().map(|pressure| (f64::from(pressure.full.avg10) * 100.0).round() / 100.0)
}

/// Returns the mount points of BPF file systems.
pub fn bpf_mounts() -> io::Result<Vec<String>> {
    let mounts = procfs::mounts().map_err(io::Error::other)?;
    Ok(mounts.into_iter().filter(|mount| mount.fs_vfstype == "bpf").map(|mount| mount.fs_file).collect())
}

#[cfg(test)]
mod tests {
    use procfs::FromReadSI as _;

    use super::*;

    fn total(ticks: &str) -> CpuTime {
        let stat = format!("cpu  {ticks}\nctxt 1\nbtime 1\nprocesses 1\n");
        CpuTime::of(&KernelStats::from_read(stat.as_bytes(), procfs::current_system_info()).unwrap().total)
    }

    #[test]
    fn guest_time_is_not_counted_twice() {
        assert_eq!(total("1 2 3 4 5 6 7 8 9 10"), CpuTime { all: 36, idle: 9, softirq: 7, stolen: 8 });
    }

    #[test]
    fn steal_is_relative_to_total_time() {
        let before = total("10 0 10 70 0 0 0 10 5 5");
        let after = total("20 0 20 130 0 0 0 30 5 5");
        assert_eq!(after.busy_since(before), Duration::from_millis(200));
        assert_eq!(
            [after.stolen_since(before), before.stolen_since(before), before.stolen_since(after)],
            [20.0, 0.0, 0.0]
        );
    }

    #[test]
    fn this_host_is_read() {
        let cpus = CpuTime::per_cpu().unwrap();
        assert!(!cpus.is_empty() && cpus.iter().all(|cpu| cpu.all > cpu.softirq), "{cpus:?}");
        assert!(CpuTime::now().unwrap().all >= cpus[0].all);
        assert!(available_memory().is_some_and(|percent| percent > 0.0 && percent <= 100.0));
        assert_eq!(memory_pressure().is_some(), std::fs::read("/proc/pressure/memory").is_ok());
    }
}
