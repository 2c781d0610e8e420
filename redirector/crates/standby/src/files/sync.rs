//! `fsync`, as a group commit: one thread syncs all files that wait, and then stores one position for them.
//!
//! A [`Position`] counts a copy's syncs, and shows which copy is the newest after a crash. It is stored only after the
//! data, so a copy at a position has every `fsync` up to it.

use std::io;
use std::sync::Weak;
use std::sync::mpsc::Receiver;

use futures_util::FutureExt as _;
use redirector_policy::lease::Position;
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::Files;
use super::calls::Pending;
use super::store::Flush;
use crate::stream::operation::{Operation, SyncTarget};
use crate::stream::source::NoLease;

/// Most files in one batch. Each is open during it.
const BATCH_MAX: usize = 64;

/// One `fsync` that waits for its batch.
pub(super) struct SyncRequest {
    number: u64,
    is_data_only: bool,
    /// Receives the batch's sequence number once the batch is durable on this host.
    reply: oneshot::Sender<Result<u64, Errno>>,
}

/// Serves the requests until the files are dropped.
pub(super) fn serve(files: &Weak<Files>, requests: &Receiver<SyncRequest>) {
    while let Ok(first) = requests.recv() {
        let Some(files) = files.upgrade() else { return };
        let batch: Vec<SyncRequest> = [first].into_iter().chain(requests.try_iter()).take(BATCH_MAX).collect();
        let result = files.sync_batch(&batch).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO));
        for request in batch {
            // The supervisor may be ending.
            let _ = request.reply.send(result);
        }
    }
}

impl Files {
    /// Starts an `fsync`. It completes when the entry is durable here and on the standbys.
    pub(super) fn sync(&self, number: u64, handle: Option<u64>, is_data_only: bool) -> io::Result<Pending<()>> {
        let (mut state, source) = self.lock_active()?;
        // A stale or lost file must not fail the others in its batch.
        let path = match handle {
            Some(handle) => state.file(handle).map(|_| state.inodes.path(number))?,
            None => Some(state.path(number)?),
        };
        if let Some(path) = path {
            state.store.metadata(&path)?;
        }

        let (reply, result) = oneshot::channel();
        self.syncs.send(SyncRequest { number, is_data_only, reply }).map_err(|_| Errno::IO)?;
        let pending = async move {
            let sequence = result.await.map_err(|_| Errno::IO)??;
            Ok(source.replicated(sequence).await?)
        };
        Ok(pending.boxed())
    }

    fn sync_batch(&self, batch: &[SyncRequest]) -> io::Result<u64> {
        let (mut state, source) = self.lock_active()?;
        let mut targets = Vec::new();
        for &SyncRequest { number, is_data_only, .. } in batch {
            // A file that was removed need not survive.
            targets.extend(state.inodes.path(number).map(|path| SyncTarget { path: path.into(), is_data_only }));
        }
        let last = state.store.history().position.ok_or(NoLease)?;
        let flush = state.store.flush(&targets)?;
        let changes = state.store.changes();
        // A new position costs each host a disk write, so it is skipped if nothing has changed.
        let is_needed = !flush.is_empty() || state.last_sync != Some((last, changes));
        let position = if is_needed { Position { syncs: last.syncs + batch.len() as u64, ..last } } else { last };
        let sequence = source.send(&Operation::Sync { targets, position });
        drop(state);

        if is_needed {
            self.complete(&flush, Some(position))?;
            self.lock().last_sync = Some((position, changes));
        }
        Ok(sequence)
    }

    /// Makes all changes durable, and stores their checksums.
    pub(crate) fn settle(&self) -> io::Result<()> {
        let flush = self.lock().store.flush_all()?;
        self.complete(&flush, None)
    }

    /// Runs a flush without the lock, and records its result.
    pub(super) fn complete(&self, flush: &Flush, position: Option<Position>) -> io::Result<()> {
        flush.run()?;
        let journal = self.lock().store.promise(flush, position)?;
        journal.sync_data()
    }
}
