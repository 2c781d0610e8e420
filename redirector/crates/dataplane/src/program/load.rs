//! Loads the embedded BPF object and pins its maps, so that the data plane outlives the agent.
//!
//! The configured directory has a subdirectory for each ABI version, with a pin for each map and each interface's link.
//! A new agent adopts these pins: it replaces the program on its link atomically and keeps the maps.

use std::path::{Path, PathBuf};
use std::{fs, io};

use aya::maps::{MapInfo, ProgramArray};
use aya::programs::{ProgramError, ProgramFd, TestRun as _, TestRunOptions, Xdp};
use aya::{Ebpf, EbpfLoader, VerifierLogLevel};
use redirector_base::bpf::link::Mode;
use redirector_base::process::has_capabilities;
use redirector_config::Config;
use redirector_ebpf::abi::{ABI_VERSION, EVERY_INTERFACE, program as place};
use redirector_tables::desired::paths_size;
use rustix::thread::CapabilitySet;

pub use super::error::LoadError;
use crate::bpf::map_in_map;

/// Fragmented packets in transit. An entry is needed only until the last fragment has passed, and the oldest one yields.
const FRAGMENTS: u32 = 1 << 13;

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
    "POOLS",
    "POOL_CLOCKS",
    "MAGLEV_TABLES",
    "SLOTS",
    "ALIVE_NODES",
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
    "PATH_TCP_STATS",
    "RECENT_SYNS",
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
    "FLOW_EVENTS",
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
    pins.join(format!("v{ABI_VERSION}"))
}

/// The capabilities that [`is_permitted`] asks for.
pub const CAPABILITIES: &str = "CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN";

/// Returns whether this process may load and attach programs. Its user does not matter.
pub fn is_permitted() -> bool {
    let may_load = has_capabilities(CapabilitySet::BPF | CapabilitySet::PERFMON);
    // The kernel accepts CAP_SYS_ADMIN for both.
    has_capabilities(CapabilitySet::NET_ADMIN) && (may_load || has_capabilities(CapabilitySet::SYS_ADMIN))
}

/// Creates the directory of pins.
///
/// # Errors
/// - [`LoadError::OtherVersion`] if another version's pins exist.
/// - [`LoadError::Directory`] if the directory cannot be listed or created.
pub fn prepare(pins: &Path) -> Result<PathBuf, LoadError> {
    let own = directory(pins);
    if pins.exists() {
        let error = |source| LoadError::Directory { doing: "reading", path: pins.to_owned(), source };
        for entry in fs::read_dir(pins).map_err(error)? {
            let path = entry.map_err(error)?.path();
            if path != own && path.is_dir() {
                let found = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                return Err(LoadError::OtherVersion { path, parent: pins.display().to_string(), found });
            }
        }
    }
    fs::create_dir_all(&own).map_err(|source| LoadError::Directory { doing: "making", path: own.clone(), source })?;
    Ok(own)
}

/// Most names of nodes, interfaces and next hops.
const OTHER_NAMES: u32 = 8192;

/// Returns the size of each map whose size is configurable.
fn sizes(config: &Config) -> Vec<(&'static str, u32)> {
    let tables = &config.map_sizes;
    vec![
        ("VIPS4", tables.vips),
        ("VIPS6", tables.vips),
        ("HELD_VIPS4", tables.vips),
        ("HELD_VIPS6", tables.vips),
        ("SERVICES", tables.services),
        ("POOL_OVERRIDES", tables.services),
        ("POOLS", tables.pools),
        ("MAGLEV_TABLES", tables.pools * 2),
        ("NAMES", tables.vips + tables.services + tables.pools + tables.backends + paths_size(config) + OTHER_NAMES),
        ("BACKENDS", tables.backends),
        ("PATHS", paths_size(config)),
        ("PATH_ALIVE", paths_size(config)),
        ("TRACKED_PATHS", paths_size(config)),
        ("PATH_LATCHES", paths_size(config)),
        ("BACKEND_LOADS", tables.backends),
        ("POOL_CLOCKS", tables.pools),
        ("FRAGMENTS", FRAGMENTS),
        ("SERVICE_TRAFFIC", tables.services),
        ("BACKEND_TRAFFIC", tables.backends),
        ("PATH_TCP_STATS", tables.backends),
    ]
}

/// Loads the object for one interface. Uses the maps pinned in `directory`; creates and pins those that are missing.
///
/// # Errors
/// Fails if the kernel cannot create or pin a map, or if a pinned map cannot be reused.
pub fn open(directory: &Path, config: &Config, interface: u32) -> Result<Ebpf, LoadError> {
    open_object(redirector_object::OBJECT, directory, config, interface)
}

