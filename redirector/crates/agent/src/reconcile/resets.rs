//! Sends TCP resets for the connections of a backend that is unreachable or fenced. XDP resets a connection only on its
//! next packet, which an idle client may never send.
//!
//! The backend needs the resets too: a database holds the locks of a session until its connection ends. So the resets
//! are repeated when an unreachable backend responds again, however late.

use std::path::Path;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_health::backend::tickle::{PendingResets, Tickler};
use redirector_policy::backend::BackendId;
use redirector_policy::backend::findings::CheckResults;
use redirector_policy::backend::overlay::Overlay;
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;

/// If the first resets could not reach a backend, its health checks time out within this time.
const CHECK_TIME: Duration = Duration::from_secs(5);

/// The backends whose resets may have to be repeated.
#[derive(Default)]
pub(crate) struct BackendResets(Vec<ResetBackend>);

struct ResetBackend {
    backend: BackendId,
    since: Time,
    was_unreachable: bool,
    resets: PendingResets,
}

impl BackendResets {
    /// Starts resets for the backends that have failed since the overlay `before`. `directory` has the pinned maps.
    pub(super) fn start(&mut self, directory: &Path, desired: &DesiredTables, before: &Overlay) {
        let backends = desired.overlay.reset_since(before);
        let resets = match Tickler::start(directory, desired, &backends) {
            Ok(resets) => resets,
            Err(error) => return tracing::error!(%error, "cannot reset the idle connections of failed backends"),
        };
        for backend in backends {
            self.0.push(ResetBackend { backend, since: Time::now(), was_unreachable: false, resets: resets.clone() });
        }
    }

    /// Repeats the resets of the backends that respond again.
    pub(crate) fn update(&mut self, checks: &CheckResults) {
        for entry in std::mem::take(&mut self.0) {
            if checks.failed.get(&entry.backend).is_some_and(|verdict| verdict.is_timeout()) {
                self.0.push(ResetBackend { was_unreachable: true, ..entry });
            } else if entry.was_unreachable {
                entry.resets.repeat(entry.backend);
            } else if entry.since.elapsed() < CHECK_TIME {
                self.0.push(entry);
            }
        }
    }
}
