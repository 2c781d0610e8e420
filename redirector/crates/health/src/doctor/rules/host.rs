//! Evaluates facts about the host as a whole.

use redirector_config::HeartbeatTiming;
use redirector_dataplane::program::load::{CAPABILITIES, check_preemption};

use crate::doctor::{Finding, Host, WakeupLatency};

/// The presets of `heartbeat`, fastest first.
const PRESETS: [(&str, HeartbeatTiming); 3] =
    [("extreme", HeartbeatTiming::EXTREME), ("fast", HeartbeatTiming::FAST), ("standard", HeartbeatTiming::STANDARD)];

pub(crate) fn host(host: &Host) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !host.can_load {
        let message = format!("XDP programs cannot be loaded without {CAPABILITIES}, and some facts are unreadable");
        findings.push(Finding::error("privileges", message).fix("sudo redirector doctor"));
    }
    findings.push(kernel(host));
    findings.extend(jit(host.jit));
    findings.push(bpffs(&host.bpffs));
    findings.push(memlock(host.memlock));
    findings.push(realtime(host.realtime_us, host.wakeups.as_ref()));
    findings.extend(host.wakeups.as_ref().map(|measured| wakeups(measured, host.heartbeat)));
    findings.push(Finding::note(
        "own traffic",
        "packets that this host itself sends to a VIP are not seen by XDP, so they are balanced only with `local_clients`",
    ));
    findings
}

fn kernel(host: &Host) -> Finding {
    let release = &host.kernel;
    let missing = feature_names(host, Some(false));
    let unknown = feature_names(host, None);
    if check_preemption(&host.kernel_build).is_err() {
        let message = format!("{release} is built with PREEMPT_RT, where XDP would mix up the packets on one CPU");
        Finding::error("kernel", message).fix("boot a kernel without PREEMPT_RT")
    } else if !missing.is_empty() {
        Finding::error("kernel", format!("{release} lacks {missing}")).fix("boot Linux 6.1 or newer")
    } else if !unknown.is_empty() {
        Finding::note("kernel", format!("{release}: could not probe for {unknown}"))
    } else {
        Finding::ok("kernel", format!("{release} has the required features"))
    }
}

fn feature_names(host: &Host, is_present: Option<bool>) -> String {
    let features = host.kernel_features.iter().filter(|feature| feature.is_present == is_present);
    features.map(|feature| feature.name).collect::<Vec<_>>().join(", ")
}

fn jit(jit: Option<i64>) -> Option<Finding> {
    Some(match jit? {
        0 => Finding::warning("BPF JIT", "off: programs are interpreted, several times slower")
            .fix("sysctl -w net.core.bpf_jit_enable=1"),
        _ => Finding::ok("BPF JIT", "on"),
    })
}

fn bpffs(mounts: &[String]) -> Finding {
    match mounts {
        [] => Finding::error(
            "BPF file system",
            "not mounted: maps and links cannot be pinned, so forwarding would stop with the agent",
        )
        .fix("mount -t bpf -o mode=700 bpf /sys/fs/bpf"),
        mounts => Finding::ok("BPF file system", format!("mounted at {}", mounts.join(", "))),
    }
}

fn memlock(limit: Option<u64>) -> Finding {
    match limit {
        Some(bytes) => {
            let message = format!("only {} KiB can be locked: page faults may delay heartbeats", bytes >> 10);
            Finding::warning("locked memory", message).fix("start the agent by `systemctl start redirector`, whose unit lifts the limit; else: ulimit -l unlimited")
        }
        None => Finding::ok("locked memory", "sufficient"),
    }
}

fn realtime(runtime_us: Option<i64>, wakeups: Option<&WakeupLatency>) -> Finding {
    let not_permitted =
        "real-time priority is not permitted: under load, heartbeats are late and peers suspect this node";
    match (runtime_us, wakeups) {
        (Some(0), _) => Finding::warning("real time", not_permitted).fix("sysctl -w kernel.sched_rt_runtime_us=950000"),
        (_, Some(WakeupLatency { realtime: false, .. })) => Finding::warning("real time", not_permitted)
            .fix("start the agent by `systemctl start redirector`, whose unit permits it; else give it CAP_SYS_NICE"),
        (_, Some(_)) => Finding::ok("real time", "allowed"),
        (_, None) => Finding::note("real time", "could not be tested"),
    }
}

fn wakeups(wakeups: &WakeupLatency, configured: HeartbeatTiming) -> Finding {
    let WakeupLatency { p50_us, p99_us, max_us, steal_percent, realtime: _ } = wakeups;
    let latency = format!("timers fire late by {p50_us}us (p50), {p99_us}us (p99), {max_us}us (max)");
    let measured = format!("{latency}; {steal_percent:.1} % of CPU time stolen");
    match PRESETS.iter().find(|(_, preset)| wakeups.fits(preset.interval, preset.multiplier)) {
        Some((name, ..)) if !wakeups.fits(configured.interval, configured.multiplier) => {
            Finding::warning("timer latency", format!("{measured}: precise enough only for heartbeat = \"{name}\""))
                .fix("give this host dedicated CPUs, and measure again while it is idle")
        }
        Some((name, ..)) => {
            Finding::ok("timer latency", format!("{measured}: precise enough for heartbeat = \"{name}\""))
        }
        None => Finding::warning(
            "timer latency",
            format!("{measured}: peers may suspect this node without cause, even with heartbeat = \"standard\""),
        )
        .fix("allow real-time priority, and give this host dedicated CPUs"),
    }
}
