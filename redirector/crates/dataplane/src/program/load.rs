//! Loads the embedded BPF object and pins its maps, so that the data plane outlives the agent.
//!
//! The configured directory has a subdirectory for each ABI version, with a pin for each map, each program and each
//! interface's link. A new agent adopts these pins.

use std::path::{Path, PathBuf};
use std::{fs, io};

use aya::maps::MapInfo;
use aya::programs::{ProgramError, Xdp};
use aya::util::nr_cpus;
use aya::{Ebpf, EbpfLoader, VerifierLogLevel};
use redirector_base::bpf::link::Mode;
use redirector_base::process::has_capabilities;
use redirector_config::Config;
use redirector_ebpf::abi::{EVERY_INTERFACE, INTERFACES_MAX, NODES};
pub use redirector_object::OBJECT;
use redirector_policy::version::MAP_LAYOUT;
use rustix::thread::CapabilitySet;

pub use super::error::LoadError;
use super::{attach, private_directory};
use crate::bpf::map_in_map;

/// Pinned maps: all that must outlive the program.
pub const PINNED: &[&str] = &[
    "LOCAL_NODE",
    "PROGRAMS",
    // The fast path of each interface passes packets to the same programs.
    "PACKET_CONTEXT",
    "INTERFACES",
    "REDIRECT_DEVS",
    "VLANS",
    "IFINDEX_TO_ID",
    "VIPS4",
    "VIPS6",
    "VIP_PREFIXES4",
    "VIP_PREFIXES6",
    "SERVICE_CACHE",
    "VIP_FILTER",
    "SERVICES",
    "PORT_RANGES",
    "CLIENTS",
    "NAT_SOURCES",
    "CLOSED_SERVICES",
    "ROUTE_RANGES",
    "NEXT_HOP_USE",
    "POOL_OVERRIDES",
    "OUTAGES",
    "POOLS",
    "POOL_CLOCKS",
    "MAGLEV_TABLES",
    "SLOTS",
    "ALIVE_NODES",
    "UNFIT_NODES",
    "HEARTBEAT_CONF",
    "LOCAL_STATUS",
    "LINK_TX",
    "LINK_RX",
    "TRACKED_PEERS",
    "PEER_LATCHES",
    "PEER_EVENTS",
    "TIMER_STATE",
    "TIMER",
    "PEER_PATHS",
    "PEER_EGRESS",
    "PEER_MACS",
    "BACKENDS",
    "PATHS",
    "PATH_ALIVE",
    "MONITOR_CONF",
    "MONITOR_TX",
    "MONITOR_RX",
    "TRACKED_PATHS",
    "PATH_LATCHES",
    "FLOW_SAMPLES",
    "CLIENT_SEQS",
    "NEIGHBOURS",
    "NEIGHBOUR_IDS",
    "HELD_VIPS4",
    "HELD_VIPS6",
    "FLOWS4",
    "FLOWS6",
    "FLOW_LAYOUTS",
    "BACKEND_LOADS",
    "SNAT_PORTS",
    "PORT_SHARES",
    "FLOW_EVENTS",
    "DEFERRED_FLOWS",
    "FRAGMENTS",
    "RATE_LIMITS",
    "SHED_RELIEF",
    "SOURCE_LIMITS",
    "REASONS",
    "DENIED",
    "SERVICE_TRAFFIC",
    "BACKEND_TRAFFIC",
    "NAMES",
    "TRACE_FILTER",
    "TRACE_RECORD",
    "CAPTURED",
    "UNSENT_REPLIES",
    "ERRORS",
    "AYA_LOGS",
];

/// Pinned maps of the decap program.
const PINNED_DECAP: &[&str] = &["DECAP_CONFIG", "DECAP_SOURCES", "DECAP_VIPS", "DECAP_ADDRESSES", "REASONS"];

/// Returns the directory of this version's pins.
pub fn directory(pins: &Path) -> PathBuf {
    pins.join(format!("v{MAP_LAYOUT}"))
}

/// The capabilities that [`is_permitted`] asks for.
pub const CAPABILITIES: &str = "CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN";

/// Returns whether this process may load and attach programs. Its user does not matter.
pub fn is_permitted() -> bool {
    let may_load = has_capabilities(CapabilitySet::BPF | CapabilitySet::PERFMON);
    // The kernel accepts CAP_SYS_ADMIN for both.
    has_capabilities(CapabilitySet::NET_ADMIN) && (may_load || has_capabilities(CapabilitySet::SYS_ADMIN))
}

