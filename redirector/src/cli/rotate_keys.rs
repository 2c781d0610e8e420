//! `pki rotate`: replaces the cluster's keys, and waits until all members use the new ones.

use std::time::Duration;

use anyhow::{Context as _, Result};
use redirector_policy::state::MemberState;

use super::agent::{NodeAgent, read_consensus};
use super::outcome::Outcome;
use super::output::duration;
use super::target::NodeArgs;
use super::wait::poll_agent;

#[derive(Debug, clap::Args)]
pub(super) struct RotateKeys {
    #[command(flatten)]
    node: NodeArgs,
    /// Longest time to wait until all members use the new keys.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = redirector_config::parse_duration)]
    wait: Duration,
}

impl RotateKeys {
    fn wait_for_end(&self, agent: &NodeAgent) -> Result<()> {
        let ended =
            poll_agent(agent.client(), self.wait, read_consensus, |state| Ok((!state.rotates_keys).then_some(())))?;
        ended.with_context(|| {
            format!(
                "not all members use the new keys after {}, and the cluster continues: `redirector get nodes` shows \
                 which one is unreachable, and `redirector get events` on a member shows why it cannot follow",
                duration(self.wait.as_millis() as u64)
            )
        })
    }

    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let agent = self.node.agent()?;
        let cluster = self.node.config()?.cluster;
        if let Err(error) = agent.client().post("/v1/cluster/keys") {
            if !agent.consensus()?.rotates_keys {
                return Err(error.into());
            }
            // The keys of the earlier rotation may be among the stolen ones, so another rotation must follow it.
            self.wait_for_end(&agent).context("an earlier rotation has not ended: run this command again after it")?;
            agent.client().post("/v1/cluster/keys")?;
        }
        outcome.changed = true;
        self.wait_for_end(&agent)?;
        let members = agent.consensus()?.members;
        let down = members.iter().filter(|member| member.state == MemberState::Down);
        let down: Vec<&str> = down.map(|member| member.name.as_str()).collect();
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
