//! Passes the allowlist of the members' public keys to the transport, and to the file that supervisors read.
//!
//! The newest list wins, whether it comes from the Raft log or from a peer. The log alone is not enough: its state is
//! stale during replay, and a member that was offline may not know the key of the current leader.

use std::time::Duration;

use anyhow::Context as _;
use redirector_base::clock::TimeExt as _;
use redirector_policy::access::MemberKeys;
use redirector_transport::pki::Certificate;
use redirector_transport::quic::{member_keys_file, store_member_keys};
use redirector_types::time::Time;
use tokio::time::timeout;

use super::{Credentials, INTERVAL, REPLY_TIMEOUT};
use crate::request::peer::{MemberKeysRequest, call};

/// After this time with a leader, the committed list wins even if it is older: an unsafe recovery has lost changes.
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
                self.load_certificate_of_join().await;
                self.ask_nodes_for_keys().await;
                leaderless_at = Time::now();
            } else if leaderless_at.elapsed() >= CATCH_UP_TIME
                && self.is_caught_up()
                && committed != self.transport.member_keys()
            {
                self.transport.set_member_keys(committed);
            }

            let keys = self.transport.member_keys();
            if keys != stored || self.has_lost_file(&keys).await {
                let store = move |this: &Self| Ok(store_member_keys(&this.files.certificate, &keys).map(|()| keys)?);
                let result = self.on_disk(store).await.map(|keys| stored = keys);
                self.log_new_error(result.context("cannot store the keys of the members, will retry"), &mut last_error);
            }
            if let Ok(Err(_consensus_has_ended)) = timeout(INTERVAL, state.changed()).await {
                return;
            }
        }
    }

    async fn has_lost_file(&self, keys: &MemberKeys) -> bool {
        // An unused list lets supervisors accept any certificate of the CA, so write it only if it is really committed.
        let needs_file = !keys.is_unused() || (self.cluster.certificate_lifetime.is_some() && self.is_caught_up());
        if !needs_file {
            return false;
        }
        let exists = self.on_disk(|this| Ok(member_keys_file(&this.files.certificate).exists())).await;
        matches!(exists, Ok(false))
    }

    /// Loads the certificate of a new `join`, after a removal or an expiry. The agent may run during that join.
    async fn load_certificate_of_join(&self) {
        if let Err(error) = self.on_disk(Self::load_certificate_if_changed).await {
            tracing::debug!("cannot load the certificate on disk, will retry: {error:#}");
        }
    }

    /// Loads the certificate on disk, unless the transport uses it already. Blocks.
    fn load_certificate_if_changed(&self) -> anyhow::Result<()> {
        let key = self.transport.key_of(self.transport.own_id());
        let is_in_use = Certificate::read(&self.files.certificate)?.first().is_some_and(|leaf| {
            Some(leaf.key) == key && (leaf.not_before, leaf.not_after) == self.transport.validity()
        });
        if is_in_use { Ok(()) } else { self.load_identity(self.files.clone()) }
    }

    fn accept_if_newer(&self, keys: &MemberKeys) {
        if keys.is_newer_than(&self.transport.member_keys()) {
            self.transport.set_member_keys(keys.clone());
        }
    }

    async fn ask_nodes_for_keys(&self) {
        // Without an allowlist, this member already accepts the key of any leader.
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
