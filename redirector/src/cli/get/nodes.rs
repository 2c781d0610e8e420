//! `get nodes`: the nodes, their slots, flow replication and links to them, and the state of the cluster.

use anyhow::Result;
use redirector_agent::LinkStatus;
use redirector_cluster::flow_sync::PeerCounters;
use redirector_health::heartbeat::LatencySummary;
use redirector_status::consensus::ConsensusStatus;
use serde::Serialize;

use crate::api::view::{self, Node, Owner, Replication, Sender};
use crate::cli::output::{Output, cell, cells, duration, duration_us, print_line, variant_name, yes};
use crate::cli::target::Target;

/// A node in JSON and YAML.
#[derive(Serialize)]
struct NodeDetails<'a> {
    #[serde(flatten)]
    node: &'a Node,
    /// How many slots it owns, by rank. `None`: it owns none.
    slots: Option<&'a Owner>,
    /// The flows that it sends and receives. Only for this node itself, while its agent runs.
    replication: Option<&'a Replication>,
}

pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let nodes = target.view("/v1/nodes", view::nodes)?;
    let own = nodes.iter().find(|node| node.is_self);
    let sender = own.and_then(|own| own.sender.as_ref());
    // A witness has no slots. `sender` is set only if the agent has responded; otherwise asking it again would block.
    let has_slots = nodes.iter().any(|node| node.primary_slots > 0);
    let owners = if has_slots { target.view("/v1/owners", view::owners)? } else { Vec::new() };
    let replication = sender.and_then(|_| target.view("/v1/replication", view::replication).ok());

    if !output.is_table() {
        let entries = nodes.iter().map(|node| NodeDetails {
            node,
            slots: owners.iter().find(|owner| owner.node == node.name),
            replication: replication.as_ref().filter(|_| node.is_self),
        });
        return output.sequence(entries);
    }

    output.table(HEADER, nodes.iter().map(row))?;
    if output.is_wide() {
        output.section("SLOTS-OF PRIMARY SECONDARY THIRD FOURTH PREVIOUS", owners.iter().map(slots_row))?;
        output.section(
            "FLOWS-TO STATE SENT ACKNOWLEDGED BACKLOG BATCHES FAILED BYTES RESYNCS LAG-P50 LAG-P99",
            nodes.iter().filter_map(|node| Some(replication_row(node, replication.as_ref()?.peers.get(&node.id)?))),
        )?;
        output.section(
            "PEER INTERFACE ANSWERED RTT-MIN P50 P99 GAP-P99.99 GAP-MAX FALSE-SUSPICIONS",
            nodes.iter().flat_map(link_rows),
        )?;
        if let Some(sender) = sender {
            print_line(sender_summary(sender))?;
        }
    }
    own.and_then(|own| own.consensus.as_ref()).map_or(Ok(()), |consensus| print_remarks(consensus, output))
}

/// Prints what an operator should know about the cluster.
fn print_remarks(consensus: &ConsensusStatus, output: Output) -> Result<()> {
    for member in &consensus.members {
        if let (Some(version), Some(problem)) = (member.config_version, &member.problem) {
            print_line(format!("{} stays at version {version}: {problem}", member.name))?;
        }
    }
    if let Some(seconds) = consensus.unconfirmed_s {
        let version = consensus.version;
        print_line(format!("version {version} is undone in {seconds}s: `redirector apply --confirm` keeps it"))?;
    }
    for (node, suspect) in &consensus.broken_pairs {
        print_line(format!("{node} gets no heartbeats from {suspect}"))?;
    }
    for problem in
        consensus.exclusions().iter().chain(&consensus.partial_failures).chain(&consensus.single_points_of_failure)
    {
        print_line(problem)?;
    }
    if output.is_wide() {
        let ConsensusStatus { term, last_index, commit, applied, invalid_input, .. } = consensus;
        print_line(format!("term {term}, log {last_index}, committed {commit}, applied {applied}"))?;
        invalid_input.summary().iter().try_for_each(print_line)?;
    }
    print_line(consensus.verdict())
}

fn slots_row(owner: &Owner) -> Vec<String> {
    cells![owner.node, owner.primary, owner.secondary, owner.third, owner.fourth, owner.previous]
}

fn replication_row(peer: &Node, counters: &PeerCounters) -> Vec<String> {
    let PeerCounters { state, sent, acknowledged, backlog, batches, failed, bytes, full_syncs, lag, .. } = counters;
    let [p50, p99] = [lag.p50, lag.p99].map(duration_us);
    cells![peer.name, variant_name(state), sent, acknowledged, backlog, batches, failed, bytes, full_syncs, p50, p99]
}

fn link_rows(peer: &Node) -> Vec<Vec<String>> {
    let Some(measured) = &peer.measured else { return Vec::new() };
    let rows = measured.links.iter().map(|link| {
        let LinkStatus { sent, answered, round_trip_us: trip, gap_us: gap, .. } = &link.status;
        let mut row = cells![peer.name, link.interface_name, format!("{answered} of {sent}")];
        row.extend([trip.min, trip.p50, trip.p99, gap.p9999, gap.max].map(duration_us));
        row.push(format!("{:.1}/h", measured.false_suspicions_per_hour));
        row
    });
    rows.collect()
}

fn sender_summary(sender: &Sender) -> String {
    let Sender { lateness_us: LatencySummary { p50, p99, max, .. }, skipped, real_time } = sender;
    let priority = if *real_time { "with" } else { "without" };
    format!(
        "heartbeat sender, {priority} real-time priority: skipped {skipped} rounds\n  wakes up {p50}us late (p50; p99 \
         {p99}us, max {max}us)"
    )
}

const HEADER: &str = "NAME SELF STATE [CLUSTER-STATE] ROLE CONFIG [AGENT-AGE] [RTT] HEALTH LOAD [SHED-LEVEL] \
    ADDRESS [FORWARD] [INTERFACE] [MAC] [PRIMARY-SLOTS] [SEES-ALIVE]";

fn row(node: &Node) -> Vec<String> {
    let mac = match (&node.mac, node.forward.is_some()) {
        (None, true) => "unresolved".to_owned(),
        (mac, _) => cell(mac.as_ref()),
    };
    let round_trip = node.links.iter().filter_map(|link| link.round_trip_us).min();
    cells![
        node.name,
        yes(node.is_self),
        node.state.as_str(),
        cell(node.cluster_state.as_ref().map(|committed| committed.state.as_str())),
        cell(match node.cluster_state.as_ref().and_then(|committed| committed.raft_role.as_deref()) {
            _ if node.is_leader => Some("leader"),
            Some("voter") if node.is_witness() => Some("witness"),
            role => role,
        }),
        cell(node.cluster_state.as_ref().and_then(|committed| committed.config_version)),
        cell(node.agent_age_ms.map(duration)),
        cell(round_trip.map(duration_us)),
        cell(node.health),
        cell(node.load.map(|load| format!("{load}%"))),
        cell(node.shed_level),
        cell(node.address),
        cell(node.forward.as_ref()),
        cell(node.interface.as_ref()),
        mac,
        node.primary_slots,
        node.sees_alive.join(","),
    ]
}