/// Returns the running kernel's build, as `uname -v` prints it.
pub fn kernel_build() -> String {
    rustix::system::uname().version().to_string_lossy().into_owned()
}

/// Checks that a kernel of this build runs one XDP program at a time on each CPU. The programs keep the current packet's
/// context in per-CPU maps.
///
/// With PREEMPT_RT, soft interrupts can be preempted. Only `CONFIG_PREEMPT_RT_NEEDS_BH_LOCK` keeps them from
/// overlapping, and a running kernel does not tell whether it has that lock.
pub fn check_preemption(build: &str) -> Result<(), LoadError> {
    if build.contains("PREEMPT_RT") { Err(LoadError::RealTimeKernel) } else { Ok(()) }
}

/// Checks that the kernel is safe for the programs, and creates the directory of pins, which only its owner can use.
pub fn prepare(pins: &Path) -> Result<PathBuf, LoadError> {
    check_preemption(&kernel_build())?;

    let own = directory(pins);
    private_directory::create(pins)?;
    for path in attach::pins(pins)? {
        if path != own && path.is_dir() {
            let found = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            return Err(LoadError::OtherVersion { path, parent: pins.display().to_string(), found });
        }
    }
    private_directory::create(&own)?;
    Ok(own)
}

/// Most names of nodes and interfaces.
const OTHER_NAMES: u32 = (NODES + INTERFACES_MAX) as u32;

/// The size of each prefix map. Only its entries take memory, and no configuration can have this many.
const PREFIXES: u32 = 1 << 30;

/// For each key of `[map_sizes]`, a map that has just that size.
const SIZED_AS_CONFIGURED: [&str; 4] = ["HELD_VIPS4", "OUTAGES", "POOLS", "BACKENDS"];

/// Returns the size of each map whose size is configurable.
fn sizes(config: &Config) -> Vec<(&'static str, u32)> {
    let tables = &config.map_sizes;
    let names = tables.vips + tables.services + tables.pools + tables.backends + tables.path_ids() + OTHER_NAMES;
    // A change writes its new entries before it deletes the old ones, so some hash maps have twice the size.
    vec![
        ("VIP_PREFIXES4", PREFIXES),
        ("VIP_PREFIXES6", PREFIXES),
        ("PORT_RANGES", PREFIXES),
        ("CLIENTS", PREFIXES),
        ("NEIGHBOURS", tables.next_hop_ids()),
        ("NEIGHBOUR_IDS", tables.next_hop_ids()),
        ("VIPS4", tables.vips * 2),
        ("VIPS6", tables.vips * 2),
        ("HELD_VIPS4", tables.vips),
        ("HELD_VIPS6", tables.vips),
        ("SERVICES", tables.services * 2),
        ("POOL_OVERRIDES", tables.services),
        ("OUTAGES", tables.services),
        ("POOLS", tables.pools),
        ("MAGLEV_TABLES", tables.pools * 2),
        ("NAMES", names + tables.next_hop_ids()),
        ("BACKENDS", tables.backends),
        ("PATHS", tables.path_ids()),
        ("PATH_ALIVE", tables.path_ids()),
        ("TRACKED_PATHS", tables.path_ids()),
        ("PATH_LATCHES", tables.path_ids()),
        ("BACKEND_LOADS", tables.backends),
        ("POOL_CLOCKS", tables.pools),
        ("PORT_SHARES", tables.services),
        ("RATE_LIMITS", tables.services),
        ("SERVICE_TRAFFIC", tables.services),
        ("BACKEND_TRAFFIC", tables.backends),
        // The agent's scan finds the flows of a CPU without a ring.
        ("DEFERRED_FLOWS", nr_cpus().map_or(1, |cpus| cpus as u32)),
    ]
}

/// Parses the object for one interface and XDP mode. [`open`] must have pinned its maps.
pub(super) fn instantiate(object: &[u8], directory: &Path, mode: Mode, interface: u32) -> Result<Ebpf, LoadError> {
    let mut loader = node_loader(directory, &interface);
    Ok(match mode {
        Mode::Native => loader.load(object)?,
        Mode::Generic => loader.load(&without_fragments(object))?,
    })
}

