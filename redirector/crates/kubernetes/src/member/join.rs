//! Creates or joins the agents' cluster, and enters this Node in the [`Roster`], the pods' shared list of members.

use std::net::IpAddr;

use anyhow::{Context as _, Error, Result, anyhow, ensure};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::ListParams;

use super::Member;
use super::host::AGENT_PORT;
use super::network::Uplink;
use super::roster::{Invitation, Roster};
use crate::api;
use crate::node::{accepts_connections, internal_addresses, is_ready};

impl Member<'_> {
    /// Creates a cluster. The controller fills it again from the Services, whose status has their addresses.
    pub(super) async fn create(&mut self) -> Result<()> {
        if !self.joins.is_due() {
            return Ok(());
        }
        for (name, address) in &self.store.roster().members {
            ensure!(
                !accepts_connections(*address, AGENT_PORT).await,
                "waiting for the agent on {name} to have a quorum"
            );
        }

        let mut nodes = self.list_nodes().await?;
        nodes.retain(|node| self.installation.allows(node) && is_ready(node));
        let addresses: Vec<IpAddr> = nodes.iter().filter_map(|node| internal_addresses(node).next()).collect();
        let is_preferred = Uplink::find(self.host.address)?.is_preferred(&addresses, &self.host.pools);
        ensure!(is_preferred, "waiting for an agent in another subnet, which has the address pools or more Nodes");

        self.enrol(Roster { cluster: format!("{} {}", self.host.node, Timestamp::now()), ..Roster::default() }).await
    }

    pub(super) async fn join(&mut self) -> Result<()> {
        let roster = self.store.roster().clone();
        if let Some(Invitation { subnet, .. }) = &roster.invitation {
            ensure!(subnet.contains(&self.host.address), "this Node is outside {subnet}, the subnet of the agents");
        }
        if !self.joins.is_due() {
            return Ok(());
        }
        self.enrol(roster).await
    }

    /// Adds this Node to a roster, and starts its agent.
    async fn enrol(&mut self, mut next: Roster) -> Result<()> {
        self.selected_node(&self.host.node).await?.context("this Node is deleted, or no longer selected")?;
        if let Err(error) = self.host.check_suitability().await {
            return self.withdraw(error).await;
        }
        next.admit(&self.host.node, self.host.address);
        self.store.update(|roster| roster.clone_from(&next)).await?;

        tracing::info!(cluster = next.cluster, members = next.members.len(), "becoming a member");
        match self.host.enrol(&next.cluster, next.invitation.as_ref()).await {
            Ok(()) => Ok(()),
            Err(error) => self.withdraw(error).await,
        }
    }

    /// Lets the next Node join, once the first start of the agent has succeeded or failed.
    pub(super) async fn finish_joining(&mut self) -> Result<()> {
        if self.store.roster().joining.as_ref() != Some(&self.host.node) {
            return Ok(());
        }
        if let Some(error) = self.host.restarts.error() {
            return self.withdraw(anyhow!("{error}")).await;
        }
        if self.host.has_served {
            self.joins.reset();
            self.store.update(|roster| roster.joining = None).await?;
        }
        Ok(())
    }

    /// Gives the place of this Node to another one. As a plain worker, it still gets traffic.
    async fn withdraw(&mut self, cause: Error) -> Result<()> {
        self.joins.fail(&cause);
        self.host.reset().await?;
        self.store.read().await?;
        self.store.update(|roster| roster.remove(self.host.address)).await
    }

    /// Writes the running cluster into an empty roster.
    pub(super) async fn restore_roster(&mut self) -> Result<()> {
        let (Some(identity), Some(membership)) = (&self.host.identity, &self.host.membership) else { return Ok(()) };
        let members: Vec<IpAddr> =
            membership.peers().filter_map(|peer| peer.address()).chain([identity.address]).collect();
        let mut restored = Roster { cluster: identity.cluster.clone(), ..Roster::default() };
        for node in self.list_nodes().await? {
            if let Some(address) = internal_addresses(&node).find(|address| members.contains(address)) {
                restored.members.insert(node.name_any(), address);
            }
        }
        self.store.update(|roster| *roster = restored).await
    }

    async fn list_nodes(&self) -> Result<Vec<Node>> {
        Ok(api::request(self.nodes.list(&ListParams::default())).await.context("cannot list the Nodes")?.items)
    }
}
