//! Lock of a data plane: one process manages it at a time.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;
use rustix::fs::{major, minor};

/// How long the agent waits until all threads of a killed agent have ended.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Locks the pin directory of a data plane until the returned file is dropped. Waits a short time for a killed agent,
/// which keeps the lock until its last disk write ends.
pub fn hold(pins: &Path) -> Result<File> {
    let directory = File::open(pins).with_context(|| format!("cannot open {}", pins.display()))?;
    let deadline = Time::now() + LOCK_TIMEOUT;
    loop {
        match directory.try_lock() {
            Ok(()) => return Ok(directory),
            Err(TryLockError::WouldBlock) if Time::now() < deadline => std::thread::sleep(Duration::from_millis(20)),
            Err(TryLockError::WouldBlock) => {
                let process = holder(&directory).map(|pid| format!(" (process {pid})")).unwrap_or_default();
                bail!("another agent{process} manages the data plane at {}: stop it first", pins.display())
            }
            Err(TryLockError::Error(error)) => {
                return Err(error).with_context(|| format!("cannot lock {}", pins.display()));
            }
        }
    }
}

/// Returns the id of the process that has locked a file. `None` if it runs in another container.
fn holder(file: &File) -> Option<u32> {
    let file = file.metadata().ok()?;
    // In proc_locks(5), the device and the inode follow the process id.
    let inode = format!(" {:02x}:{:02x}:{} ", major(file.dev()), minor(file.dev()), file.ino());
    let locks = fs::read_to_string("/proc/locks").ok()?;
    let (before_inode, _) = locks.split_once(&inode)?;
    before_inode.rsplit(' ').next()?.parse().ok()
}
