//! Fields in the rows of each measurement: keys, which identify a row, and figures.

use serde_json::Value;

#[derive(Debug)]
pub(crate) struct Shape {
    pub(crate) name: &'static str,
    pub(super) title: &'static str,
    /// Method, and how it differs from a real network.
    pub(super) how: &'static str,
    /// Fields that identify a row.
    pub(super) keys: &'static [&'static str],
    pub(super) figures: &'static [Figure],
}

/// A measured value of a row.
#[derive(Debug)]
pub(super) struct Figure {
    /// Path in the row's JSON, such as `gap_ms.p99`.
    pub(super) path: &'static str,
    pub(super) label: &'static str,
    pub(super) more_is_better: bool,
    /// Relative and absolute change up to which a difference is noise. `None`: not compared.
    pub(super) noise: Option<(f64, f64)>,
}

impl Figure {
    /// Returns its target in a row: a ratio to a peer or to a stateless packet, or a count of zero.
    pub(super) fn target(&self, row: &Value) -> Option<f64> {
        row["targets"][self.path].as_f64()
    }

    pub(super) fn meets(&self, value: f64, target: f64) -> bool {
        if self.more_is_better { value >= target } else { value <= target }
    }
}

const fn less(path: &'static str, label: &'static str, part: f64, least: f64) -> Figure {
    Figure { path, label, more_is_better: false, noise: Some((part, least)) }
}

const fn more(path: &'static str, label: &'static str, part: f64, least: f64) -> Figure {
    Figure { path, label, more_is_better: true, noise: Some((part, least)) }
}

const fn shown(path: &'static str, label: &'static str) -> Figure {
    Figure { path, label, more_is_better: false, noise: None }
}

