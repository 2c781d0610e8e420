//! `leave`, `drain`, `undrain`, `witness`, `unsafe-recover`, `rotate-keys`: the members of the cluster.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail};
use redirector_agent::MemberStatus;
use redirector_base::clock::Time;
use redirector_base::node::NodeId;
use redirector_policy::state::MemberState;

use super::connect::NodeAgent;
use super::run::run_member;
use super::set;
use super::target::Node;
use crate::api;
use crate::api::Request;

/// How often commands ask for the current state.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long the agent may be unresponsive while a command waits. It may be restarting.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a removed node may stay a member.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn witness(node: &Node) -> Result<()> {
    run_member(
        node,
        redirector_agent::witness::run(node.path(), |config, agent| api::listen(node.path(), config, agent)),
    )
}

#[derive(Debug, clap::Args)]
pub(super) struct UnsafeRecover {
    /// Name or id of a node or witness that is lost for good. Repeat the flag for each one. All others must respond.
    #[arg(long = "remove", value_name = "NODE", required = true)]
    lost: Vec<String>,
    /// Apply the change. Without this flag, only check whether it is possible, and print what would change.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: Node,
}

impl UnsafeRecover {
    pub(super) fn run(self) -> Result<()> {
        let agent = self.node.agent()?;
        let members = agent.consensus()?.members;
        // The agent checks ids. A removed node may know no members any more, and its agent says why.
        let id = |which: &String| match find_member(&members, which) {
            Ok(member) => Ok(member.node),
            Err(error) if members.is_empty() => which.parse().map_err(|_| error),
            Err(error) => Err(error),
        };
        let lost = self.lost.iter().map(id).collect::<Result<BTreeSet<NodeId>>>()?;
        let names = lost.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        let node = agent.change(&Request::Recover { lost: lost.clone(), only_check: !self.yes })?.node;
        if !self.yes {
            bail!(
                "nothing was changed. This would make {} the ONLY VOTER of cluster {}, and REMOVE node(s) {names}:\n\
                 - changes that only these nodes have are LOST, even if they were reported as committed;\n\
                 - if these nodes still run and are only isolated, there are TWO CLUSTERS until they reach this one;\n\
                 - if they come back, their logs are set aside, and they join as new members.\n\
                 Forwarding is not interrupted. Run `redirector backup` first. If the nodes are lost for good, run:\n  \
                 redirector unsafe-recover {} --yes",
                agent.0.name,
                self.node.config()?.cluster.id,
                lost.iter().map(|id| format!("--remove {id}")).collect::<Vec<_>>().join(" "),
            );
        }
        println!(
            "{node} is now the only voter of the cluster, without node(s) {names}: changes are possible again. All \
             other members join by themselves, and so do the removed nodes if they come back. To prevent that, delete \
             their [[member]] or [[witness]]"
        );
        Ok(())
    }
}

fn member(members: &[MemberStatus], id: NodeId) -> Option<&MemberStatus> {
    members.iter().find(|member| member.node == id)
}

/// Returns the member with this name or id.
pub(super) fn find_member<'a>(members: &'a [MemberStatus], which: &str) -> Result<&'a MemberStatus> {
    let mut found = members.iter().filter(|member| member.name == which || member.node.to_string() == which);
    match (found.next(), found.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => bail!("the cluster has no member `{which}`: `redirector get nodes` lists them"),
        (Some(_), Some(_)) => bail!("several members are called `{which}`: write the id"),
    }
}

/// A member of the cluster, and the node whose agent gets the request.
#[derive(Debug, clap::Args)]
pub(super) struct Member {
    /// Name or id of the node.
    #[arg(value_name = "NODE")]
    which: String,
    #[command(flatten)]
    node: Node,
}

impl Member {
    /// Returns the member's id and name.
    fn find(&self, agent: &NodeAgent) -> Result<(NodeId, String)> {
        let members = agent.consensus()?.members;
        find_member(&members, &self.which).map(|member| (member.node, member.name.clone()))
    }

    /// The same for a host that has joined, but whose agent has never started. Only the configuration knows it.
    fn find_in_configuration(&self, agent: &NodeAgent) -> Result<Option<(NodeId, String)>> {
        let Ok(id) = self.which.strip_prefix('n').unwrap_or(&self.which).parse::<NodeId>() else { return Ok(None) };
        let (_, text) = agent.configuration()?;
        let config = redirector_config::merge("the running configuration", &text, &self.node.config()?)?;
        Ok(config.voters().any(|(listed, _)| listed == id).then(|| (id, format!("n{id}"))))
    }

