//! `get nodes`: state of the nodes, of the links to them, and of the cluster.

use anyhow::Result;
use serde::Serialize;

use crate::agent::{ConsensusStatus, LinkStatus};
use crate::api::view::{self, MeasuredLink, Node, Sender};
use crate::cli::output::{Format, Output, Row, cell, yes};
use crate::cli::target::Target;
use crate::config::ConfigVersion;
use crate::health::heartbeat::LatencySummary;

pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let nodes = target.view("/v1/nodes", view::nodes)?;
    output.list(&nodes)?;
    let Some(own) = nodes.iter().find(|node| node.is_self).filter(|_| output.format() == Format::Table) else {
        return Ok(());
    };
    if let Some(sender) = &own.sender {
        output.remark("")?;
        output.list(nodes.iter().flat_map(link_rows))?;
        output.remark(&sender_summary(sender))?;
    }
    own.consensus.as_ref().map_or(Ok(()), |consensus| print_remarks(consensus, output))
}

/// Prints what an operator should know about the cluster.
fn print_remarks(consensus: &ConsensusStatus, output: Output) -> Result<()> {
    for member in &consensus.members {
        if let (Some(version), Some(problem)) = (member.config_version, &member.problem) {
            output.remark(&format!("{} stays at version {version}: {problem}", member.name))?;
        }
    }
    if let Some(seconds) = consensus.unconfirmed_s {
        let version = consensus.version;
        output.remark(&format!("version {version} is undone in {seconds} s: `redirector confirm` keeps it"))?;
    }
    for (node, suspect) in &consensus.broken_pairs {
        output.remark(&format!("{node} gets no heartbeats from {suspect}"))?;
    }
    for problem in consensus
        .problem
        .iter()
        .chain(&consensus.disk_problem)
        .chain(&consensus.half_failures)
        .chain(&consensus.single_points_of_failure)
    {
        output.remark(problem)?;
    }
    if let Some(why) = &consensus.stopped {
        output.remark(&format!("consensus has stopped on this node: {why}"))?;
    }
    for node in &consensus.incompatible {
        output.remark(&format!("{node} and this node have no cluster version in common: upgrade the older one"))?;
    }
    for node in &consensus.refused_by {
        output.remark(&format!("{node} does not accept this node as a member"))?;
    }
    for node in &consensus.unlisted {
        output.remark(&format!("{node} tries to connect, but has no [[member]] here"))?;
    }
    for node in &consensus.rivals {
        output.remark(&format!("{node} is in a cluster without this node"))?;
    }
    output.remark(&log_summary(consensus))?;
    if let Some(rejected) = consensus.invalid_input.summary() {
        output.remark(&rejected)?;
    }
    output.remark(summary(consensus))?;
    Ok(())
}

fn link_rows(node: &Node) -> impl Iterator<Item = LinkRow<'_>> {
    node.measured.iter().flat_map(move |measured| {
        let false_suspicions_per_hour = measured.false_suspicions_per_hour;
        measured.links.iter().map(move |link| LinkRow { peer: &node.name, link, false_suspicions_per_hour })
    })
}

fn sender_summary(sender: &Sender) -> String {
    let Sender { lateness_us: LatencySummary { p50, p99, max, .. }, skipped, real_time } = sender;
    let priority = if *real_time { "with" } else { "without" };
    format!(
        "heartbeat sender, {priority} real-time priority: wakes up {p50} us late (p50; p99 {p99} us, max {max} \
         us), skipped {skipped} rounds"
    )
}

impl Row for &Node {
    const HEADER: &'static str = "ID NAME SELF STATE CLUSTER-STATE ROLE CONFIG AGENT-AGE RTT HEALTH LOAD SHED-LEVEL ADDRESS FORWARD INTERFACE MAC PRIMARY-SLOTS SEES-ALIVE";

