//! Switches off receive offloads while XDP is attached, and on again afterwards.
//!
//! The kernel and drivers switch LRO and hardware GRO off when a program is attached, and never on again. This module
//! also switches off VLAN stripping where packets have VLAN tags. A pinned map records which offloads were on. They are
//! switched on again when the program is detached.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use aya::maps::MapError;
use redirector_base::net;
use redirector_base::net::ethtool::Ethtool;

use crate::bpf::pinned::open_or_create_hash;

/// Each offload's name in the kernel and in `ethtool -K`. Its position is its bit in the map, so new ones are appended.
const OFFLOADS: [(&str, &str); 4] = [
    ("rx-lro", "lro"),
    ("rx-gro-hw", "rx-gro-hw"),
    ("rx-vlan-hw-parse", "rxvlan"),
    ("rx-vlan-stag-hw-parse", "rx-vlan-stag-hw-parse"),
];

/// The offloads that remove VLAN tags from packets before XDP runs.
const VLAN_STRIPPING: Bits = 0b1100;

/// The pin of the map.
const PIN: &str = "OFFLOADS";

/// Size of the map; more interfaces than a node uses.
const INTERFACES_MAX: u32 = 256;

/// A set of [`OFFLOADS`].
pub(super) type Bits = u32;

/// An interface's index, and the inode of its network namespace.
type Key = [u32; 2];

/// An offload that was on before a program was attached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// Name of the interface on this host.
    pub interface: String,
    /// The offload, as `ethtool -K` calls it.
    pub offload: &'static str,
    /// Whether it is on again.
    pub is_on: bool,
}

/// Returns the offloads of an interface that are on. Unreadable ones count as off.
pub(super) fn active(interface: &str) -> Bits {
    let Ok(features) = Ethtool::open(interface).and_then(|ethtool| ethtool.features()) else { return 0 };
    let active = OFFLOADS.iter().enumerate().filter(|(_, (name, _))| features.is_on(name) == Some(true));
    active.map(|(bit, _)| 1 << bit).sum()
}

/// Switches offloads of an interface on or off. Returns those that changed.
pub(super) fn switch(interface: &str, offloads: Bits, on: bool) -> Bits {
    let before = active(interface);

    if let Err(error) = set_features(interface, offloads, on) {
        tracing::debug!(interface, %error, "cannot change an offload setting");
    }
    before ^ active(interface)
}

fn set_features(interface: &str, offloads: Bits, on: bool) -> io::Result<()> {
    let ethtool = Ethtool::open(interface)?;
    let features = ethtool.features()?;
    for (_, (name, _)) in OFFLOADS.iter().enumerate().filter(|(bit, _)| offloads & 1 << bit != 0) {
        if features.is_on(name) != Some(on) {
            ethtool.set_feature(&features, name, on)?;
        }
    }
    Ok(())
}

/// Records offloads of an interface that must be switched on when its program is detached.
pub(super) fn remember(directory: &Path, index: u32, offloads: Bits) -> Result<(), MapError> {
    if offloads == 0 {
        return Ok(());
    }
    let mut map = open_or_create_hash::<Key, Bits>(directory, PIN, INTERFACES_MAX, 0)?;
    let key = [index, namespace()];
    let known = map.get(&key, 0).unwrap_or(0);
    map.insert(key, known | offloads, 0)
}

/// Switches off VLAN stripping of an interface until its program is detached.
///
/// # Errors
/// Fails if the former setting cannot be recorded in its pinned map. If the driver keeps stripping tags, that is only
/// logged.
pub fn keep_vlan_tags(directory: &Path, interface: &str, index: u32) -> Result<(), MapError> {
    let stripping = active(interface) & VLAN_STRIPPING;
    if stripping == 0 {
        return Ok(());
    }
    remember(directory, index, stripping)?;
    let off = switch(interface, stripping, false);
    if off & stripping == stripping {
        tracing::info!(
            interface,
            "VLAN stripping switched off, because XDP needs the tags; `unload` switches it on again"
        );
    } else {
        tracing::warn!(
            interface,
            "the driver cannot switch off VLAN stripping: packets with VLAN tags are handled as untagged"
        );
    }
    Ok(())
}

/// Switches recorded offloads on again, on the selected interfaces, and deletes their records.
pub(super) fn restore(directory: &Path, is_selected: impl Fn(u32) -> bool) -> Result<Vec<Restored>, MapError> {
    let mut all = Vec::new();
    if !directory.join(PIN).exists() {
        return Ok(all);
    }
    let mut map = open_or_create_hash::<Key, Bits>(directory, PIN, INTERFACES_MAX, 0)?;
    let own_namespace = namespace();
    let keys: Vec<Key> = map.keys().collect::<Result<_, _>>()?;
    for key in keys.into_iter().filter(|[index, namespace]| is_selected(*index) && *namespace == own_namespace) {
        let wanted = map.get(&key, 0)?;
        // The interface may no longer exist.
        if let Some(interface) = net::interface::name(key[0]) {
            all.extend(switch_on(&interface, wanted));
        }
        map.remove(&key)?;
    }
    Ok(all)
}

/// Switches offloads on again. Returns the result for each one that was off.
pub(super) fn switch_on(interface: &str, offloads: Bits) -> Vec<Restored> {
    let missing = offloads & !active(interface);
    if missing == 0 {
        return Vec::new();
    }
    switch(interface, missing, true);
    let now = active(interface);
    let missing = OFFLOADS.iter().enumerate().filter(|(bit, _)| missing & 1 << bit != 0);
    let restored = |(bit, (_, offload)): (usize, &(&str, &'static str))| Restored {
        interface: interface.to_owned(),
        offload,
        is_on: now & 1 << bit != 0,
    };
    missing.map(restored).collect()
}

/// Returns the inode of this thread's network namespace, because interface indices are unique only within one. These
/// inodes have 32 bits.
pub(super) fn namespace() -> u32 {
    std::fs::metadata("/proc/thread-self/ns/net").map_or(0, |namespace| namespace.ino() as u32)
}