/// All measurements, in the order of the page.
pub(crate) const ALL: &[Shape] = &[
    Shape {
        name: "nic",
        title: "CPU time for a frame in the model of a NIC",
        how: "The lead is the peer's time divided by the row's; p10 and p90 are those of the leads within each round. \
              Hops are passes through a second node, for each frame or connection. The sink checks the addresses, \
              sequence numbers, length and checksums of every frame.",
        keys: &["balancer", "workload"],
        figures: &[
            shown("ns", "ns"),
            shown("peer_ns", "peer's ns"),
            more("lead.ratio_median", "lead", 0.15, 0.1),
            shown("lead.ratio_p10", "p10"),
            shown("lead.ratio_p90", "p90"),
            shown("hops", "hops"),
            less("faults", "frames lost or wrong", 0.0, 0.5),
            shown("load", "load"),
            shown("steal_pct", "steal %"),
        ],
    },
    Shape {
        name: "compare",
        title: "Rate, latency and CPU time beside other balancers",
        how: "wrk and dnsperf keep 64 requests open, and iperf3 sends four streams. The servers are nginx, NSD and \
              iperf3. HAProxy has a thread for each CPU, `splice-auto` and the `tcp-smart` options. nftables does \
              DNAT and masquerades. CPU time is that of the whole machine. The peer of the cluster is nftables, and \
              that of a single node HAProxy.",
        keys: &["workload", "balancer"],
        figures: &[
            shown("rate.median", "requests/s or Mbit/s"),
            more("rate.ratio_median", "rate, share of direct", 0.25, 0.1),
            Figure { more_is_better: true, ..shown("rate_to_peer", "rate, ratio to its peer") },
            shown("p99_ms.median", "p99 ms"),
            less("p99_to_peer", "p99, ratio to HAProxy", 0.25, 0.1),
            shown("slow_connections", "connections on the slow backend"),
            shown("cpu_us.median", "CPU µs each"),
            less("cpu_us.ratio_median", "CPU, ratio to direct", 0.25, 0.1),
            shown("failed", "failed"),
            shown("steal_pct", "steal %"),
        ],
    },
    Shape {
        name: "host-death",
        title: "Death of the VIP holder",
        how: "Each system has three nodes and one VIP. Redirector's service has default settings, with DSR. The gap is that \
              of a UDP stream, which nftables forwards beside HAProxy. Systems with default settings run side by \
              side, since they mostly wait. The others run alone.",
        keys: &["system", "settings"],
        figures: &[
            shown("kills", "deaths"),
            less("gap_ms.p50", "gap ms p50", 0.5, 5.0),
            shown("gap_ms.max", "max"),
            shown("gap_to_peer", "gap, ratio to keepalived"),
            shown("wait_max_ms", "longest wait of a connection, ms"),
            less("connections.broken", "broken", 0.0, 0.5),
            shown("after_pool_change.broken", "broken after a pool change"),
        ],
    },
    Shape {
        name: "snat-death",
        title: "Source NAT: the youngest connections at a death",
        how: "Opens 1,000 TCP connections per second through two nodes with default settings, and kills the VIP holder \
              silently. Then each connection that was established before the death sends a request.",
        keys: &["nodes"],
        figures: &[
            shown("kills", "kills"),
            shown("per_second.p50", "new connections/s"),
            less("broken.p50", "broken p50", 0.5, 30.0),
            shown("broken.max", "max"),
            shown("oldest_ms.max", "oldest broken, ms"),
            shown("steal_pct", "steal %"),
        ],
    },
    Shape {
        name: "packet",
        title: "Time per packet",
        how: "Runs the loaded program with BPF_PROG_TEST_RUN: no driver, no DMA, warm caches. The floor is a program \
              that swaps two MAC addresses. Both run alternately, in the same wrapper.",
        keys: &["cell", "flows"],
        figures: &[
            shown("ns_median", "ns"),
            shown("floor_ns_median", "floor ns"),
            less("ratio_median", "ratio to the floor", 0.10, 0.15),
            shown("ratio_p10", "p10"),
            shown("ratio_p90", "p90"),
            less("net_ns_median", "ns without the wrapper", 0.10, 4.0),
            shown("stateless_ns_median", "stateless ns"),
            shown("packets.ratio_median", "in stateless packets"),
            shown("slices_disturbed", "disturbed slices kept"),
            shown("steal_pct", "steal %"),
        ],
    },
    Shape {
        name: "failover",
        title: "Interruption of a stream by faults",
        how: "Sends a paced stream through real agents and data planes in network namespaces on one machine. Gap: \
              the longest time without a reply. The time of a fault is random, and so is the node, unless the fault \
              is that of the leader or a VIP's holder.",
        keys: &["fault", "profile"],
        figures: &[
            shown("kills", "kills"),
            less("gap_ms.p50", "gap ms p50", 0.25, 3.0),
            less("gap_ms.max", "max", 0.25, 5.0),
            less("lost.p50", "lost p50", 0.25, 5.0),
            less("lost.max", "lost max", 0.25, 10.0),
            shown("first_ms.p50", "first at new owner, ms p50"),
            shown("duplicated", "duplicated"),
            shown("reordered", "reordered"),
            less("broken_connections", "connections broken", 0.0, 0.5),
            shown("connections", "of"),
            shown("wait_ms.max", "longest wait of one, ms"),
            less("return_lost.max", "lost on return, max", 0.25, 10.0),
            shown("lateness_ms_max", "own lateness ms"),
            shown("steal_pct", "steal %"),
        ],
    },
    Shape {
        name: "standby",
        title: "Hot standby",
        how: "Runs the example call server on two nodes, with a witness. Gap: from the silent death of the active \
              host to the first response of the other one. A commit has 256 bytes, and its floor is a UDP round trip \
              between the nodes. The floor of file writes is the same disk without replication. Both copies share \
              that disk and this machine's CPUs. Standby again: from the start of a switchover, or from the end of a \
              pause of the standby, until `get groups` shows a standby.",
        keys: &["cell"],
        figures: &[
            less("gap_ms.p50", "gap ms p50", 0.25, 20.0),
            shown("gap_ms.max", "max"),
            less("standby_again_ms.p50", "standby again ms p50", 0.5, 200.0),
            more("per_second", "per second", 0.25, 10.0),
            shown("latency_us", "latency µs"),
            less("round_trips", "in round trips", 0.25, 0.5),
            shown("floor_per_second", "floor per second"),
            more("ratio_median", "of the floor", 0.25, 0.05),
        ],
    },
    Shape {
        name: "replicate",
        title: "Flow replication",
        how: "Runs two real agents on one machine, with QUIC over veth. The loaded program inserts the flows with \
              BPF_PROG_TEST_RUN. Lag: the time from a flow's change to the peer's acknowledgement, for flows with a \
              flow event. Bytes on the wire are without QUIC and UDP. Bytes in memory are the maximum of tables and \
              indexes.",
        keys: &["flows", "flush_ms"],
        figures: &[
            more("flows_per_second", "flows/s", 0.15, 1000.0),
            less("lag_ms.p50", "lag ms p50", 0.25, 5.0),
            less("lag_ms.p99", "p99", 0.25, 10.0),
            shown("lag_ms.max", "max"),
            less("wire_bytes", "bytes on the wire", 0.05, 1.0),
            less("memory_bytes", "in memory", 0.05, 1.0),
            less("bytes", "in all", 0.05, 1.0),
            less("events_lost", "events lost", 0.0, 0.5),
            less("cpu_us", "CPU µs for a flow on each node", 0.25, 0.5),
            less("agents_cpu_pct", "CPU % of both", 0.25, 10.0),
            shown("steal_pct", "steal %"),
        ],
    },
    Shape {
        name: "scale",
        title: "Time per packet and memory at scale",
        how: "Runs the loaded program as for the time per packet. Memory is what the kernel charges for all maps of \
              the node.",
        keys: &["axis", "count", "cell"],
        figures: &[
            less("ratio_median", "ratio", 0.10, 0.2),
            shown("ratio_p10", "p10"),
            shown("ratio_p90", "p90"),
            shown("ns_median", "ns"),
            shown("floor_ns_median", "floor ns"),
            less("memory_bytes", "memory bytes", 0.05, 1e6),
            shown("steal_pct", "steal %"),
        ],
    },
    Shape {
        name: "sites",
        title: "Many services",
        how: "Starts real agents with this many services and backends, with default checks, and times the commands \
              that an operator runs. In a cluster, a change counts as done when it is applied on all nodes.",
        keys: &["nodes", "services", "backends_each"],
        figures: &[
            less("start_s", "start s", 0.25, 0.5),
            less("idle_cpu_pct", "idle CPU %", 0.25, 0.5),
            less("dead_cpu_pct", "with all backends dead", 0.25, 1.0),
            less("one_weight_s", "one weight s", 0.25, 0.1),
            less("many_weights_s", "500 weights s", 0.25, 0.3),
            less("list_s", "get backends s", 0.25, 0.1),
            less("scrape_s", "scrape s", 0.25, 0.1),
            less("skipped_by_scrapes", "heartbeats skipped during scrapes", 0.5, 2.0),
            less("all_services_s", "all services s", 0.25, 0.5),
            less("leader_changes", "changes of leader", 0.0, 0.0),
            less("gap_at_death_ms", "gap at a death ms", 0.5, 10.0),
            shown("steal_pct", "steal %"),
        ],
    },
    Shape {
        name: "soak",
        title: "Memory over many changes",
        how: "Runs three real agents. Each change sets a new weight, and 200 connections follow it. Shows the peak of \
              an agent's own memory. It grows until the Raft log and the caches are full.",
        keys: &["changes", "connections"],
        figures: &[less("own_mib", "own MiB", 0.15, 5.0)],
    },
    Shape {
        name: "cpu",
        title: "CPU and memory of agents",
        how: "Runs five real agents on one machine, connected by veth. Shows each agent's share of one core and its \
              resident memory. The CPU time of sending a heartbeat over veth, including its reception, counts for \
              the sender. The small site has three nodes, and one IPv4 service.",
        keys: &["profile", "at"],
        figures: &[
            less("cpu_pct.p50", "CPU % p50", 0.25, 0.3),
            shown("cpu_pct.max", "max"),
            less("resident_mib.p50", "resident MiB p50", 0.15, 5.0),
            shown("own_mib.p50", "of it own"),
            less("total_mib.p50", "PSS with all maps", 0.15, 5.0),
            less("wakeups_per_second.p50", "wake-ups/s", 0.25, 20.0),
            shown("flows_per_second", "flows/s"),
            shown("steal_pct", "steal %"),
        ],
    },
];

