//! Resets the connections of a backend that has stopped being the active one of its pool.
//!
//! A database keeps the locks of a session until it learns that the client has gone. If it was unreachable, it must learn
//! that when it is back, however long that takes.

use std::path::Path;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_health::backend::tickle::{PendingResets, Tickler};
use redirector_policy::backend::BackendId;
use redirector_policy::backend::down_cause::DownCause;
use redirector_policy::backend::findings::CheckResults;
use redirector_policy::backend::overlay::Overlay;
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;

/// Checks time out within this time if the first resets could not reach the backend.
const CHECK_TIME: Duration = Duration::from_secs(5);

/// The backends whose resets may have to be repeated.
#[derive(Default)]
pub(crate) struct FencedBackends(Vec<Fenced>);

struct Fenced {
    backend: BackendId,
    since: Time,
    was_unreachable: bool,
    resets: PendingResets,
}

impl FencedBackends {
    /// Starts the resets for the backends that were fenced since the overlay `before`. `directory` has the pinned maps.
    pub(super) fn start(&mut self, directory: &Path, desired: &DesiredTables, before: &Overlay) {
        let fenced = desired.overlay.fenced_since(before);
        for backend in fenced.filter(|id| desired.catalog.pool_of(*id).is_some_and(|pool| pool.rules.has_one_active)) {
            match Tickler::start(directory, desired, backend) {
                Ok(resets) => self.0.push(Fenced { backend, since: Time::now(), was_unreachable: false, resets }),
                Err(error) => tracing::error!(%error, "cannot reset the idle connections of a fenced backend"),
            }
        }
    }

    /// Repeats the resets of the backends that respond again.
    pub(crate) fn update(&mut self, checks: &CheckResults) {
        for fenced in std::mem::take(&mut self.0) {
            if checks.failed.get(&fenced.backend) == Some(&DownCause::Unreachable) {
                self.0.push(Fenced { was_unreachable: true, ..fenced });
            } else if fenced.was_unreachable {
                fenced.resets.repeat();
            } else if fenced.since.elapsed() < CHECK_TIME {
                self.0.push(fenced);
            }
        }
    }
}