    fn cells(&self) -> Vec<String> {
        let mac = match (&self.mac, self.forward.is_some()) {
            (None, true) => "unresolved".to_owned(),
            (mac, _) => cell(mac.as_ref()),
        };
        let round_trip = self.links.iter().filter_map(|link| link.round_trip_us).min();
        vec![
            self.id.to_string(),
            self.name.clone(),
            yes(self.is_self),
            self.state.clone(),
            cell(self.cluster_state.as_ref().map(|committed| committed.state.as_str())),
            match self.is_leader {
                true => "leader".to_owned(),
                false => cell(self.cluster_state.as_ref().and_then(|committed| committed.raft_role.as_deref())),
            },
            cell(self.cluster_state.as_ref().and_then(|committed| committed.config_version)),
            cell(self.agent_age_ms.map(|age| format!("{age} ms"))),
            cell(round_trip.map(|time| format!("{time} us"))),
            cell(self.health),
            cell(self.load.map(|load| format!("{load}%"))),
            cell(self.shed_level),
            cell(self.address),
            cell(self.forward.as_ref()),
            cell(self.interface.as_ref()),
            mac,
            self.primary_slots.to_string(),
            self.sees_alive.join(","),
        ]
    }
}

/// Measurements of one link to a peer.
#[derive(Serialize)]
struct LinkRow<'a> {
    peer: &'a str,
    link: &'a MeasuredLink,
    false_suspicions_per_hour: f64,
}

impl Row for LinkRow<'_> {
    const HEADER: &'static str = "PEER INTERFACE ANSWERED RTT-MIN P50 P99 GAP-P99.99 MAX FALSE-SUSPICIONS";

    fn cells(&self) -> Vec<String> {
        let LinkStatus { sent, answered, round_trip_us: trip, gap_us: gap, .. } = &self.link.status;
        let mut cells = vec![self.peer.to_owned(), self.link.interface_name.clone(), format!("{answered} of {sent}")];
        cells.extend([trip.min, trip.p50, trip.p99].map(|us| format!("{us} us")));
        cells.extend([gap.p9999, gap.max].map(|us| format!("{:.1} ms", us as f64 / 1000.0)));
        cells.push(format!("{:.1}/h", self.false_suspicions_per_hour));
        cells
    }
}

/// Returns whether the cluster would survive a further fault.
fn summary(consensus: &ConsensusStatus) -> &'static str {
    match consensus {
        ConsensusStatus { quorum: false, refused_by, .. } if !refused_by.is_empty() => {
            "not a member: to return this node to the cluster, run `redirector add member` on another node"
        }
        ConsensusStatus { problem: Some(_), .. } => "not a member: correct this, and restart the agent",
        ConsensusStatus { disk_problem: Some(_), .. } => {
            "not a member yet: this node joins by itself, as soon as it can write to its disk"
        }
        ConsensusStatus { version: ConfigVersion::NONE, unlisted, .. } if !unlisted.is_empty() => {
            "not a member yet: add the [[member]] of these nodes to this node's file, and restart the agent"
        }
        ConsensusStatus { version: ConfigVersion::NONE, rivals, .. } if !rivals.is_empty() => {
            "this node joins the cluster by itself, as soon as a majority of the cluster's voters is reachable"
        }
        ConsensusStatus { rivals, .. } if !rivals.is_empty() => {
            "two clusters: on the nodes of the wrong one, stop the agent, run `redirector unload`, remove the data \
             directory, and start the agent"
        }
        ConsensusStatus { version: ConfigVersion::NONE, .. } => {
            "there is no cluster yet: run `redirector bootstrap` on one node"
        }
        ConsensusStatus { quorum: false, .. } => "no majority: forwarding continues, but no change is possible",
        ConsensusStatus { members, .. } if members.len() == 1 => "not redundant: this is the only node",
        ConsensusStatus { redundant: true, has_spare_voter: true, .. } => "redundant: any one node may fail",
        ConsensusStatus { redundant: true, .. } => {
            "not redundant for changes: any one node may fail without an outage, but no change is possible until it is back"
        }
        ConsensusStatus { flows_in_sync: false, .. } => {
            "not redundant: not all peers have this node's flows, so its failure would break connections"
        }
        ConsensusStatus { broken_pairs, .. } if !broken_pairs.is_empty() => {
            "not redundant: some nodes do not reach each other, so a failure may break connections"
        }
        _ => "not redundant: another fault may break connections or prevent changes",
    }
}

/// Formats the positions in the Raft log.
fn log_summary(ConsensusStatus { term, last_index: last, commit, applied, .. }: &ConsensusStatus) -> String {
    format!("term {term}, log {last}, committed {commit}, applied {applied}")
}
