//! The duties of the member that holds the Lease: it provides a join token, and removes members.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde::Deserialize;

use super::network::Uplink;
use super::roster::Invitation;
use super::{Member, process};
use crate::agent::{MemberState, RaftMember};

/// How often the join token is replaced. It is valid for an hour.
const INVITATION_INTERVAL: Duration = Duration::from_secs(20 * 60);

/// How long a member may drain before it is removed. A drain never ends if all other members are drained.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The output of `redirector pki token`.
#[derive(Deserialize)]
struct NewToken {
    token: String,
}

impl Member<'_> {
    pub(super) async fn lead(&mut self) -> Result<()> {
        self.renew_invitation().await?;
        if let Some(address) = self.find_unwanted_member().await? {
            self.store.update(|roster| roster.remove(address)).await?;
        }
        self.remove_unlisted_member().await
    }

    /// Keeps a valid join token in the roster. Only the node that has made a token accepts it.
    async fn renew_invitation(&mut self) -> Result<()> {
        let server = self.host.address;
        let is_own = self.store.roster().invitation.as_ref().is_some_and(|invitation| invitation.server == server);
        if is_own && self.invited_at.is_some_and(|at| at.elapsed() < INVITATION_INTERVAL) {
            return Ok(());
        }

        let subnet = Uplink::find(server)?.subnet;
        let output = process::run(&["pki", "token", "--output=json"]).await?;
        let NewToken { token } =
            serde_json::from_str(&output).context("`redirector pki token` has printed no token")?;
        self.store.update(|roster| roster.invitation = Some(Invitation { server, token, subnet })).await?;
        self.invited_at = Some(Instant::now());
        Ok(())
    }

    /// Returns a member whose Node is deleted, or no longer selected.
    async fn find_unwanted_member(&self) -> Result<Option<IpAddr>> {
        let members = &self.store.roster().members;
        for (name, address) in members.iter().filter(|(_, address)| **address != self.host.address) {
            if self.selected_node(name).await?.is_none() {
                return Ok(Some(*address));
            }
        }
        Ok(None)
    }

    /// Drains or removes one member of the agents' cluster that the roster does not list.
    async fn remove_unlisted_member(&self) -> Result<()> {
        let Some(membership) = &self.host.membership else { return Ok(()) };
        let is_unlisted =
            |peer: &&RaftMember| peer.address().is_some_and(|address| !self.store.roster().lists(address));
        let unlisted = || membership.peers().filter(is_unlisted);
        // Only a drained member keeps passing packets to its own pods after its removal.
        let is_overdue = self.store.unchanged_for() >= DRAIN_TIMEOUT;
        let is_removable =
            |peer: &&RaftMember| is_overdue || !matches!(peer.state, MemberState::Up | MemberState::Draining);

        // Lost members go first, since the removal of a live one may cost the quorum.
        if let Some(peer) = membership.lost_peers().find(is_unlisted).or_else(|| unlisted().find(is_removable)) {
            tracing::info!(member = peer.name, "removing a member");
            process::run(&["remove", "member", &peer.name]).await?;
        } else if let Some(peer) = unlisted().find(|peer| peer.state == MemberState::Up) {
            self.host.agent().await?.drain(peer.id).await.with_context(|| format!("cannot drain {}", peer.name))?;
        }
        Ok(())
    }
}
