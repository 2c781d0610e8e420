//! A pinned map with the original value of each sysctl that the agent has changed, for `unload`.

use std::path::Path;

use aya::maps::{HashMap, MapData, MapError};
use aya_obj::generated::BPF_F_NO_PREALLOC;
use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_base::net::interface;
use redirector_types::time::Time;

use super::HostSetupError;
use super::sysctl::Sysctl;
use crate::bpf::pinned::open_or_create_hash;
use crate::program::offloads::namespace;

/// The pin of the map. It exists from the first change of the host.
const PIN: &str = "HOST_SETTINGS";

/// A setting's id, the index of its interface or 0 for `all`, and the inode of its network namespace.
type Key = [u32; 3];

/// Room for the settings of all interfaces and VLANs.
const RECORDS_MAX: u32 = 1 << 14;

/// In place of a sysctl's id: marks a network namespace that the agent has changed.
const IS_CHANGED: u32 = u32::MAX;

/// Serialises changes of the host by the VIP thread and the agent: a VIP may change between balanced and floating.
pub(super) static CHANGING: Mutex<()> = Mutex::new(());

static REPAIRED_AT: Mutex<Time> = Mutex::new(Time::ZERO);

/// Returns when this process last had to write a sysctl, a local route or the filter.
pub fn repaired_at() -> Time {
    *REPAIRED_AT.lock()
}

pub(super) fn record_repair() {
    *REPAIRED_AT.lock() = Time::now();
}

/// Records that the agent changes this host, so that `unload` looks for the changes.
pub(crate) fn note_change(directory: &Path) -> Result<(), HostSetupError> {
    let _changing = CHANGING.lock();
    mark_changed(directory)
}

/// As [`note_change`], for a caller that holds [`CHANGING`].
pub(super) fn mark_changed(directory: &Path) -> Result<(), HostSetupError> {
    apply_sysctls(directory, &[])
}

pub(super) fn has_undo_log(directory: &Path) -> bool {
    directory.join(PIN).exists()
}

/// Returns whether an agent with these pins has changed this network namespace.
pub(crate) fn is_changed(directory: &Path) -> Result<bool, HostSetupError> {
    Ok(has_undo_log(directory) && open_undo_log(directory)?.get(&[IS_CHANGED, 0, namespace()], 0).is_ok())
}

/// Marks this host as changed, and applies these sysctls. Each original value is recorded before it is overwritten.
pub(super) fn apply_sysctls(directory: &Path, settings: &[Sysctl<'_>]) -> Result<(), HostSetupError> {
    let mut former = open_undo_log(directory)?;
    former.insert([IS_CHANGED, 0, namespace()], 1, 0)?;
    for setting in settings {
        if !setting.has_required_value()?
            && let Some(key) = key_of(setting)
        {
            former.insert(key, setting.read()?, 0)?;
            setting.write(setting.values[0])?;
            record_repair();
            tracing::info!(
                setting = setting.full_name(),
                value = setting.values[0],
                "host set up for VIPs; `unload` undoes it"
            );
        }
    }
    Ok(())
}

/// Opens the map of former values, or creates it.
pub(super) fn open_undo_log(directory: &Path) -> Result<HashMap<MapData, Key, u32>, MapError> {
    open_or_create_hash(directory, PIN, RECORDS_MAX, BPF_F_NO_PREALLOC)
}

/// Returns a sysctl's key in the map. `None` if its interface does not exist.
pub(super) fn key_of(setting: &Sysctl<'_>) -> Option<Key> {
    let index = if setting.interface == "all" { 0 } else { interface::index(setting.interface).ok()? };
    Some([setting.id, index, namespace()])
}
