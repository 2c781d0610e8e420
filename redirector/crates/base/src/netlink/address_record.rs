//! Records which addresses Redirector has added, so that it removes those and no others.
//!
//! The kernel keeps a protocol number for each route. For an address it does so only since Linux 5.18, and not in
//! RHEL 9. So each address has an entry in the run directory, which outlives the agent and ends with a reboot:
//!
//! ```text
//! /run/redirector/addresses/NAMESPACE/INDEX-ADDRESS-LENGTH -> PROTOCOL
//! ```
//!
//! An entry is a symbolic link, which appears whole or not at all, so readers need no lock. It exists before its address
//! and is deleted after it. A writer locks the directory meanwhile, so that no other process takes the entry for stale.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use super::Error;
use super::address::InterfaceAddress;
use crate::namespace;

/// It does not follow `run_dir`, since commands without a configuration read it too.
const DIRECTORY: &str = "/run/redirector/addresses";

/// The record of this thread's network namespace.
pub(super) struct AddressRecord {
    directory: PathBuf,
}

impl AddressRecord {
    pub(super) fn new() -> Self {
        // On a backend whose kernel has no cookies, all namespaces share a record.
        let namespace = namespace::network_cookie().unwrap_or(0);
        Self { directory: PathBuf::from(format!("{DIRECTORY}/{namespace}")) }
    }

    /// Returns the protocol number with which an address was added.
    pub(super) fn protocol(&self, address: InterfaceAddress) -> Option<u8> {
        fs::read_link(self.entry(address)).ok()?.to_str()?.parse().ok()
    }

    /// Records an address, and then lets `add` put it on its interface.
    pub(super) fn add(
        &self,
        address: InterfaceAddress,
        protocol: u8,
        add: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let written = self.write(address, protocol);
        let _lock = written.map_err(|source| Error::Record { directory: DIRECTORY, source })?;
        add()
    }

    /// Lets `remove` take an address from its interface, and then deletes its entry. If that fails, [`Self::prune`] does.
    pub(super) fn remove(
        &self,
        address: InterfaceAddress,
        remove: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let lock = self.try_lock();
        remove()?;
        if lock.is_some() {
            let _ = fs::remove_file(self.entry(address));
        }
        Ok(())
    }

    /// Returns the addresses that `list` finds, and deletes all other entries. The kernel and network managers remove
    /// addresses too, and one that the operator adds later must not count as Redirector's.
    pub(super) fn prune<T>(
        &self,
        list: impl FnOnce() -> Result<Vec<(InterfaceAddress, T)>, Error>,
    ) -> Result<Vec<(InterfaceAddress, T)>, Error> {
        let Some(_lock) = self.try_lock() else { return list() };
        let addresses = list()?;
        let present: BTreeSet<PathBuf> = addresses.iter().map(|(address, _)| self.entry(*address)).collect();
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.path());
        for stale in entries.filter(|entry| !present.contains(entry)) {
            // The next call tries again.
            let _ = fs::remove_file(stale);
        }
        Ok(addresses)
    }

    /// Writes an entry, and returns the lock.
    fn write(&self, address: InterfaceAddress, protocol: u8) -> io::Result<File> {
        fs::create_dir_all(&self.directory)?;
        let lock = File::open(&self.directory)?;
        lock.lock()?;
        if self.protocol(address) != Some(protocol) {
            // Usually there is no entry. If one stays, the next step fails.
            let _ = fs::remove_file(self.entry(address));
            symlink(protocol.to_string(), self.entry(address))?;
        }
        Ok(lock)
    }

    /// Does not wait: the watcher of floating VIPs must remove them also while a frozen agent has the lock.
    fn try_lock(&self) -> Option<File> {
        File::open(&self.directory).ok().filter(|directory| directory.try_lock().is_ok())
    }

    fn entry(&self, (index, address, length): InterfaceAddress) -> PathBuf {
        self.directory.join(format!("{index}-{address}-{length}"))
    }
}
