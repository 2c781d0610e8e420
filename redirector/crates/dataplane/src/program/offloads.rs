//! Switches off receive offloads while XDP is attached, and on again afterwards.
//!
//! XDP needs each frame as it was on the wire. A frame may have passed other devices before it reaches an interface: a
//! port of a bridge, a member of a bond, the parent of a VLAN. The kernel hands only LRO down to these, so this module
//! treats them like the interface itself. A pinned map records which offloads were on.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use aya::maps::{HashMap, MapData, MapError};
use aya_obj::generated::BPF_F_NO_PREALLOC;
use redirector_base::bpf::link::Mode;
use redirector_base::net::ethtool::Ethtool;
use redirector_base::netlink;
use redirector_types::net::interface::Interface;

use crate::bpf::pinned::open_or_create_hash;

/// Each offload's name in the kernel and in `ethtool -K`. Its position is its bit in the map, so new ones are appended.
const OFFLOADS: [(&str, &str); 5] = [
    ("rx-lro", "lro"),
    ("rx-gro-hw", "rx-gro-hw"),
    ("rx-vlan-hw-parse", "rxvlan"),
    ("rx-vlan-stag-hw-parse", "rx-vlan-stag-hw-parse"),
    ("rx-gro", "gro"),
];

/// The offloads by which a NIC merges segments. Several drivers refuse a program while one of them is on.
const HARDWARE_MERGING: Bits = 0b00011;

/// The offloads that remove VLAN tags from packets before XDP runs.
const VLAN_STRIPPING: Bits = 0b01100;

/// The kernel's own merging of segments.
const GRO: Bits = 0b10000;

/// The pin of the map.
const PIN: &str = "OFFLOADS";

/// Size of the map. A bridge has up to 1,024 ports.
const DEVICES_MAX: u32 = 1 << 14;

/// A set of [`OFFLOADS`].
type Bits = u32;

/// A device's index, and the inode of its network namespace.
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

