//! `drill`: tests failover. Makes a node unreachable for some seconds, and reports how the others took over.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use redirector_agent::DrillOptions;
use redirector_base::wall_clock::wall_clock_ms;
use redirector_policy::state::{DrillResult, MemberState};
use redirector_types::node::NodeId;

use super::agent::NodeAgent;
use super::members::find_member;
use super::output::{Output, cell, duration, print_warnings, text_pairs, yes};
use super::target::NodeArgs;
use crate::api::{ClientError, DrillReport};

/// Added to the longest time that the agent may take for a drill, so that the client's timeout does not come first.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(super) struct Drill {
    /// Name of the node.
    #[arg(value_name = "NODE", required_unless_present = "next")]
    which: Option<String>,
    /// Take the node after that of the last drill. Nodes whose drill is refused are skipped.
    #[arg(long, conflicts_with = "which")]
    next: bool,
    /// How long the node is unreachable, 2s to 60s.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = redirector_config::parse_duration)]
    duration: Duration,
    /// Do nothing if the cluster had a drill within this time, such as 20d.
    #[arg(long, value_name = "TIME", value_parser = redirector_config::parse_duration)]
    unless_within: Option<Duration>,
    /// Allow it to break the connections of the node's floating VIPs, and of backends on the node.
    #[arg(long)]
    force: bool,
    /// Say whether the drill is possible, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

impl Drill {
    pub(super) fn run(self) -> Result<()> {
        let agent = self.node.agent()?;
        if self.has_recent_drill(&agent)? {
            return Ok(());
        }
        match self.drill_first_candidate(&agent) {
            Ok(report) => self.print(&report),
            // The systemd timer of another node may have started a drill since the check above.
            Err(error) if is_rejection(&error) && self.has_recent_drill(&agent)? => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the last drill was within `--unless-within`. If so, prints that there is nothing to do.
    fn has_recent_drill(&self, agent: &NodeAgent) -> Result<bool> {
        let Some(within) = self.unless_within else { return Ok(false) };
        let age_ms = agent.consensus()?.last_drill.map(|last| wall_clock_ms().saturating_sub(last.started_at_ms));
        let Some(age_ms) = age_ms.filter(|age_ms| Duration::from_millis(*age_ms) < within) else { return Ok(false) };
        eprintln!("nothing to do: the last drill began {} ago", duration(age_ms));
        Ok(true)
    }

    /// Drills the first candidate that passes the agent's checks. If none does, returns the first rejection.
    fn drill_first_candidate(&self, agent: &NodeAgent) -> Result<DrillReport> {
        let client = agent.client().within(self.duration.saturating_add(DrillReport::RETURN_TIMEOUT + TIMEOUT_MARGIN));
        let options =
            DrillOptions { duration_ms: self.duration.as_millis() as u64, force: self.force, only_check: false };
        let mut rejection = None;
        for node in self.candidates(agent)? {
            let checked = match client.drill(node, DrillOptions { only_check: true, ..options }) {
                Ok(checked) => checked,
                Err(error) => {
                    rejection.get_or_insert(error);
                    continue;
                }
            };
            print_warnings(&checked.warnings);
            if self.dry_run {
                return Ok(checked);
            }
            eprintln!("{} becomes unreachable for {}", checked.node, duration(self.duration.as_millis() as u64));
            let report = client.drill(node, options)?;
            print_warnings(report.warnings.iter().filter(|warning| !checked.warnings.contains(warning)));
            return Ok(report);
        }
        Err(rejection.context("no drill: no node serves. `redirector status` says more")?.into())
    }

    /// Returns the nodes to try, in their order.
    fn candidates(&self, agent: &NodeAgent) -> Result<Vec<NodeId>> {
        let consensus = agent.consensus()?;
        if let Some(which) = &self.which {
            return Ok(vec![find_member(&consensus.members, which)?.node]);
        }
        let serving = consensus.members.iter().filter(|member| member.state == MemberState::Up);
        let mut nodes: Vec<NodeId> = serving.map(|member| member.node).collect();
        let last = consensus.last_drill.map(|last| last.node);
        // Round robin: the nodes after that of the last drill come first.
        nodes.sort_by_key(|node| (Some(*node) <= last, *node));
        Ok(nodes)
    }

    fn print(&self, report: &DrillReport) -> Result<()> {
        let DrillReport { node, result, incident, .. } = report;
        let Some(DrillResult { detect_ms, gap_ms, is_redundant_again }) = *result else {
            return self.output.one(report, || format!("a drill of {node} is possible\n"));
        };
        self.output.one(report, || {
            let mut facts = vec![
                ("detected", cell(detect_ms.map(|ms| format!("after {}", duration(ms))))),
                ("gap", cell(gap_ms.map(duration))),
            ];
            facts.extend(incident.iter().flat_map(|incident| &incident.moved).map(|what| ("moved", what.clone())));
            facts.push(("redundant again", yes(is_redundant_again)));
            facts.extend(incident.iter().map(|one| ("timeline", format!("redirector get incidents {}", one.number))));
            format!("drill of node {node}\n{}", text_pairs(facts))
        })?;
        if detect_ms.is_none() {
            bail!("no other node has noticed the loss of {node}: check `redirector get nodes` on the others");
        }
        ensure!(is_redundant_again, "the cluster is not redundant again: `redirector status` says why");
        Ok(())
    }
}

fn is_rejection(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(ClientError::Rejected(problem)) if problem.error.starts_with("no drill"))
}