/// Returns the object with programs that receive each packet in one piece.
///
/// In generic mode, Linux may pass packets longer than a page in fragments. It then corrupts memory when a program
/// shortens the packet (`bpf_xdp_adjust_tail`; "Bad page state" on 6.12 and 7.3). It passes fragments only to programs
/// whose section name declares support for them.
fn without_fragments(object: &[u8]) -> Vec<u8> {
    const FRAGMENTS_SECTION: &[u8] = b"xdp.frags\0";
    let mut object = object.to_vec();
    let names = object.windows(FRAGMENTS_SECTION.len()).enumerate().filter(|(_, bytes)| *bytes == FRAGMENTS_SECTION);
    for place in names.map(|(place, _)| place).collect::<Vec<_>>() {
        // This shortens the name to `xdp`.
        object[place + "xdp".len()] = 0;
    }
    object
}

/// Removes the pin of the tail-call array. The kernel allows only programs of one type in it, and native and generic
/// mode need different ones.
pub fn remove_program_array(directory: &Path) -> Result<(), LoadError> {
    let path = directory.join("PROGRAMS");
    match fs::remove_file(&path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(LoadError::Directory { doing: "removing", path, source })
        }
        _ => Ok(()),
    }
}

/// Creates and pins the maps that `directory` lacks. Returns the object for native XDP and [`EVERY_INTERFACE`], without
/// any loaded program.
pub fn open(object: &[u8], directory: &Path, config: &Config) -> Result<Ebpf, LoadError> {
    let mut sizes = sizes(config);
    for (name, size) in &mut sizes {
        let path = directory.join(*name);
        if path.exists() {
            let info = MapInfo::from_pin(&path);
            let pinned = info.map_err(|source| LoadError::Pinned { path: path.clone(), source })?.max_entries();
            // Releases differ in the sizes that they derive from the same settings.
            if pinned != *size && SIZED_AS_CONFIGURED.contains(name) {
                tracing::warn!(
                    map = *name,
                    pinned,
                    configured = *size,
                    "map size changed in the configuration: takes effect after `redirector unload`"
                );
            }
            *size = pinned;
        }
    }
    let configured = |name: &str| sizes.iter().find(|(map, _)| *map == name).map(|(_, size)| *size);
    if PINNED.iter().any(|name| !directory.join(name).exists()) {
        map_in_map::create(object, directory, configured)?;
    }
    let mut loader = node_loader(directory, &EVERY_INTERFACE);
    for (name, size) in &sizes {
        loader.map_max_entries(name, *size);
    }
    Ok(loader.load(object)?)
}

/// Creates a loader that uses the pinned maps of a node.
fn node_loader<'a>(directory: &Path, interface: &'a u32) -> EbpfLoader<'a> {
    let mut loader = loader();
    loader.override_global("INTERFACE", interface, true);
    // The object always contains the decap program's maps; on a node they are made as small as possible.
    loader.map_max_entries("DECAP_SOURCES", 1).map_max_entries("DECAP_VIPS", 1);
    for name in PINNED {
        loader.map_pin_path(name, directory.join(name));
    }
    loader
}

/// Creates a loader that requests only the verifier's statistics. The full log of a large program has many megabytes,
/// and the library reloads a rejected program until its buffer is large enough.
fn loader<'a>() -> EbpfLoader<'a> {
    let mut loader = EbpfLoader::new();
    loader.verifier_log_level(VerifierLogLevel::STATS);
    loader
}

/// Loads the object for the decap program, whose maps are pinned in `directory`. The node's maps are made as small as
/// possible, and disappear with the loader.
pub fn open_decap(directory: &Path) -> Result<Ebpf, LoadError> {
    let mut loader = loader();
    let of_a_node = ["SERVICE_TRAFFIC", "BACKEND_TRAFFIC", "SOURCE_LIMITS", "PATHS", "FRAGMENTS"];
    let of_paths =
        ["PATH_ALIVE", "MONITOR_TX", "MONITOR_RX", "TRACKED_PATHS", "PATH_LATCHES", "FLOW_SAMPLES", "CLIENT_SEQS"];
    for name in of_a_node.into_iter().chain(of_paths) {
        loader.map_max_entries(name, 1);
    }
    // A ring buffer needs at least one page. Where pages are larger, aya rounds the size up.
    loader
        .map_max_entries("FLOW_EVENTS", 4096)
        .map_max_entries("UNSENT_REPLIES", 4096)
        .map_max_entries("AYA_LOGS", 4096);
    loader.map_max_entries("DECAP_SOURCES", PREFIXES).map_max_entries("DECAP_VIPS", PREFIXES);
    for name in PINNED_DECAP {
        loader.map_pin_path(name, directory.join(name));
    }
    Ok(loader.load(OBJECT)?)
}

