//! Loads the embedded BPF object and pins its maps, so that the data plane outlives the agent.
//!
//! The configured directory has a subdirectory for each ABI version, with a pin for each map, each program and each
//! interface's link. A new agent adopts these pins.

use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use aya::maps::{Map, MapData, MapError, MapInfo};
use aya::programs::{ProgramError, Xdp};
use aya::util::nr_cpus;
use aya::{Ebpf, EbpfLoader, VerifierLogLevel};
use redirector_base::bpf::link::Mode;
use redirector_base::process::has_capabilities;
use redirector_config::Config;
use redirector_ebpf::abi::{EVERY_INTERFACE, INTERFACES_MAX, NODES};
use redirector_ebpf::tables::flow::FlowLayout;
use redirector_ebpf::tables::globals::Globals;
pub use redirector_object::OBJECT;
use redirector_policy::version::MAP_LAYOUT;
use rustix::thread::CapabilitySet;

pub use super::error::LoadError;
use super::{attach, private_directory};
use crate::bpf::{batch, map_in_map};

/// Pinned maps: all that must outlive the program.
pub const PINNED: &[&str] = &[
    "GLOBALS",
    "PROGRAMS",
    // The fast path of each interface passes packets to the same programs.
    "PACKET_CONTEXT",
    "REDIRECT_DEVS",
    "VLANS",
    "IFINDEX_TO_ID",
    "VIPS4",
    "VIPS6",
    "VIP_PREFIXES4",
    "VIP_PREFIXES6",
    "SERVICES",
    "PORT_RANGES",
    "CLIENTS",
    "NAT_SOURCES",
    "CLOSED_SERVICES",
    "NEXT_HOP_USE",
    "POOL_OVERRIDES",
    "OUTAGES",
    "POOL_CLOCKS",
    "MAGLEV_TABLES",
    "SLOTS",
    "HEARTBEAT_CONF",
    "LOCAL_STATUS",
    "LINK_TX",
    "LINK_RX",
    "TRACKED_PEERS",
    "PEER_LATCHES",
    "PEER_EVENTS",
    "TIMER",
    "PEER_PATHS",
    "PEER_EGRESS",
    "PEER_MACS",
    "MONITOR_CONF",
    "MONITOR_TX",
    "MONITOR_RX",
    "TRACKED_PATHS",
    "PATH_LATCHES",
    "CLIENT_SEQS",
    "NEIGHBOUR_IDS",
    "HELD_VIPS4",
    "HELD_VIPS6",
    "FLOWS4",
    "FLOWS6",
    "RECORDS4",
    "RECORDS6",
    "COUNTED4",
    "COUNTED6",
    "BACKEND_LOADS",
    "SNAT_PORTS",
    "PORT_SHARES",
    "FLOW_EVENTS",
    "FRAGMENTS",
    "SOURCE_LIMITS",
    "CPU_BLOCKS",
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
const PINNED_DECAP: &[&str] = &["DECAP_CONFIG", "DECAP_SOURCES", "DECAP_VIPS", "DECAP_ADDRESSES", "DECAP_REASONS"];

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
const SIZED_AS_CONFIGURED: [&str; 4] = ["HELD_VIPS4", "OUTAGES", "POOL_CLOCKS", "BACKEND_LOADS"];

/// Returns the size of each map whose size is configurable.
fn sizes(config: &Config, cpus: usize) -> Vec<(&'static str, u32)> {
    let tables = &config.map_sizes;
    let [buckets4, buckets6] = [tables.flows4, tables.flows6].map(|flows| FlowLayout::for_flows(flows).buckets());
    let names = tables.vips + tables.services + tables.pools + tables.backends + tables.path_ids() + OTHER_NAMES;
    // A change writes its new entries before it deletes the old ones, so some hash maps have twice the size.
    vec![
        ("VIP_PREFIXES4", PREFIXES),
        ("VIP_PREFIXES6", PREFIXES),
        ("PORT_RANGES", PREFIXES),
        ("CLIENTS", PREFIXES),
        ("NEIGHBOUR_IDS", tables.next_hop_ids()),
        ("VIPS4", tables.vips * 2),
        ("VIPS6", tables.vips * 2),
        ("HELD_VIPS4", tables.vips),
        ("HELD_VIPS6", tables.vips),
        ("SERVICES", tables.services * 2),
        ("POOL_OVERRIDES", tables.services),
        ("OUTAGES", tables.services),
        ("MAGLEV_TABLES", tables.pools * 2),
        ("NAMES", names + tables.next_hop_ids()),
        ("TRACKED_PATHS", tables.path_ids()),
        ("PATH_LATCHES", tables.path_ids()),
        ("BACKEND_LOADS", tables.backends),
        ("POOL_CLOCKS", tables.pools),
        ("PORT_SHARES", tables.services),
        ("SERVICE_TRAFFIC", tables.services),
        ("BACKEND_TRAFFIC", tables.backends),
        ("FLOWS4", buckets4),
        ("RECORDS4", buckets4),
        ("COUNTED4", buckets4),
        ("FLOWS6", buckets6),
        ("RECORDS6", buckets6),
        ("COUNTED6", buckets6),
        ("CPU_BLOCKS", cpus as u32),
    ]
}

/// Parses the object for one interface and XDP mode. [`open`] must have pinned its maps.
pub(super) fn instantiate(object: &[u8], directory: &Path, mode: Mode, interface: u32) -> Result<Ebpf, LoadError> {
    match mode {
        Mode::Native => parse(object, directory, interface, &[]),
        Mode::Generic => parse(&without_fragments(object), directory, interface, &[]),
    }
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
    let cpus =
        nr_cpus().map_err(|(path, source)| LoadError::Directory { doing: "reading", path: path.into(), source })?;
    let mut sizes = sizes(config, cpus);
    for (name, size) in &mut sizes {
        let path = directory.join(*name);
        if path.exists() {
            let pinned = pinned_size(path)?;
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
    let globals = directory.join("GLOBALS");
    if !globals.exists() {
        let pin = |map: MapData| map.pin(&globals).map_err(|error| MapError::PinError { name: None, error });
        let created = batch::zeroed_array::<Globals>(1, "GLOBALS", 0).and_then(pin);
        created.map_err(|source| LoadError::Pinned { path: globals.clone(), source })?;
    }
    parse(object, directory, EVERY_INTERFACE, &sizes)
}

fn pinned_size(path: PathBuf) -> Result<u32, LoadError> {
    Ok(MapInfo::from_pin(&path).map_err(|source| LoadError::Pinned { path, source })?.max_entries())
}

/// Parses the object, with the pinned maps of a node. Those that are missing are created with these sizes.
fn parse(object: &[u8], directory: &Path, interface: u32, sizes: &[(&'static str, u32)]) -> Result<Ebpf, LoadError> {
    let main_buckets = |name| {
        let size = sizes.iter().find(|(map, _)| *map == name).map(|(_, size)| Ok(*size));
        size.unwrap_or_else(|| pinned_size(directory.join(name))).map(|size| FlowLayout::with_buckets(size).size)
    };
    let flow_buckets = [main_buckets("FLOWS4")?, main_buckets("FLOWS6")?];

    let mut loader = loader();
    loader.override_global("INTERFACE", &interface, true).override_global("FLOW_BUCKETS", &flow_buckets, true);
    // The object always contains the decap program's maps; on a node they are made as small as possible.
    loader.map_max_entries("DECAP_SOURCES", 1).map_max_entries("DECAP_VIPS", 1);
    for (name, size) in sizes {
        loader.map_max_entries(name, *size);
    }
    for name in PINNED {
        loader.map_pin_path(name, directory.join(name));
    }
    let ebpf = loader.load(object)?;
    let path = directory.join("GLOBALS");
    share_globals(&ebpf, &path).map_err(|source| LoadError::Pinned { path, source })?;
    Ok(ebpf)
}

/// Lets the programs use the pinned global data.
///
/// aya would write zeros to a pinned section, so it gets a map of its own. The instructions name that by its file descriptor,
/// which now becomes one for the pinned map. libbpf reuses maps the same way.
fn share_globals(ebpf: &Ebpf, pin: &Path) -> Result<(), MapError> {
    let Some(Map::Array(own)) = ebpf.map(".bss.globals") else { return Err(MapError::KeyNotFound) };
    let pinned = MapData::from_pin(pin)?;
    // SAFETY: both descriptors are open, and stay so.
    if unsafe { libc::dup3(pinned.fd().as_fd().as_raw_fd(), own.fd().as_fd().as_raw_fd(), libc::O_CLOEXEC) } < 0 {
        return Err(io::Error::last_os_error().into());
    }
    Ok(())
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
    for name in
        ["SOURCE_LIMITS", "FRAGMENTS", "MONITOR_TX", "MONITOR_RX", "TRACKED_PATHS", "PATH_LATCHES", "CLIENT_SEQS"]
    {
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
    use aya_obj::generated::bpf_map_type::{BPF_MAP_TYPE_ARRAY, BPF_MAP_TYPE_PERCPU_ARRAY};
    use redirector_ebpf::tables::snat::{PORT_TABLE_SIZE, PortClaims};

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

    /// Returns the MiB that the arrays of a node with the default sizes take.
    fn arrays_mib(cpus: usize) -> f64 {
        let config =
            redirector_config::parse("test", "node = { name = 'n1' }\ninterface = [{ name = 'eth0' }]").unwrap();
        let sizes = sizes(&config, cpus);
        let mut bytes = 0;
        for (name, map) in aya_obj::Object::parse(OBJECT).unwrap().maps {
            let entries = sizes.iter().find(|(sized, _)| *sized == name).map_or(map.max_entries(), |(_, size)| *size);
            let copies = match map.map_type() {
                kind if kind == BPF_MAP_TYPE_ARRAY as u32 => 1,
                kind if kind == BPF_MAP_TYPE_PERCPU_ARRAY as u32 => cpus,
                _ => 0,
            };
            bytes += copies * map.value_size() as usize * entries as usize;
        }
        bytes as f64 / f64::from(1 << 20)
    }

    #[test]
    fn guide_and_chart_count_the_memory_of_the_maps() {
        let guide = include_str!("../../../../docs/production.md");
        let per_cpu_mib = arrays_mib(1) - arrays_mib(0);
        let port_table_mib = (PORT_TABLE_SIZE * size_of::<PortClaims>()) as f64 / f64::from(1 << 20);
        assert!(per_cpu_mib < 1.0);
        for figure in
            [format!("{:.0} MiB", arrays_mib(0)), format!("{per_cpu_mib:.1} MiB"), format!("{port_table_mib:.0} MiB")]
        {
            assert!(guide.contains(&figure), "production.md lacks `{figure}`");
        }

        // With the agent, as the guide has it, and source NAT for TCP.
        let needed_mib = 70.0 + arrays_mib(128) + port_table_mib;
        let (_, request) = include_str!("../../../../packaging/helm/values.yaml").split_once("memory: ").unwrap();
        let requested_mib: f64 = request.split_once("Mi").unwrap().0.parse().unwrap();
        assert!(requested_mib >= needed_mib, "a Node with 128 CPUs needs {needed_mib} MiB");
    }
}
