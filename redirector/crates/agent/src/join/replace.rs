//! Decides whether a joining host may replace a member. If it replaces one of two voters, also restores the quorum.
//!
//! With two voters that is safe: each has every committed change, so the survivor loses nothing, and the lost voter has
//! no quorum to form a second cluster. With any other number, the operator must run `unsafe-recover`.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use redirector_base::clock::TimeExt as _;
use redirector_config::Config;
use redirector_policy::access::KeyHash;
use redirector_policy::state::ClusterState;
use redirector_status::snapshot::{Heard, NodeSnapshot};
use redirector_transport::join::JoinRequest;
use redirector_transport::pki::MemberRole;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::time::sleep;

use super::{RETRY_PAUSE, Server};
use crate::request::Operation;

/// How long a member may seem to respond after its host has died. Its connection times out after 5 s.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long an election may take.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// A host that asks for the place of the member `id`, which may be a new one.
pub(super) struct Applicant<'a> {
    pub(super) id: NodeId,
    pub(super) address: IpAddr,
    pub(super) key: KeyHash,
    pub(super) request: &'a JoinRequest,
}

impl Server {
    /// Checks that the host displaces no live member, and that the cluster can admit it.
    pub(super) async fn check_admission(&self, config: &Config, host: &Applicant<'_>) -> Result<()> {
        let Applicant { id, request, .. } = *host;
        let state = self.state();
        let name = config.name_of(id).unwrap_or(&request.name);
        let known_key = state.member_keys.get(id);
        let is_taken = known_key.is_some() || state.members.contains_key(&id);
        let old_address = config.voters().find(|(listed, _)| *listed == id).map(|(_, address)| address);
        let other_address = old_address.filter(|address| *address != host.address);
        let is_same_host = known_key == Some(host.key) && other_address.is_none();
        let has_data = request.id.is_some();

        if is_taken && !is_same_host && !has_data {
            self.wait_until_unreachable(id, name).await?;
            if let Some(address) = other_address.filter(|_| !request.replace) {
                bail!(
                    "{name} is the member at {address}, which does not respond. If this host replaces it, add `--replace`. \
                     If not, give this host another name"
                );
            }
        }

        let needs_no_commit = is_same_host && (has_data || !state.members.contains_key(&id));
        if needs_no_commit || self.wait_for_quorum().await {
            return Ok(());
        }
        let is_one_of_two = state.voters().count() == 2 && state.voters().any(|voter| voter == id);
        if !is_one_of_two || has_data || request.role != MemberRole::Node {
            bail!("{}", self.advice_without_quorum(&state));
        }
        ensure!(
            request.replace,
            "the cluster has no quorum without the former {name}. If this host replaces it, run the same command with \
             `--replace`"
        );
        let recover = Operation::Recover { lost: [id].into(), only_check: false };
        match self.agent.execute(recover, format!("a join from {}", host.address)).await {
            Ok(_) => Ok(()),
            Err(rejection) => bail!("{name} cannot be replaced: {rejection}"),
        }
    }

    async fn wait_until_unreachable(&self, id: NodeId, name: &str) -> Result<()> {
        let deadline = Time::now() + UNREACHABLE_TIMEOUT;
        while self.transport.connected().contains(&id) || self.answers_heartbeats(name).await {
            ensure!(
                Time::now() < deadline,
                "{name} still responds, and a live member is never replaced. Give this host another name and address, or \
                 switch {name} off first"
            );
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Returns whether the data plane of a member without a connection replies. It needs no agent for that.
    async fn answers_heartbeats(&self, name: &str) -> bool {
        let Ok((snapshot, _)) = self.agent.status::<NodeSnapshot>().await else { return true };
        snapshot.peers.iter().any(|peer| peer.name == name && matches!(peer.heard, Heard::Agent | Heard::DataPlane))
    }

    async fn wait_for_quorum(&self) -> bool {
        let deadline = Time::now() + QUORUM_TIMEOUT;
        while !self.consensus.overview().borrow().status.has_quorum {
            if Time::now() >= deadline {
                return false;
            }
            sleep(RETRY_PAUSE).await;
        }
        true
    }

    fn advice_without_quorum(&self, state: &ClusterState) -> String {
        let connected = self.transport.connected();
        let candidates = self.consensus.overview().borrow().status.candidates.clone();
        let is_missing = |id: &NodeId| *id != self.own.node.id && (!connected.contains(id) || candidates.contains(id));
        let missing: Vec<String> = state.members.keys().copied().filter(is_missing).map(|id| state.name(id)).collect();
        if missing.is_empty() {
            return "the cluster has no quorum: `redirector status` on a node says why".to_owned();
        }
        format!(
            "the cluster has no quorum without {}. Start these members. If they are lost for good, run `redirector \
             unsafe-recover --remove {}` on {}. Then join again",
            missing.join(" and "),
            missing.join(" --remove "),
            self.own.node.name
        )
    }
}