/// Loads a program of the object into the kernel.
pub fn program<'a>(ebpf: &'a mut Ebpf, name: &'static str) -> Result<&'a mut Xdp, LoadError> {
    let error = |source| LoadError::Program { program: name, source };
    let program = ebpf.program_mut(name).ok_or_else(|| error(ProgramError::NotLoaded))?;
    let xdp: &mut Xdp = program.try_into().map_err(error)?;
    match xdp.load() {
        Ok(()) => Ok(xdp),
        Err(ProgramError::LoadError { io_error, verifier_log }) => Err(LoadError::Rejected {
            program: name,
            kernel: kernel_release(),
            log: last_lines(&verifier_log.to_string()),
            reason: io_error,
        }),
        Err(source) => Err(error(source)),
    }
}

/// Returns the running kernel's release, such as `6.1.0-40-amd64`.
fn kernel_release() -> String {
    fs::read_to_string("/proc/sys/kernel/osrelease")
        .map_or_else(|_| "(unknown)".to_owned(), |text| text.trim().to_owned())
}

/// Returns the last lines of a verifier log, indented.
fn last_lines(log: &str) -> String {
    // Linux 7 explains a rejection in about 20 lines.
    const LINES: usize = 24;
    let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
    let last = &lines[lines.len().saturating_sub(LINES)..];
    last.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_PERCPU_ARRAY;

    use super::*;

    #[test]
    fn only_real_time_kernels_are_refused() {
        for (build, is_safe) in [
            ("#1 SMP PREEMPT_DYNAMIC Debian 6.12.57-1 (2025-11-05)", true),
            ("#1 SMP PREEMPT Thu Jan  1 00:00:00 UTC 2026", true),
            ("#1 SMP PREEMPT_RT Debian 6.12.57-1 (2025-11-05)", false),
            ("#16-Ubuntu SMP PREEMPT_RT Thu Jan  1 00:00:00 UTC 2026", false),
        ] {
            assert_eq!(check_preemption(build).is_ok(), is_safe, "{build}");
        }
    }

    /// Returns the MiB that the maps take for each possible CPU.
    fn per_cpu_mib(map_sizes: &str) -> f64 {
        let text = format!("node = {{ name = 'n1' }}\ninterface = [{{ name = 'eth0' }}]\n[map_sizes]\n{map_sizes}");
        let sizes = sizes(&redirector_config::parse("test", &text).unwrap());
        let mut bytes = size_of::<redirector_ebpf::tables::deferred_flows::DeferredFlows>() as u32;
        for (name, map) in aya_obj::Object::parse(OBJECT).unwrap().maps {
            if map.map_type() == BPF_MAP_TYPE_PERCPU_ARRAY as u32 {
                let configured = sizes.iter().find(|(sized, _)| *sized == name);
                bytes += map.value_size() * configured.map_or(map.max_entries(), |(_, size)| *size);
            }
        }
        f64::from(bytes) / f64::from(1 << 20)
    }

    #[test]
    fn guide_and_chart_count_the_memory_of_each_cpu() {
        let guide = include_str!("../../../../docs/production.md");
        for map_sizes in ["", "services = 1024\nbackends = 1024"] {
            let figure = format!("{:.1} MiB for each", per_cpu_mib(map_sizes));
            assert!(guide.contains(&figure), "production.md lacks `{figure}`");
        }

        // The agent and the other maps, as the guide has them.
        let needed_mib = 70.0 + 27.0 + 128.0 * per_cpu_mib("");
        let (_, request) = include_str!("../../../../packaging/helm/values.yaml").split_once("memory: ").unwrap();
        let requested_mib: f64 = request.split_once("Mi").unwrap().0.parse().unwrap();
        assert!(requested_mib >= needed_mib, "a Node with 128 CPUs needs {needed_mib} MiB");
    }
}