impl Shape {
    pub(super) fn label(&self, row: &Value) -> String {
        let words = self.keys.iter().filter_map(|key| {
            let value = row.get(key)?;
            Some(match value.as_str() {
                Some(text) => text.to_owned(),
                None => counted(value.as_f64()?, key),
            })
        });
        words.collect::<Vec<_>>().join(", ")
    }

    /// Returns a row with all its figures, for the terminal.
    pub(crate) fn line(&self, row: &Value) -> String {
        let mut parts = Vec::from_iter(row["not_measured"].as_str().map(|reason| format!("not measured: {reason}")));
        for Figure { path, label, .. } in self.figures {
            parts.extend(figure(row, path).map(|value| format!("{label}: {}", number(value))));
        }
        format!("{:<40} {}", self.label(row), parts.join("; "))
    }

    /// Returns whether two rows have the same keys.
    pub(super) fn is_same(&self, one: &Value, other: &Value) -> bool {
        self.keys.iter().all(|key| one.get(key) == other.get(key))
    }
}

/// Formats a numeric key: 1 flow, 3 nodes, flush 10 ms.
fn counted(count: f64, key: &str) -> String {
    let count_text = number(count);
    match key.strip_suffix("_ms") {
        Some(what) => format!("{what} {count_text} ms"),
        None if count == 1.0 => format!("{count_text} {}", key.trim_end_matches('s')),
        None => format!("{count_text} {key}"),
    }
}

