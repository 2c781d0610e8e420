//! `remove member`, and the lookup of members for other commands.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use redirector_config::{EditAction, ObjectEdit, ObjectKind};
use redirector_policy::state::MemberState;
use redirector_status::consensus::MemberStatus;
use redirector_types::node::NodeId;

use super::outcome::Outcome;
use super::target::NodeArgs;
use super::wait::poll;

/// How long a removed node may stay a member.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the member with this id.
pub(super) fn member(members: &[MemberStatus], id: NodeId) -> Option<&MemberStatus> {
    members.iter().find(|member| member.node == id)
}

/// Returns the member with this name.
pub(super) fn find_member<'a>(members: &'a [MemberStatus], name: &str) -> Result<&'a MemberStatus> {
    let found = members.iter().find(|member| member.name == name);
    found.with_context(|| format!("the cluster has no member `{name}`: `redirector get nodes` lists them"))
}

/// Removes a node or witness from the configuration, and waits until it has left the cluster.
pub(super) fn remove(node: &NodeArgs, name: &str, outcome: &mut Outcome) -> Result<()> {
    let agent = node.agent()?;
    let members = agent.consensus()?.members;
    let id = match find_member(&members, name) {
        Ok(member) => Some(member.node),
        Err(_) => find_in_configuration(node, name)?,
    };
    if id == Some(agent.settings.id) {
        bail!("{name} cannot remove itself: run the command on another node");
    }
    // The edit is sent for an unknown name too, since only a quorum can confirm that there is no such member.
    let kinds = [ObjectKind::Member, ObjectKind::Witness];
    agent.edit(
        kinds.map(|kind| ObjectEdit { kind, name: name.to_owned(), action: EditAction::Forget }).into(),
        false,
        outcome,
    )?;
    let Some(id) = id else { return Ok(()) };
    outcome.changed = true;
    poll(LEAVE_TIMEOUT, || Ok(member(&agent.consensus()?.members, id).is_none().then_some(())))?.with_context(
        || format!("{name} is still a voter after {LEAVE_TIMEOUT:?}: `redirector get nodes` shows the leader"),
    )?;
    println!("{name} has left the cluster");
    Ok(())
}

/// As [`remove`], but fails for a node: an operator who expects a witness would remove a host that has traffic.
pub(super) fn remove_witness(node: &NodeArgs, name: &str, outcome: &mut Outcome) -> Result<()> {
    if let Ok(member) = find_member(&node.agent()?.consensus()?.members, name)
        && member.state != MemberState::Witness
    {
        bail!("{name} is a node, and no witness: `redirector remove member {name}` removes it");
    }
    remove(node, name, outcome)
}

/// Returns the id of a host that has joined, but whose agent has never started. Only the configuration knows it.
fn find_in_configuration(node: &NodeArgs, name: &str) -> Result<Option<NodeId>> {
    let (_, text) = node.agent()?.configuration()?;
    let config = redirector_config::merge("the running configuration", &text, &node.config()?)?;
    Ok(config.id_of(name))
}