/// Loads the object for one interface, for this XDP mode.
///
/// # Errors
/// Fails if the kernel cannot create or pin a map, or if a pinned map cannot be reused.
pub fn open_in(mode: Mode, directory: &Path, config: &Config, interface: u32) -> Result<Ebpf, LoadError> {
    match mode {
        Mode::Native => open(directory, config, interface),
        Mode::Generic => open_object(&without_fragments(redirector_object::OBJECT), directory, config, interface),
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
///
/// # Errors
/// [`LoadError::Directory`] if the pin exists and cannot be removed.
pub fn remove_program_array(directory: &Path) -> Result<(), LoadError> {
    let path = directory.join("PROGRAMS");
    match fs::remove_file(&path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(LoadError::Directory { doing: "removing", path, source })
        }
        _ => Ok(()),
    }
}

/// Loads another build of the object for one interface.
///
/// # Errors
/// [`LoadError`].
pub(crate) fn open_object(object: &[u8], directory: &Path, config: &Config, interface: u32) -> Result<Ebpf, LoadError> {
    let mut sizes = sizes(config);
    for (name, size) in &mut sizes {
        let path = directory.join(*name);
        if path.exists() {
            let info = MapInfo::from_pin(&path);
            let pinned = info.map_err(|source| LoadError::Pinned { path: path.clone(), source })?.max_entries();
            if pinned != *size {
                tracing::warn!(
                    map = *name,
                    pinned,
                    configured = *size,
                    "map size changed in the configuration: takes effect after `redirector unload`"
                );
                *size = pinned;
            }
        }
    }
    let configured = |name: &str| sizes.iter().find(|(map, _)| *map == name).map(|(_, size)| *size);
    map_in_map::create(object, directory, configured)?;
    let mut loader = loader();
    loader.override_global("INTERFACE", &interface, true);
    shrink_decap(&mut loader);
    for (name, size) in &sizes {
        loader.map_max_entries(name, *size);
    }
    for name in PINNED {
        loader.map_pin_path(name, directory.join(name));
    }
    Ok(loader.load(object)?)
}

/// Creates a loader that requests only the verifier's statistics. The full log of a large program has many megabytes,
/// and the library reloads a rejected program until its buffer is large enough.
fn loader<'a>() -> EbpfLoader<'a> {
    let mut loader = EbpfLoader::new();
    loader.verifier_log_level(VerifierLogLevel::STATS);
    loader
}

/// The object always contains the decap program's maps; on a node they are made as small as possible.
fn shrink_decap(loader: &mut EbpfLoader<'_>) {
    loader.map_max_entries("DECAP_SOURCES", 1).map_max_entries("DECAP_VIPS", 1);
}

/// Loads the object for the decap program, whose maps are pinned in `directory`. The node's maps are made as small as
/// possible, and disappear with the loader.
///
/// # Errors
/// Fails if the kernel cannot create or pin a map, or if a pinned map cannot be reused.
pub fn open_decap(directory: &Path) -> Result<Ebpf, LoadError> {
    let mut loader = loader();
    let of_a_node = ["SERVICE_TRAFFIC", "BACKEND_TRAFFIC", "SOURCE_LIMITS", "PATHS"];
    let of_paths = [
        "PATH_ALIVE",
        "MONITOR_TX",
        "MONITOR_RX",
        "TRACKED_PATHS",
        "PATH_LATCHES",
        "PATH_TCP_STATS",
        "RECENT_SYNS",
        "CLIENT_SEQS",
    ];
    for name in of_a_node.into_iter().chain(of_paths) {
        loader.map_max_entries(name, 1);
    }
    // A ring buffer needs at least one page. Where pages are larger, aya rounds the size up.
    loader
        .map_max_entries("FLOW_EVENTS", 4096)
        .map_max_entries("UNSENT_REPLIES", 4096)
        .map_max_entries("AYA_LOGS", 4096);
    for name in PINNED_DECAP {
        loader.map_pin_path(name, directory.join(name));
    }
    Ok(loader.load(redirector_object::OBJECT)?)
}

/// Loads a program of the object into the kernel.
///
/// # Errors
/// - [`LoadError::Rejected`] if the kernel rejects the program. The error has the end of the verifier's log.
/// - [`LoadError::Program`] if the object has no such XDP program, or loading fails for another reason.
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

/// The places and names of the shared programs. Each follows those that it calls.
pub const SHARED_PROGRAMS: [(u32, &str); place::COUNT] = [
    (place::NAT, "redirector_nat"),
    (place::TRANSMIT, "redirector_transmit"),
    (place::SNAT, "redirector_snat"),
    (place::SCHEDULE, "redirector_schedule"),
    (place::SLOW_PATH, "redirector_slow"),
    (place::NAT_REPLY, "redirector_nat_reply"),
    (place::SNAT_REQUEST, "redirector_request"),
    (place::SNAT_REPLY, "redirector_reply"),
];

/// Loads the programs that the fast paths of all interfaces share. `ebpf` is the object for [`EVERY_INTERFACE`]. An
/// attached fast path of this version calls them from now on.
///
/// # Errors
/// Fails if a program is missing, is rejected by the kernel, or cannot be put into the tail-call array.
pub fn shared_programs(ebpf: &mut Ebpf) -> Result<(), LoadError> {
    for (index, name) in SHARED_PROGRAMS {
        let error = |source| LoadError::Program { program: name, source };
        let program = file_descriptor(ebpf, name)?;
        let programs = ebpf.map_mut("PROGRAMS").ok_or_else(|| error(ProgramError::NotLoaded))?;
        let mut programs = ProgramArray::try_from(programs).map_err(|source| error(source.into()))?;
        programs.set(index, &program, 0).map_err(|source| error(source.into()))?;
    }
    Ok(())
}

/// Loads the fast path for the object's interface.
///
/// # Errors
/// Fails if the object lacks the program, or the kernel rejects it.
pub fn fast_path(ebpf: &mut Ebpf) -> Result<ProgramFd, LoadError> {
    file_descriptor(ebpf, "redirector")
}

/// Loads the program that passes all packets.
///
/// # Errors
/// The kernel rejects the program.
pub fn passing(ebpf: &mut Ebpf) -> Result<ProgramFd, LoadError> {
    file_descriptor(ebpf, "redirector_pass")
}

fn file_descriptor(ebpf: &mut Ebpf, name: &'static str) -> Result<ProgramFd, LoadError> {
    let error = |source| LoadError::Program { program: name, source };
    program(ebpf, name)?.fd().and_then(|fd| Ok(fd.try_clone()?)).map_err(error)
}

/// Loads the data plane for a single interface with the number 0.
///
/// # Errors
/// Fails if a map cannot be created or reused, or if the kernel rejects a program.
pub fn single(object: &[u8], directory: &Path, config: &Config) -> Result<Ebpf, LoadError> {
    shared_programs(&mut open_object(object, directory, config, EVERY_INTERFACE)?)?;
    let mut ebpf = open_object(object, directory, config, 0)?;
    fast_path(&mut ebpf)?;
    Ok(ebpf)
}

/// Lets the kernel verify all programs of a node. They get maps of their own for that time, and are not attached.
///
/// # Errors
/// Fails if the kernel rejects a map or a program, or if the temporary pins cannot be created or removed.
pub fn verify(config: &Config) -> Result<(), LoadError> {
    let mut pins = config.node.pin_dir.components().collect::<PathBuf>().into_os_string();
    pins.push("-check");
    // A killed check may have left its pins.
    let _ = fs::remove_dir_all(&pins);
    let loaded = single(redirector_object::OBJECT, &prepare(Path::new(&pins))?, config)
        .and_then(|mut ebpf| program(&mut ebpf, "redirector_timer").map(drop));
    let removed = fs::remove_dir_all(&pins);
    loaded.and(removed.map_err(|source| LoadError::Directory { doing: "removing", path: pins.into(), source }))
}

/// Starts the kernel timer that writes the alive bits. A timer that is running already continues with this object's
/// program.
///
/// # Errors
/// Fails if the timer's program cannot be loaded or run, or if the kernel creates no timer.
pub fn start_timer(ebpf: &mut Ebpf) -> Result<(), LoadError> {
    let program = program(ebpf, "redirector_timer")?;
    let frame = [0; 64];
    let options = TestRunOptions { data_in: Some(&frame), repeat: 1, ..TestRunOptions::default() };
    let ran = program.test_run(options).map_err(|e| LoadError::Timer { reason: e.to_string() })?;
    match ran.return_value {
        XDP_PASS => Ok(()),
        _ => Err(LoadError::Timer { reason: "the kernel did not create a timer".to_owned() }),
    }
}

/// The verdict that passes a packet to the kernel's network stack.
const XDP_PASS: u32 = 2;
