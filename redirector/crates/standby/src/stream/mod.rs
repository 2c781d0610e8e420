//! The changes of the active instance: one numbered stream for checkpoints and files.
//!
//! A change counts as replicated when every copy that might be promoted has it. So the holder goes on without a standby
//! only after the cluster has committed that this standby is stale.

mod acks;
pub(crate) mod frame;
pub(crate) mod operation;
pub(crate) mod source;

use std::sync::Arc;

pub use acks::Acks;
use parking_lot::Mutex;
use source::{NoLease, Source};

/// Who may change the state of this host: its application, or the replication from another instance.
#[derive(Default)]
pub(crate) struct Writer(Mutex<WriterState>);

#[derive(Default)]
struct WriterState {
    epoch: Epoch,
    source: Option<Arc<Source>>,
}

/// Incremented whenever the [`Writer`] is replaced. It fences work that began under an earlier role of this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Epoch(u64);

impl Writer {
    /// Starts a new epoch. With a source, the application writes in it.
    pub(crate) fn replace(&self, source: Option<Arc<Source>>) -> Epoch {
        let mut writer = self.0.lock();
        *writer = WriterState { epoch: Epoch(writer.epoch.0 + 1), source };
        writer.epoch
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.0.lock().epoch
    }

    /// Returns the source, if this instance has the lease.
    pub(crate) fn source(&self) -> Result<Arc<Source>, NoLease> {
        let source = self.0.lock().source.clone().ok_or(NoLease)?;
        source.check_lease()?;
        Ok(source)
    }
}
