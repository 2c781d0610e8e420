//! Aborts a canary whose health checks fail: the leader proposes the edit that removes `canary` from the service.

use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_config::{ConfigVersion, EditAction, ObjectEdit, ObjectKind};
use redirector_policy::event::Event;
use redirector_policy::raft_status::Role;
use redirector_types::time::Time;

use super::Proposer;
use crate::event_log::EventLog;

/// Retry interval for the same version. The previous proposal may still be in flight.
const RETRY: Duration = Duration::from_secs(5);

/// The version for which this node has last proposed an abort, and when.
pub(crate) type LastAbort = Option<(ConfigVersion, Time)>;

impl Proposer<'_> {
    /// On the leader: proposes to remove a canary that fails its checks.
    pub(crate) async fn check_canaries(&self, last_abort: &mut LastAbort, event_log: &EventLog) {
        let Some((service, failed)) = self.cluster.node.backends().policy.failed_canary() else { return };
        let service = service.to_owned();
        let version = self.config.saved.version;
        let status = self.cluster.consensus.as_ref().map(|consensus| consensus.overview().status);
        let is_pending = last_abort.is_some_and(|(tried, at)| tried == version && at.elapsed() < RETRY);
        let leads_quorum = status.is_some_and(|status| status.role == Role::Leader && status.has_quorum);
        if is_pending || !leads_quorum {
            return;
        }

        *last_abort = Some((version, Time::now()));
        let action = EditAction::Set(vec!["canary=".to_owned()]);
        let edits = [ObjectEdit { kind: ObjectKind::Service, name: service.clone(), action }];
        let change = self.edit(&edits, Some(version), true, &format!("failed check of {failed}")).await;
        let event_log = event_log.clone();
        tokio::spawn(async move {
            let decided = match change {
                Ok((change, _)) => change.decide().await,
                Err(error) => Err(error),
            };
            match decided {
                Ok(_) => event_log.record(Event::CanaryAborted { service, backend: failed.to_string() }),
                Err(error) => {
                    tracing::error!(service, "cannot abort the canary, will retry: {}", with_causes(&error));
                }
            }
        });
    }
}
