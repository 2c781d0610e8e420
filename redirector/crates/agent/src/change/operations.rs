//! Proposes the operator's commands that leave the configuration as it is.

use std::net::IpAddr;

use redirector_cluster::raft::driver::ProposeError;
use redirector_node::addresses::floating::FloatingGroup;
use redirector_policy::lease::{Force, Successor};
use redirector_policy::state::{Command, CommandError, DrillResult, KeySeed, RolloutRequest};
use redirector_policy::version::ClusterVersion;
use redirector_transport::pki::CaKeys;
use redirector_types::node::{NodeId, name};

use super::Proposer;
use crate::error::ApplyError;
use crate::member::outcome::PendingChange;

impl Proposer<'_> {
    /// Proposes to replace the heartbeat key, and before that the CA if this node has its key. The leader then takes each
    /// step when the members are ready for it.
    pub(crate) fn rotate_keys(&self) -> Result<PendingChange, ApplyError> {
        self.cluster.check_membership()?;
        let consensus = self.cluster.consensus()?;
        let state = consensus.state().ok_or(ApplyError::NoCluster)?;
        if !state.can_rotate_keys() {
            return Err(ProposeError::Rejected(CommandError::KeyIsChanging).into());
        }
        let ca = match &self.config.running.cluster.ca_key {
            Some(ca_key) => {
                self.cluster.check_all_connected(&state)?;
                Some(CaKeys::at(ca_key).create_next(self.config.running.cluster.id)?)
            }
            None => None,
        };

        let current = self.config.heartbeat_key(state.heartbeat_keys.current);
        let salt = loop {
            let mut random = [0; 16];
            getrandom::fill(&mut random).map_err(std::io::Error::other)?;
            let seed = KeySeed { salt: u128::from_le_bytes(random), ca: ca.as_ref().map(|ca| ca.key) };
            // Heartbeats identify their key by its number, so the new key must have a different one.
            if self.config.heartbeat_key(seed).number() != current.number() {
                break seed.salt;
            }
        };
        let what =
            if ca.is_some() { "a new CA, new certificates, and a new heartbeat key" } else { "a new heartbeat key" };
        Ok(PendingChange::of(consensus.proposal(Some(Command::RotateKeys { salt, ca })), what.to_owned()))
    }

    /// Proposes to move a floating VIP, with its VIP group.
    pub(crate) fn move_vip(
        &self,
        groups: &[FloatingGroup],
        vip: IpAddr,
        node: NodeId,
    ) -> Result<PendingChange, ApplyError> {
        let group = groups.iter().find(|group| group.vips.contains(&vip));
        let group = group.ok_or(ApplyError::NotFloating(vip))?;
        if !group.nodes.contains(&node) {
            return Err(ApplyError::NotListed(name(node), group.vips[0]));
        }
        let vip = group.vips[0];
        self.propose_command(Command::MoveVip { vip, node }, format!("{vip} moves to {}", name(node)))
    }

    /// Proposes to drain a node.
    pub(crate) fn drain(&self, node: NodeId) -> Result<PendingChange, ApplyError> {
        self.propose_command(Command::Drain(node), format!("{} drains", name(node)))
    }

    /// Proposes to end the drain of a node.
    pub(crate) fn undrain(&self, node: NodeId) -> Result<PendingChange, ApplyError> {
        self.propose_command(Command::Undrain(node), format!("{} no longer drains", name(node)))
    }

    /// Proposes to make the instance of a standby group on a node active.
    pub(crate) fn switch_over(&self, group: String, node: NodeId, force: Force) -> Result<PendingChange, ApplyError> {
        let by_force = if force == Force::None { "" } else { ", by force" };
        let change = format!("{group} switches over to {}{by_force}", name(node));
        self.propose_command(Command::Switchover { group, successor: Successor { node, force } }, change)
    }

    /// Proposes the result of the last drill.
    pub(crate) fn report_drill(&self, node: NodeId, result: DrillResult) -> Result<PendingChange, ApplyError> {
        let proposal = self.cluster.consensus()?.proposal(Some(Command::ReportDrill { node, result }));
        Ok(PendingChange::of(proposal, format!("keep the result of the drill of {}", name(node))))
    }

    /// Proposes to start, resume or abort a rolling upgrade.
    pub(crate) fn request_upgrade(&self, request: RolloutRequest) -> Result<PendingChange, ApplyError> {
        let change = match request {
            RolloutRequest::Start(_) => "an upgrade starts",
            RolloutRequest::Resume => "the upgrade resumes",
            RolloutRequest::Abort => "the upgrade is aborted",
        };
        self.propose_command(Command::Rollout(request), change.to_owned())
    }

    /// Proposes the next cluster version, if any member supports it. The cluster refuses it unless all do.
    pub(crate) fn finish_upgrade(&self) -> Result<PendingChange, ApplyError> {
        let state = self.cluster.state().ok_or(ApplyError::NoCluster)?;
        let present = state.cluster_version;
        let next = ClusterVersion(state.cluster_version.0.saturating_add(1));
        let (version, change) = if state.members.keys().any(|id| state.supported_by(*id).contains(next)) {
            (next, format!("the cluster version rises to {next}"))
        } else {
            (present, format!("the cluster version stays {present}, since no member supports a newer one"))
        };
        self.propose_command(Command::RaiseClusterVersion(version), change)
    }

    /// Proposes a command, unless this node was removed. `change` describes it to the operator.
    fn propose_command(&self, command: Command, change: String) -> Result<PendingChange, ApplyError> {
        self.cluster.check_membership()?;
        Ok(PendingChange::of(self.cluster.consensus()?.proposal(Some(command)), change))
    }
}