    /// Requests a change of the member. Returns the agent, the member's id and name, and how durable the change is.
    fn change(&self, request: impl FnOnce(NodeId) -> Request) -> Result<(NodeAgent, NodeId, String, String)> {
        let agent = self.node.agent()?;
        let (id, name) = self.find(&agent)?;
        let durable = agent.change(&request(id))?.durable;
        Ok((agent, id, name, durable.map_or_else(String::new, |durable| format!(": {durable}"))))
    }

    pub(super) fn leave(self) -> Result<()> {
        let agent = self.node.agent()?;
        let (id, name) = match self.find(&agent) {
            Ok(member) => member,
            Err(error) => self.find_in_configuration(&agent)?.ok_or(error)?,
        };
        if id == agent.0.id {
            bail!("{name} cannot remove itself: run the command on another node");
        }
        set::remove_member(&self.node, id)?;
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

    pub(super) fn undrain(self) -> Result<()> {
        let (_, _, name, durable) = self.change(|node| Request::Undrain { node })?;
        println!("{name} gets slots and VIPs again as soon as it has their flows{durable}");
        Ok(())
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct Drain {
    #[command(flatten)]
    member: Member,
    /// Longest time to wait until the node is drained, in seconds. 0: do not wait.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    wait: u64,
}

impl Drain {
    pub(super) fn run(self) -> Result<()> {
        let (agent, id, name, durable) = self.member.change(|node| Request::Drain { node, unless_last: false })?;
        println!("moving all slots and VIPs off {name}{durable}");
        if self.wait == 0 {
            return Ok(());
        }
        wait_until_drained(&agent, id, &name, Duration::from_secs(self.wait))
    }
}

/// Waits until a draining node is safe to stop, and says so.
pub(super) fn wait_until_drained(agent: &NodeAgent, id: NodeId, name: &str, timeout: Duration) -> Result<()> {
    let until = Time::now() + timeout;
    let mut last_response = Time::now();
    let mut has_begun = false;
    while Time::now() < until {
        match agent.consensus() {
            Ok(consensus) => {
                last_response = Time::now();
                match member(&consensus.members, id).map(|member| member.state) {
                    Some(MemberState::Drained) => {
                        println!("{name} is drained: {}", if_stopped(&consensus.members, id));
                        return Ok(());
                    }
                    Some(MemberState::Draining) => has_begun = true,
                    Some(MemberState::Down) => bail!(
                        "{name} is down: other nodes have taken over. It stays drained when it is back, until \
                         `redirector undrain {name}`"
                    ),
                    Some(MemberState::Up) if has_begun => {
                        bail!("{name} is no longer draining: someone has undrained it")
                    }
                    // The agent may be slightly behind the leader.
                    Some(_) => {}
                    None => bail!("{name} has left the cluster"),
                }
            }
            Err(error) if last_response.elapsed() > AGENT_TIMEOUT => return Err(error),
            Err(_) => {}
        }
        thread::sleep(POLL_INTERVAL);
    }
    bail!(
        "{name} is not drained after {} s, and continues: `redirector get nodes` shows the progress. The active \
         instance of a group waits for a standby",
        timeout.as_secs()
    )
}

/// Returns what happens if a drained node stops.
fn if_stopped(members: &[MemberStatus], id: NodeId) -> &'static str {
    let voters = || members.iter().filter(|member| member.raft_role.as_deref() == Some("voter"));
    let is_left =
        |member: &&MemberStatus| member.node != id && member.is_connected && member.state != MemberState::Down;
    if voters().filter(is_left).count() * 2 > voters().count() {
        "it is safe to stop"
    } else {
        "it can stop without an outage, but then no change is possible until it is back"
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct RotateKeys {
    #[command(flatten)]
    node: Node,
    /// Longest time to wait until all members use the new keys, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    wait: u64,
}

impl RotateKeys {
    pub(super) fn run(self) -> Result<()> {
        let agent = self.node.agent()?;
        let cluster = self.node.config()?.cluster;
        agent.change(&Request::RotateKeys)?;
        let until = Time::now() + Duration::from_secs(self.wait);
        while agent.consensus()?.rotates_keys {
            if Time::now() > until {
                bail!(
                    "not all members use the new keys after {} s, and the cluster continues: `redirector get nodes` shows \
                     which one is unreachable, and `redirector events` on a member shows why it cannot follow",
                    self.wait
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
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
            println!("`path_heartbeat_key` is NOT replaced, since the backends have it in their files");
        }
        Ok(())
    }
}
