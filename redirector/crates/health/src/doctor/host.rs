//! Gathers facts about the host as a whole.

use std::{fs, thread};

use redirector_base::proc::bpf_mounts;
use redirector_base::process::has_capabilities;
use redirector_config::{HeartbeatTiming, XdpMode};
use redirector_dataplane::program::load;
use rustix::process::{Resource, getrlimit};
use rustix::thread::CapabilitySet;
use serde::Serialize;

use super::{KernelFeature, WakeupLatency, kernel_features};

/// Facts about the host as a whole.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Host {
    /// The kernel's release: `6.18.44-arch1`.
    pub kernel: String,
    /// Its build: `#1 SMP PREEMPT_DYNAMIC`.
    pub kernel_build: String,
    /// The features that a node needs from it.
    pub kernel_features: Vec<KernelFeature>,
    /// Whether this process may load and attach programs.
    pub can_load: bool,
    /// CPUs that this process may run on.
    pub cpus: usize,
    /// `net.core.bpf_jit_enable`; only the first network namespace shows it.
    pub jit: Option<i64>,
    /// Mount points of BPF file systems.
    pub bpffs: Vec<String>,
    /// Bytes of memory that this process may lock; `None` if unlimited.
    pub memlock: Option<u64>,
    /// `kernel.sched_rt_runtime_us`: microseconds that real-time threads may run in each period (1 s by default); -1 if
    /// unlimited.
    pub realtime_us: Option<i64>,
    /// How late timers fire on this host.
    pub wakeups: Option<WakeupLatency>,
    /// The heartbeats that its timers must be precise enough for.
    pub heartbeat: HeartbeatTiming,
    /// The configured XDP mode, which all interfaces share.
    pub mode: XdpMode,
}

/// Gathers the facts. Takes a fifth of a second.
pub(super) fn gather() -> Host {
    Host {
        kernel: fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned(),
        kernel_build: load::kernel_build(),
        kernel_features: kernel_features::probe(),
        can_load: load::is_permitted(),
        cpus: thread::available_parallelism().map_or(1, usize::from),
        jit: super::net_setting("core/bpf_jit_enable"),
        bpffs: bpf_mounts().unwrap_or_default(),
        memlock: getrlimit(Resource::Memlock).current.filter(|_| !has_capabilities(CapabilitySet::IPC_LOCK)),
        realtime_us: number("/proc/sys/kernel/sched_rt_runtime_us"),
        wakeups: measure(),
        heartbeat: HeartbeatTiming::STANDARD,
        mode: XdpMode::Auto,
    }
}

/// Measures on a separate thread, because this raises the thread's priority.
fn measure() -> Option<WakeupLatency> {
    thread::spawn(WakeupLatency::measure).join().ok().flatten()
}

/// Reads a number from a file of one line.
pub(super) fn number(path: &str) -> Option<i64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}
