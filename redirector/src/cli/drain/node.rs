//! The drain of a node: its slots and VIPs move to other nodes.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use redirector_policy::state::MemberState;
use redirector_status::consensus::{ConsensusStatus, MemberStatus};
use redirector_types::node::NodeId;

use super::Deadline;
use crate::api::DrainOptions;
use crate::cli::agent::{NodeAgent, read_consensus};
use crate::cli::members::member;
use crate::cli::outcome::Outcome;
use crate::cli::output::print_line;
use crate::cli::wait::poll_agent;

pub(super) fn drain(agent: &NodeAgent, member: &MemberStatus, outcome: &mut Outcome) -> Result<()> {
    let before = agent.client().drain_state(member.node)?;
    agent.client().drain(member.node, DrainOptions { unless_last: false })?;
    outcome.changed |= !before.drains;
    println!("moving all traffic off {}", member.name);
    Ok(())
}

pub(super) fn undrain(agent: &NodeAgent, member: &MemberStatus, outcome: &mut Outcome) -> Result<()> {
    let before = agent.client().drain_state(member.node)?;
    agent.client().undrain(member.node)?;
    outcome.changed |= before.drains;
    println!("{} serves again as soon as it has caught up with the other nodes", member.name);
    Ok(())
}

pub(super) fn wait_until_it_serves(agent: &NodeAgent, target: &MemberStatus, deadline: Deadline) -> Result<()> {
    let check = |status: ConsensusStatus| {
        Ok(member(&status.members, target.node).filter(|member| member.state == MemberState::Up).map(drop))
    };
    let is_up = poll_agent(agent.client(), deadline.time_left(), read_consensus, check)?.is_some();
    ensure!(is_up, "{} does not serve after {}: `redirector get nodes` shows why", target.name, deadline.limit_text());
    print_line(format!("{} is up", target.name))
}

/// Waits until a draining node is safe to stop, and says so.
pub(in crate::cli) fn wait_until_drained(agent: &NodeAgent, id: NodeId, name: &str, timeout: Duration) -> Result<()> {
    wait(agent, id, name, Deadline::after(timeout), &mut Outcome::default())
}

/// As [`wait_until_drained`], with the deadline of a command.
pub(super) fn wait(agent: &NodeAgent, id: NodeId, name: &str, deadline: Deadline, outcome: &mut Outcome) -> Result<()> {
    let mut draining_at = None;
    let check = |ConsensusStatus { members, applied, .. }| {
        match member(&members, id).map(|member| member.state) {
            Some(MemberState::Drained) => return Ok(Some(members)),
            Some(MemberState::Draining) => draining_at = Some(applied),
            Some(MemberState::Down) => bail!(
                "{name} is down: other nodes have taken over. It stays drained when it is back, until \
                 `redirector undrain {name}`"
            ),
            // A restarted agent may respond with an earlier state, in which the node was still up.
            Some(MemberState::Up) if draining_at.is_some_and(|index| applied > index) => {
                bail!("{name} is no longer draining: someone has undrained it")
            }
            // The agent may be slightly behind the leader.
            Some(_) => {}
            None => bail!("{name} has left the cluster"),
        }
        Ok(None)
    };
    if let Some(members) = poll_agent(agent.client(), deadline.time_left(), read_consensus, check)? {
        return print_line(format!("{name} is drained: {}", if_stopped(&members, id)));
    }
    let why = "`redirector get nodes` shows the progress. The active instance of a group waits for a standby";
    deadline.expire(name, why, outcome)
}

/// Returns what happens if a drained node stops.
fn if_stopped(members: &[MemberStatus], id: NodeId) -> &'static str {
    let voters = members.iter().filter(|member| member.raft_role.as_deref() == Some("voter"));
    let remaining =
        voters.clone().filter(|voter| voter.node != id && voter.is_connected && voter.state != MemberState::Down);
    if remaining.count() * 2 > voters.count() {
        "it is safe to stop"
    } else {
        "it can stop without an outage, but then no change is possible until it is back"
    }
}
