//! Keeps a reserve of free space on the disk of the replicated directory. The agent's data may be on the same disk, and
//! if that is full, no change can be committed and no standby can be promoted.

use std::io;

use rustix::fs::StatVfs;
use rustix::io::Errno;

/// This many bytes and inodes stay free, or a twentieth of all if that is less.
const RESERVE_BYTES: u64 = 64 << 20;
const RESERVE_INODES: u64 = 1024;

/// What is free beyond the reserve.
#[derive(Clone, Copy)]
pub(crate) struct Room {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
}

impl Room {
    pub(crate) fn of(space: &StatVfs) -> Self {
        let reserve = RESERVE_BYTES.min(space.f_blocks.saturating_mul(space.f_frsize) / 20);
        let bytes = space.f_bavail.saturating_mul(space.f_frsize).saturating_sub(reserve);
        let inodes = match space.f_files {
            // Btrfs has no limit, and reports 0.
            0 => u64::MAX,
            all => space.f_favail.saturating_sub(RESERVE_INODES.min(all / 20)),
        };
        Self { bytes, inodes }
    }

    /// Fails with `ENOSPC` if so much more would use up the reserve.
    pub(crate) fn check(self, bytes: u64, inodes: u64) -> io::Result<()> {
        if self.bytes < bytes.max(1) || self.inodes < inodes { Err(Errno::NOSPC.into()) } else { Ok(()) }
    }
}
