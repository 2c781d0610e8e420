//! Passes the committed keys of the members to the transport, and to the file that supervisors read.
//!
//! The newest list counts, wherever it comes from. The committed state alone would not do: it is old while a member reads
//! the log, and a member that was away may not know the key of the present leader.

use std::time::Duration;

use anyhow::Context as _;
use redirector_base::clock::TimeExt as _;
use redirector_policy::access::MemberKeys;
use redirector_transport::quic::store_member_keys;
use redirector_types::time::Time;
use tokio::time::timeout;

use super::{Credentials, INTERVAL, REPLY_TIMEOUT};
use crate::request::peer::{MemberKeysRequest, call};

/// After this time with a leader, the committed list counts even if it is older. A recovery has lost changes then.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);

impl Credentials {
    pub(super) async fn follow_member_keys(self) {
        let mut state = self.consensus.state();
        let mut stored = self.transport.member_keys();
        let mut leaderless_at = Time::now();
        let mut last_error = None;
        loop {
            let committed = state.borrow_and_update().member_keys.clone();
            self.accept_if_newer(&committed);
            if !self.consensus.overview().borrow().status.has_quorum {
                self.ask_nodes_for_keys().await;
                leaderless_at = Time::now();
            } else if leaderless_at.elapsed() >= CATCH_UP_TIME
                && self.is_current()
                && committed != self.transport.member_keys()
            {
                self.transport.set_member_keys(committed);
            }

            let keys = self.transport.member_keys();
            if keys != stored {
                let store = move |this: &Self| Ok(store_member_keys(&this.files.certificate, &keys).map(|()| keys)?);
                let result = self.on_disk(store).await.map(|keys| stored = keys);
                self.log_new_error(result.context("cannot store the keys of the members, will retry"), &mut last_error);
            }
            if let Ok(Err(_consensus_has_ended)) = timeout(INTERVAL, state.changed()).await {
                return;
            }
        }
    }

    fn accept_if_newer(&self, keys: &MemberKeys) {
        if keys.is_newer_than(&self.transport.member_keys()) {
            self.transport.set_member_keys(keys.clone());
        }
    }

    async fn ask_nodes_for_keys(&self) {
        // Such a member accepts any leader.
        if self.transport.member_keys().is_unused() {
            return;
        }
        for node in self.transport.connected_nodes() {
            if let Ok(keys) = call(&self.transport, node, MemberKeysRequest, REPLY_TIMEOUT).await {
                self.accept_if_newer(&keys);
            }
        }
    }
}
