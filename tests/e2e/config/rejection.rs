//! Rejected configurations must not change anything.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::{fs, io};

use anyhow::{Context, Result, ensure};
use aya::maps::MapData;
use redirector_dataplane::maps::Maps;
use redirector_dataplane::program::load;

use super::next_file;
use crate::harness::Cluster;

/// Prefixes of maps that XDP, the timer or packets change, and of pins that are no maps.
const VOLATILE: &[&str] = &[
    "FLOWS",
    "RECORDS",
    "COUNTED",
    "PEER_EVENTS",
    "FRAGMENTS",
    "PACKET_CONTEXT",
    "CPU_BLOCKS",
    "SNAT_PORTS",
    "BACKEND_LOADS",
    "POOL_CLOCKS",
    "SOURCE_LIMITS",
    "SERVICE_TRAFFIC",
    "BACKEND_TRAFFIC",
    "TRACE_RECORD",
    "CAPTURED",
    "UNSENT_REPLIES",
    "AYA_LOGS",
    "FLOW_EVENTS",
    "LOCAL_STATUS",
    "LINK_TX",
    "LINK_RX",
    "GLOBALS",
    "MONITOR_TX",
    "MONITOR_RX",
    "CLIENT_SEQS",
    "NEXT_HOP_USE",
    "link-",
    "program-",
];

/// Needs a single node that has been at rest since its start.
pub(super) fn rejected_configuration_changes_nothing(cluster: &Cluster) -> Result<()> {
    let good = fs::read_to_string(cluster.lab.config_file("n1"))?;
    let before = dump(&load::directory(&cluster.pins("n1")?))?;
    let globals_before = globals(&cluster.maps("n1")?);
    ensure!(before.len() > 20 && before.values().any(|values| values.len() > 1), "the dump has too few maps");
    let version = cluster.run_ok("n1", &["apply", "--dry-run", &next_file(cluster, &good)?])?;

    let line = good.lines().position(|line| line == "weight = 1").context("no weight in the file")? + 1;
    let wrong =
        good.replacen("weight = 1", "weight = 0", 1).replacen("address = \"10.77.2.2\"", "adress = \"10.77.2.2\"", 1);
    let path = next_file(cluster, &wrong)?;
    let error = cluster.run_err("n1", &["apply", &path])?;
    for part in [format!("{path}:{line}"), "weight".into(), "adress".into()] {
        ensure!(error.contains(&part), "`{part}` is not in: {error}");
    }

    let other = good.replacen("weight = 1", "weight = 2", 1);
    let path = next_file(cluster, &other)?;
    let error = cluster.run_err("n1", &["apply", &path, "--expect-version", "99"])?;
    ensure!(error.contains("99") && error.contains("--dry-run"), "{error}");

    let elsewhere = good.replacen("/data\"", "/other\"", 1);
    cluster.ensure_fails("n1", &["apply", &next_file(cluster, &elsewhere)?], "[node]")?;

    let after = dump(&load::directory(&cluster.pins("n1")?))?;
    for (map, values) in &before {
        ensure!(after.get(map) == Some(values), "{map} was changed");
    }
    ensure!(globals(&cluster.maps("n1")?) == globals_before, "the global data was changed");
    ensure!(
        cluster.run_ok("n1", &["apply", "--dry-run", &next_file(cluster, &good)?])? == version,
        "the version was changed"
    );
    Ok(())
}

/// Returns the global data, without the timer's state, the samples of flows and the ranges of routes.
fn globals(maps: &Maps) -> impl PartialEq + use<> {
    (
        maps.node.get(),
        maps.alive.get(),
        maps.service_cache(),
        Vec::from_iter(maps.vip_filter.iter()),
        Vec::from_iter(maps.interfaces.iter()),
        Vec::from_iter(maps.neighbours.iter()),
        Vec::from_iter(maps.pools.iter()),
        Vec::from_iter(maps.backends.iter()),
        Vec::from_iter(maps.paths.iter().zip(maps.path_alive.iter())),
    )
}

type Values = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns all keys and values of maps that only the agent writes.
fn dump(directory: &Path) -> Result<BTreeMap<String, Values>> {
    let mut maps = BTreeMap::new();
    for entry in directory.read_dir()? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !VOLATILE.iter().any(|prefix| name.starts_with(prefix)) {
            let values = values(&MapData::from_pin(&path)?).with_context(|| format!("reading {name}"))?;
            maps.insert(name, values);
        }
    }
    Ok(maps)
}

fn values(map: &MapData) -> Result<Values> {
    let info = map.info()?;
    let mut key = None::<Vec<u8>>;
    let mut next = vec![0; info.key_size() as usize];
    let mut values = Values::new();
    while element(map, GET_NEXT_KEY, key.as_deref(), &mut next)? {
        let mut value = vec![0; info.value_size() as usize];
        if element(map, LOOKUP, Some(&next), &mut value)? {
            values.insert(next.clone(), value);
        }
        key = Some(next.clone());
    }
    Ok(values)
}

const LOOKUP: libc::c_long = 1;
const GET_NEXT_KEY: libc::c_long = 4;

/// The kernel's `union bpf_attr` for one element.
#[repr(C)]
struct Element {
    map: u32,
    pad: u32,
    key: u64,
    out: u64,
    flags: u64,
}

/// Reads the value of a key, or the next key. Returns whether there is one. Works on bytes, without the maps' types.
fn element(map: &MapData, command: libc::c_long, key: Option<&[u8]>, out: &mut [u8]) -> io::Result<bool> {
    let key = key.map_or(0, |key| key.as_ptr() as u64);
    let map = map.fd().as_fd().as_raw_fd() as u32;
    let mut attr = Element { map, pad: 0, key, out: out.as_mut_ptr() as u64, flags: 0 };
    // SAFETY: the buffers have the map's key and value sizes, and outlive the call.
    match unsafe { libc::syscall(libc::SYS_bpf, command, &raw mut attr, size_of::<Element>()) } {
        0 => Ok(true),
        _ => match io::Error::last_os_error() {
            error if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            error => Err(error),
        },
    }
}
