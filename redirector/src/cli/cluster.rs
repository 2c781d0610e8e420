//! `remove member`, `pki rotate`: the members of the cluster.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use redirector_base::clock::TimeExt as _;
use redirector_config::{EditAction, ObjectEdit, ObjectKind};
use redirector_policy::state::MemberState;
use redirector_status::consensus::MemberStatus;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::connect::NodeAgent;
use super::output::duration;
use super::target::Node;

/// How often commands ask for the current state.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a removed node may stay a member.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the member with this id.
pub(super) fn member(members: &[MemberStatus], id: NodeId) -> Option<&MemberStatus> {
    members.iter().find(|member| member.node == id)
}

/// Returns the member with this name.
pub(super) fn find_member<'a>(members: &'a [MemberStatus], which: &str) -> Result<&'a MemberStatus> {
    let found = members.iter().find(|member| member.name == which);
    found.with_context(|| format!("the cluster has no member `{which}`: `redirector get nodes` lists them"))
}

/// Removes a node or witness from the configuration, and waits until it has left the cluster.
pub(super) fn remove(node: &Node, which: &str) -> Result<()> {
    let agent = node.agent()?;
    let members = agent.consensus()?.members;
    let (id, name) = match find_member(&members, which) {
        Ok(member) => (member.node, member.name.clone()),
        Err(error) => find_in_configuration(node, which)?.ok_or(error)?,
    };
    if id == agent.0.id {
        bail!("{name} cannot remove itself: run the command on another node");
    }
    remove_from_configuration(node, &name)?;
    let until = Time::now() + LEAVE_TIMEOUT;
    while member(&agent.consensus()?.members, id).is_some() {
        if Time::now() > until {
            bail!("{name} is still a voter after {LEAVE_TIMEOUT:?}: `redirector get nodes` shows the leader");
        }
        thread::sleep(POLL_INTERVAL);
    }
    println!("{name} has left the cluster");
    Ok(())
}

/// As [`remove`], but fails for a node: the operator has taken it for a host without traffic.
pub(super) fn remove_witness(node: &Node, which: &str) -> Result<()> {
    if let Ok(member) = find_member(&node.agent()?.consensus()?.members, which)
        && member.state != MemberState::Witness
    {
        bail!("{which} is a node, and no witness: `redirector remove member {which}` removes it");
    }
    remove(node, which)
}

/// Removes a member or witness from the configuration.
fn remove_from_configuration(node: &Node, name: &str) -> Result<()> {
    let forget = |kind| ObjectEdit { kind, name: name.to_owned(), action: EditAction::Forget };
    node.agent()?.edit(vec![forget(ObjectKind::Member), forget(ObjectKind::Witness)], false)
}

/// Returns the id and name of a host that has joined, but whose agent has never started. Only the configuration knows it.
fn find_in_configuration(node: &Node, which: &str) -> Result<Option<(NodeId, String)>> {
    let (_, text) = node.agent()?.configuration()?;
    let config = redirector_config::merge("the running configuration", &text, &node.config()?)?;
    Ok(config.id_of(which).map(|id| (id, which.to_owned())))
}

#[derive(Debug, clap::Args)]
pub(super) struct RotateKeys {
    #[command(flatten)]
    node: Node,
    /// Longest time to wait until all members use the new keys.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = redirector_config::parse_duration)]
    wait: Duration,
}

impl RotateKeys {
    fn wait_for_end(&self, agent: &NodeAgent) -> Result<()> {
        let until = Time::now() + self.wait;
        while agent.consensus()?.rotates_keys {
            if Time::now() > until {
                bail!(
                    "not all members use the new keys after {}, and the cluster continues: `redirector get nodes` shows \
                     which one is unreachable, and `redirector get events` on a member shows why it cannot follow",
                    duration(self.wait.as_millis() as u64)
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    pub(super) fn run(self) -> Result<()> {
        let agent = self.node.agent()?;
        let cluster = self.node.config()?.cluster;
        if let Err(error) = agent.client().rotate_keys() {
            if !agent.consensus()?.rotates_keys {
                return Err(error.into());
            }
            // The keys of the earlier rotation may be among the stolen ones, so it cannot stand in for this one.
            self.wait_for_end(&agent).context("an earlier rotation has not ended: run this command again after it")?;
            agent.client().rotate_keys()?;
        }
        self.wait_for_end(&agent)?;
        let members = agent.consensus()?.members;
        let down: Vec<&str> = members
            .iter()
            .filter(|member| member.state == MemberState::Down)
            .map(|member| member.name.as_str())
            .collect();
        match &down[..] {
            [] => println!("all nodes use the new heartbeat key"),
            down => println!("all other nodes use the new heartbeat key; {} will when back", down.join(", ")),
        }
        if cluster.ca_key.is_some() {
            let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
            println!("the CA is replaced, and all join tokens are void. The members are: {}", names.join(", "));
        } else if cluster.identity.is_some() {
            println!("the CA is NOT replaced, since this node has no `ca_key`");
        }
        if cluster.path_heartbeat_key.is_some() {
            println!(
                "`path_heartbeat_key` is NOT replaced, since the backends have it in their files: see security.md"
            );
        }
        Ok(())
    }
}