/// Returns a figure of a row by its path.
pub(super) fn figure(row: &Value, path: &str) -> Option<f64> {
    path.split('.').try_fold(row, |value, key| value.get(key))?.as_f64()
}

/// Returns a figure as text, or a dash if it was not measured.
pub(super) fn cell(row: &Value, path: &str) -> String {
    figure(row, path).map_or_else(|| "–".to_owned(), number)
}

/// Returns the ratio at a path as text. It is a tie if each side has won at least a tenth of the rounds.
pub(super) fn ratio(row: &Value, path: &str) -> String {
    let [median, low, high] =
        ["ratio_median", "ratio_p10", "ratio_p90"].map(|name| figure(&row[path], name).unwrap_or_default());
    if (low..=high).contains(&1.0) { "tie".to_owned() } else { format!("{median:.2}") }
}

/// Returns a key of a row as text.
pub(super) fn text(row: &Value, key: &str) -> String {
    row[key].as_str().map_or_else(|| cell(row, key), str::to_owned)
}

/// Formats a number with three significant digits and thousands separators.
pub(super) fn number(value: f64) -> String {
    let digits = match value.abs() {
        size if size >= 100.0 || value.fract() == 0.0 => 0,
        size if size >= 10.0 => 1,
        _ => 2,
    };
    let text = format!("{value:.digits$}");
    let (whole, fraction) = text.split_at(text.find('.').unwrap_or(text.len()));
    let mut grouped = String::new();
    for (at, digit) in whole.chars().enumerate() {
        let left = whole.len() - at;
        if at > 0 && left.is_multiple_of(3) && !grouped.ends_with('-') {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped + fraction
}
