//! Changes with `--revert-after`: all nodes undo one that is not confirmed in time, and keep one that is.

use std::time::Duration;

use redirector_cluster::raft::commands;
use redirector_config::Config;
use redirector_policy::state::{ClusterState, Content, Origin};
use redirector_types::node::NodeId;

use super::{Flow, Kind, Layout, STEP, ServerId, Site};
use crate::agent::Agent;
use crate::host::parse_config;
use crate::{Failure, MS, SECOND};

/// The time of `--revert-after`.
const CONFIRM_WITHIN: u64 = 12 * SECOND;

/// All nodes have reverted this long after the deadline. They check twice a second, and may have to elect a leader.
const REVERT_TIME_S: u64 = 4;

/// A node that returns from isolation has the committed version after this time.
const CATCH_UP_TIME: u64 = 2 * SECOND;

/// A change that awaits its confirmation.
#[must_use]
pub struct Unconfirmed {
    before: Layout,
    deadline: u64,
}

impl Site {
    /// Applies a change with `--revert-after 12s`, and lets the site settle.
    pub fn change_unconfirmed(&mut self, change: impl FnOnce(&mut Layout)) -> Result<Unconfirmed, Failure> {
        self.world.log("a change awaits its confirmation");
        let unconfirmed = Unconfirmed { before: self.layout.clone(), deadline: self.world.now + CONFIRM_WITHIN };
        self.edit_layout(change);
        self.apply_layout(Duration::from_nanos(CONFIRM_WITHIN))?;
        self.settle()?;
        Ok(unconfirmed)
    }

    /// Runs until shortly before the deadline. No node may have reverted by then.
    pub fn approach_deadline(&mut self, unconfirmed: &Unconfirmed) -> Result<(), Failure> {
        self.advance(unconfirmed.deadline.saturating_sub(self.world.now + STEP))?;
        self.check_running_layout(|_| true)
    }

    /// Lets the deadline pass. Each node with an agent must then run the layout from before the change.
    pub fn await_revert(&mut self, unconfirmed: Unconfirmed) -> Result<(), Failure> {
        self.approach_deadline(&unconfirmed)?;
        self.world.log("the time for the confirmation ends");
        self.edit_layout(|layout| *layout = unconfirmed.before);
        self.run_for(REVERT_TIME_S)?;
        self.check_running_layout(|_| true)
    }

    /// Confirms a change, and lets its deadline pass. Each node with a quorum must keep it.
    pub fn confirm(&mut self, unconfirmed: Unconfirmed) -> Result<(), Failure> {
        self.world.log("the change is confirmed");
        self.layout_before_confirmation = Some(unconfirmed.before);
        self.apply_layout(Duration::ZERO)?;
        self.advance(unconfirmed.deadline.saturating_sub(self.world.now))?;
        self.run_for(REVERT_TIME_S)?;
        self.check_running_layout(|agent| agent.status().has_quorum)
    }

    /// Ends all faults. The cluster must then commit the layout, and all nodes must run it.
    pub fn repair_after_deadline(&mut self) -> Result<(), Failure> {
        self.repair_nodes()?;
        self.layout_before_confirmation = None;
        self.advance_until("no version awaits its confirmation", |site| {
            site.world.reports_recovery() && site.running_hosts().all(|host| !host.seen.history.is_unconfirmed())
        })?;
        self.check_running_layout(|_| true)
    }

    /// Adds a backend or drains one, with `--revert-after`. The leader or `node` may fail before the deadline.
    pub(super) fn try_change(&mut self, node: u8, new_server: ServerId) -> Result<(), Failure> {
        let active = self.layout.pools[0].active();
        let adds = active.len() == 1 || self.layout.kind != Kind::TwoServers && self.world.script.once_in(2);
        let unconfirmed = self.change_unconfirmed(|layout| match layout.kind {
            Kind::TwoServers if adds => layout.pools[0].draining.clear(),
            _ if adds => layout.pools[0].servers.push(new_server),
            _ => _ = layout.pools[0].draining.insert(active[0]),
        })?;

        let has_fault = self.layout.nodes > 1 && !self.world.script.once_in(3);
        let is_confirmed = (!has_fault || self.layout.has_spare_vote()) && self.world.script.once_in(3);
        if !is_confirmed && self.world.script.once_in(2) {
            self.approach_deadline(&unconfirmed)?;
        }
        if has_fault {
            let node = if self.world.script.once_in(2) { self.await_leader()? } else { node };
            if self.layout.has_servers_on_nodes() || self.world.script.once_in(2) {
                self.kill_node(node);
            } else {
                self.isolate(node);
            }
        }
        if is_confirmed {
            // Until then, an isolated leader believes that it has a quorum.
            self.run_for(2)?;
            self.confirm(unconfirmed)?;
        } else {
            self.await_revert(unconfirmed)?;
        }
        self.repair_after_deadline()
    }

    /// Returns whether a client's node has missed a confirmation, and the version before has no healthy server for it.
    /// That node cannot know whether the change has cut it off, so it must revert. After its return, it needs a
    /// moment to get the log.
    pub(super) fn has_reverted_to_failed_servers(&self, flow: Flow) -> bool {
        let Some(before) = &self.layout_before_confirmation else { return false };
        let Some(node) = self.ingress_node(flow).map(NodeId) else { return false };
        let is_catching_up = self.isolation_ended_at.is_some_and(|at| self.world.now < at + CATCH_UP_TIME)
            && self.world.host(node).agent.as_ref().is_some_and(Agent::has_reverted);
        let lacks_confirmation = self.world.network.cuts_off(node) || is_catching_up;
        lacks_confirmation && self.healthy_servers(before, flow.service).is_empty()
    }

    /// Commits the layout with this time for its confirmation. Zero: it needs none.
    fn apply_layout(&mut self, confirm_within: Duration) -> Result<(), Failure> {
        let leader = self.await_leader()?;
        let version = self.world.host(NodeId(leader)).seen.config.version;
        let text = self.layout.text(NodeId(1));
        let content = Content::of(&parse_config(&text), &text);
        let origin = Origin { at_ms: self.world.now / MS, confirm_within, ..Origin::default() };
        self.world.propose_command(&commands::apply(&content, origin, Some(version), &ClusterState::default()));
        self.advance_until("the change is committed", |site| {
            site.running_hosts().any(|host| host.seen.config.version > version)
        })
    }

    /// Checks that the running agents for which `must_follow` holds have the pools and services of the layout.
    fn check_running_layout(&mut self, must_follow: impl Fn(&Agent) -> bool) -> Result<(), Failure> {
        let expected = parse_config(&self.layout.text(NodeId(1)));
        let differs = |config: &Config| config.pools != expected.pools || config.services != expected.services;
        let is_wrong = |agent: &Agent| must_follow(agent) && differs(agent.config());
        let wrong = self.running_hosts().find(|host| host.agent.as_ref().is_some_and(is_wrong));
        match wrong.map(|host| host.id) {
            Some(node) => Err(self.world.cluster_failure(format!("n{node} runs the wrong configuration"))),
            None => Ok(()),
        }
    }
}
