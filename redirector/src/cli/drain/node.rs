//! The drain of a node: its slots and VIPs move to other nodes.

use std::time::Duration;

use anyhow::{Result, bail};
use redirector_policy::state::MemberState;
use redirector_status::consensus::{ConsensusStatus, MemberStatus};
use redirector_types::node::NodeId;

use crate::api::DrainOptions;
use crate::cli::agent::{NodeAgent, read_consensus};
use crate::cli::members::{find_member, member};
use crate::cli::output::{duration, print_line};
use crate::cli::wait::poll_agent;

pub(super) fn drain(agent: &NodeAgent, which: &str, wait: Duration) -> Result<()> {
    let MemberStatus { node, name, .. } = find(agent, which)?;
    agent.client().drain(node, DrainOptions { unless_last: false })?;
    println!("moving all traffic off {name}");
    if wait.is_zero() {
        return Ok(());
    }
    wait_until_drained(agent, node, &name, wait)
}

pub(super) fn undrain(agent: &NodeAgent, which: &str) -> Result<()> {
    let MemberStatus { node, name, .. } = find(agent, which)?;
    agent.client().undrain(node)?;
    println!("{name} serves again as soon as it has caught up with the other nodes");
    Ok(())
}

fn find(agent: &NodeAgent, which: &str) -> Result<MemberStatus> {
    match find_member(&agent.consensus()?.members, which) {
        Ok(member) => Ok(member.clone()),
        Err(error) => bail!("{error}. For a backend, write POOL/NAME"),
    }
}

/// Waits until a draining node is safe to stop, and says so.
pub(in crate::cli) fn wait_until_drained(agent: &NodeAgent, id: NodeId, name: &str, timeout: Duration) -> Result<()> {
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
    if let Some(members) = poll_agent(agent.client(), timeout, read_consensus, check)? {
        return print_line(format!("{name} is drained: {}", if_stopped(&members, id)));
    }
    bail!(
        "{name} is not drained after {}, and continues: `redirector get nodes` shows the progress. The active \
         instance of a group waits for a standby",
        duration(timeout.as_millis() as u64)
    )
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