/// Offloads cannot be matched with their devices.
#[derive(Debug, thiserror::Error)]
pub enum OffloadError {
    #[error(transparent)]
    Devices(#[from] netlink::Error),
    #[error(transparent)]
    Record(#[from] MapError),
}

/// Offloads that were switched off for a program that may yet be refused. Dropping this switches them on again.
#[derive(Debug, Default)]
pub(super) struct Provisional {
    /// The devices, lowest first, each with its offloads that were on.
    devices: Vec<(Interface, Bits)>,
}

impl Provisional {
    /// Switches off the merging of segments. Call it before a program is attached to the interface.
    pub(super) fn switch_off(interface: &Interface, mode: Mode) -> Self {
        let all = netlink::interface::links().unwrap_or_else(|error| {
            tracing::warn!(interface = interface.name, %error, "cannot switch off the offloads of lower devices");
            Vec::new()
        });
        let switch = |(device, offloads): (&Interface, Bits)| (device.clone(), switch_off(&device.name, offloads));
        Self { devices: merging(interface, mode, &all).map(switch).collect() }
    }

    /// Leaves the offloads off until [`restore`].
    pub(super) fn commit(&mut self, directory: &Path) {
        self.devices.drain(..).for_each(|(device, offloads)| record(directory, &device, offloads));
    }
}

impl Drop for Provisional {
    fn drop(&mut self) {
        for (device, offloads) in self.devices.iter().rev() {
            switch_on(&device.name, *offloads);
        }
    }
}

/// Switches off what the programs of the `attached` interfaces cannot work with, and restores the devices that are no
/// longer below any. `sends_tags` tells by its index whether a path sends VLAN tags from an interface.
///
/// # Errors
/// Fails if the devices or the pinned map cannot be read. If a driver keeps an offload on, that is only logged.
pub fn keep(
    directory: &Path,
    attached: &[u32],
    mode: Mode,
    sends_tags: impl Fn(u32) -> bool,
) -> Result<(), OffloadError> {
    let all = netlink::interface::links()?;
    let attached: Vec<&Interface> = all.iter().filter(|interface| attached.contains(&interface.index)).collect();
    for interface in &attached {
        let is_above =
            |other: &Interface| other.kind.as_deref() == Some("vlan") && other.lower == Some(interface.index);
        let stripping = if sends_tags(interface.index) || all.iter().any(is_above) { VLAN_STRIPPING } else { 0 };
        for (device, offloads) in merging(interface, mode, &all) {
            record(directory, device, switch_off(&device.name, offloads | stripping));
        }
    }
    restore_among(directory, &attached, &all).map(drop)
}

/// Switches recorded offloads on again and deletes their records, except on the `attached` interfaces and below them.
pub(super) fn restore(directory: &Path, attached: &[&Interface]) -> Result<Vec<Restored>, OffloadError> {
    restore_among(directory, attached, &netlink::interface::links()?)
}

fn restore_among(directory: &Path, attached: &[&Interface], all: &[Interface]) -> Result<Vec<Restored>, OffloadError> {
    if !directory.join(PIN).exists() {
        return Ok(Vec::new());
    }
    let in_use = attached.iter().flat_map(|interface| interface.with_lower_devices(all));
    let in_use: BTreeSet<u32> = in_use.map(|device| device.index).collect();
    let own_namespace = namespace();

    let mut records = open_records(directory)?;
    let mut released = Vec::new();
    for (key @ [index, namespace], offloads) in records.iter().collect::<Result<Vec<_>, _>>()? {
        if namespace == own_namespace && !in_use.contains(&index) {
            records.remove(&key)?;
            // The device may no longer exist.
            released.extend(all.iter().find(|device| device.index == index).map(|device| (device, offloads)));
        }
    }

    // Upper devices first: the kernel keeps LRO off on a member while it is off on the bond.
    released.sort_by_cached_key(|(device, _)| Reverse(device.with_lower_devices(all).len()));
    Ok(released.into_iter().flat_map(|(device, offloads)| switch_on(&device.name, offloads)).collect())
}

/// Returns an interface and its lower devices, each with the offloads that would merge segments before XDP runs.
///
/// The lowest come first, since switching LRO off on a bond would hide that its members had it on.
fn merging<'a>(
    interface: &'a Interface,
    mode: Mode,
    all: &'a [Interface],
) -> impl Iterator<Item = (&'a Interface, Bits)> {
    interface.with_lower_devices(all).into_iter().rev().map(move |device| {
        // Native XDP runs before GRO. For generic XDP, the kernel skips GRO only on the device that has the program.
        let is_gro_first = mode == Mode::Generic && device.index != interface.index;
        (device, if is_gro_first { HARDWARE_MERGING | GRO } else { HARDWARE_MERGING })
    })
}

/// Switches offloads of a device off. Returns those that were on.
fn switch_off(device: &str, offloads: Bits) -> Bits {
    let mut were_on = 0;
    // Hardware GRO suppresses LRO, which may come on in its place.
    while let found @ 1.. = active(device) & offloads & !were_on {
        request(device, found, false);
        were_on |= found;
    }
    were_on
}

/// Switches offloads on again. Returns the result for each one that was off.
fn switch_on(device: &str, offloads: Bits) -> Vec<Restored> {
    if offloads == 0 {
        return Vec::new();
    }
    let missing = offloads & !active(device);
    // Also those that are on: the kernel remembers a request that the driver has refused.
    request(device, offloads, true);
    let now = active(device);
    let restored = |(bit, _, offload)| Restored { interface: device.to_owned(), offload, is_on: now & bit != 0 };
    each(missing).map(restored).collect()
}

/// Records and logs the offloads that [`switch_off`] has found on.
fn record(directory: &Path, device: &Interface, were_on: Bits) {
    if were_on == 0 {
        return;
    }
    let interface = &device.name;
    let known = remember(directory, device.index, were_on).unwrap_or_else(|error| {
        tracing::warn!(interface, %error, "cannot save offloads: `unload` will not switch them on again");
        0
    });
    let still_on = active(interface);
    for (bit, _, offload) in each(were_on) {
        if still_on & bit == 0 {
            tracing::info!(interface, offload, "offload switched off for XDP; `unload` switches it on again");
        } else if known & bit == 0 {
            tracing::warn!(
                interface,
                offload,
                "the driver keeps an offload on: XDP may get merged or untagged packets"
            );
        }
    }
}

/// Adds offloads to the record of a device. Returns those that it had before.
fn remember(directory: &Path, index: u32, offloads: Bits) -> Result<Bits, MapError> {
    let mut records = open_records(directory)?;
    let key = [index, namespace()];
    let known = records.get(&key, 0).unwrap_or(0);
    records.insert(key, known | offloads, 0)?;
    Ok(known)
}

fn open_records(directory: &Path) -> Result<HashMap<MapData, Key, Bits>, MapError> {
    open_or_create_hash(directory, PIN, DEVICES_MAX, BPF_F_NO_PREALLOC)
}

/// Returns the offloads of a device that are on. Unreadable ones count as off.
fn active(device: &str) -> Bits {
    let Ok(features) = Ethtool::open(device).and_then(|ethtool| ethtool.features()) else { return 0 };
    each(Bits::MAX).filter(|(_, name, _)| features.is_on(name) == Some(true)).map(|(bit, ..)| bit).sum()
}

/// Asks the driver to switch offloads on or off. [`active`] shows whether it did.
fn request(device: &str, offloads: Bits, on: bool) {
    let set = |name| -> io::Result<()> {
        let ethtool = Ethtool::open(device)?;
        ethtool.set_feature(&ethtool.features()?, name, on)
    };
    for (_, name, offload) in each(offloads) {
        if let Err(error) = set(name) {
            tracing::debug!(interface = device, offload, %error, "cannot change an offload setting");
        }
    }
}

/// Returns the bit and both names of each offload in a set.
fn each(offloads: Bits) -> impl Iterator<Item = (Bits, &'static str, &'static str)> {
    let all = OFFLOADS.into_iter().enumerate().map(|(position, (name, short))| (1 << position, name, short));
    all.filter(move |(bit, ..)| offloads & bit != 0)
}

/// Returns the inode of this thread's network namespace, because interface indices are unique only within one. These
/// inodes have 32 bits.
pub(super) fn namespace() -> u32 {
    std::fs::metadata("/proc/thread-self/ns/net").map_or(0, |namespace| namespace.ino() as u32)
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::thread;

    use super::*;

    #[test]
    fn only_generic_xdp_needs_gro_off_and_only_below_its_interface() {
        let all = [
            Interface { index: 1, kind: Some("bond".into()), ..Interface::default() },
            Interface { index: 2, controller: Some(1), ..Interface::default() },
        ];
        let needs = |mode| merging(&all[0], mode, &all).map(|(device, bits)| (device.index, bits)).collect::<Vec<_>>();
        assert_eq!(needs(Mode::Native), [(2, HARDWARE_MERGING), (1, HARDWARE_MERGING)]);
        assert_eq!(needs(Mode::Generic), [(2, HARDWARE_MERGING | GRO), (1, HARDWARE_MERGING)]);
    }

    #[test]
    #[ignore = "needs root"]
    fn offloads_are_off_before_the_attach_and_on_again_if_it_fails() {
        let test = || {
            redirector_base::namespace::create_network().expect("needs root");
            let script = "ip link add br0 type bridge; ip link add eth0 master br0 type veth peer name far0";
            assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success());
            request("eth0", GRO, true);
            let before = active("eth0");
            let bridge = netlink::interface::links().unwrap().into_iter().find(|link| link.name == "br0").unwrap();

            let provisional = Provisional::switch_off(&bridge, Mode::Generic);
            assert_eq!(active("eth0") ^ before, GRO);
            drop(provisional);
            assert_eq!(active("eth0"), before);
        };
        thread::spawn(test).join().unwrap();
    }
}
