//! `unsafe-recover`: if the quorum is lost for good, makes this node the only Raft voter and removes the lost members.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use redirector_config::{EditAction, ObjectEdit, ObjectKind};
use redirector_policy::state::MemberState;
use redirector_status::consensus::MemberStatus;
use redirector_types::node::NodeId;

use super::agent::NodeAgent;
use super::members::find_member;
use super::outcome::Outcome;
use super::setup::edit_vip_nodes;
use super::target::NodeArgs;
use crate::api::Recovery;

#[derive(Debug, clap::Args)]
pub(super) struct UnsafeRecover {
    /// Name of a node or witness that is lost for good. Repeat the flag for each one. All others must respond.
    #[arg(long = "remove", value_name = "NAME", required = true)]
    lost: Vec<String>,
    /// Check whether it is possible, and print what would change.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    node: NodeArgs,
}

impl UnsafeRecover {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let agent = self.node.agent()?;
        let status = agent.consensus()?;
        // A removed node knows no members. The names are not checked then, so that the user gets the agent's error.
        let named = self.lost.iter().filter(|_| !status.members.is_empty());
        let lost = named.map(|name| find_member(&status.members, name)).collect::<Result<Vec<_>>>()?;
        let ids: BTreeSet<NodeId> = lost.iter().map(|member| member.node).collect();
        // A named member that runs with an empty disk asks to join again, so it stays in the configuration.
        let (staying, gone): (Vec<_>, Vec<_>) =
            lost.into_iter().partition(|member| status.candidates.contains(&member.name));

        let recovery = Recovery { lost: ids, only_check: self.dry_run };
        let node = agent.client().post_json("/v1/cluster/unsafe-recover", &recovery)?.node;
        let names = self.lost.join(", ");
        if self.dry_run {
            println!(
                "nothing was changed. This would make {node} the ONLY VOTER, and REMOVE {names}:\n\
                 - changes that only they have are LOST, even if they were reported as committed;\n\
                 - if they still run and are only isolated, there are TWO CLUSTERS until they reach this one.\n\
                 Forwarding is not interrupted. If they are lost for good, run `redirector backup FILE`, and then this \
                 command without `--dry-run`"
            );
            return Ok(());
        }

        outcome.changed = true;
        println!("{node} is the only voter now: changes are possible again");
        if status.members.len() > self.lost.len() + 1 {
            println!("the other members that are left vote again soon");
        }
        for member in staying {
            println!("{} runs without its data, so it stays a member and gets the state from {node}", member.name);
        }
        if gone.is_empty() {
            return Ok(());
        }
        remove_from_configuration(&agent, &gone, outcome)
            .context("the quorum is back. If `redirector get config` still lists a lost member, run `redirector remove member NAME`")?;
        println!("to add hosts, run `redirector pki token`");
        Ok(())
    }
}

fn remove_from_configuration(agent: &NodeAgent, gone: &[&MemberStatus], outcome: &mut Outcome) -> Result<()> {
    let (_, text) = agent.configuration()?;
    let mut edits = edit_vip_nodes(&text, |nodes| nodes.retain(|node| gone.iter().all(|member| member.name != *node)))?;
    for member in gone {
        let kind = if member.state == MemberState::Witness { ObjectKind::Witness } else { ObjectKind::Member };
        edits.push(ObjectEdit { kind, name: member.name.clone(), action: EditAction::Forget });
    }
    agent.edit(edits, false, outcome)
}
