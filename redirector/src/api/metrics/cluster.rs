//! Metrics of the cluster as this node sees it: nodes, heartbeats, slots, consensus, replication and failovers.

use std::fmt;

use redirector_health::heartbeat::LatencySummary;
use redirector_status::consensus::ConsensusStatus;
use redirector_status::upgrade::UpgradeStatus;

use super::Views;
use super::encoder::{Encoder, Histogram, from_ms, from_percent, from_us, word};
use crate::api::view::{FailoverTimes, GroupStatus, Node, Owner, ProblemKind, Summary, TimeHistogram};

pub(super) fn summary(out: &mut Encoder, summary: Option<&Summary>) -> fmt::Result {
    let mut t = out.single(summary);
    t.gauges("problems", "Problems that `status` names in the whole cluster, 100 at most.", "kind", |summary| {
        let count = move |kind: ProblemKind| summary.problems.iter().filter(|problem| problem.kind == kind).count();
        ProblemKind::ALL.iter().map(move |kind| (kind.name(), count(*kind)))
    })?;
    t.state("cluster_state", "The verdict of `status`: well, degraded or down.", |summary| {
        Some(word(summary.verdict().state))
    })?;
    t.gauge("cluster_redundant", "Whether any one node may fail.", |summary| summary.verdict().is_redundant)
}

pub(super) fn nodes(out: &mut Encoder, nodes: &[Node]) -> fmt::Result {
    let mut t = out.table(nodes, ["node"], |node| [node.name.clone()]);
    t.gauge("node_alive", "Whether packets use a node. For a witness: whether it is reached.", |node| node.alive)?;
    t.state("node_state", "State of a node by its heartbeats.", |node| Some(node.state.as_str()))?;
    t.gauge("node_health_score", "Its health score, 0 to 100.", |node| node.health)?;
    t.gauge("node_load_ratio", "Its load.", |node| from_percent(node.load))?;
    t.gauge("node_shed_level", "Its shed level, 0 to 3.", |node| node.shed_level)?;
    t.gauge("node_agent_age_seconds", "Time since its agent was last active.", |node| from_ms(node.agent_age_ms))?;
    t.gauge("node_sees_alive", "Nodes that it sees alive, with itself.", |node| node.sees_alive.len())?;
    let members = nodes.iter().filter_map(|node| Some((node, node.cluster_state.as_ref()?)));
    let mut t = out.table(members, ["node"], |(node, _)| [node.name.clone()]);
    t.state("member_state", "Committed state of a member.", |(_, member)| Some(member.state.as_str()))?;
    t.gauge("member_connected", "Whether this agent is connected to its agent.", |(_, member)| member.is_connected)?;
    t.gauge("member_voter", "Whether it votes.", |(_, member)| member.raft_role.as_deref() == Some("voter"))?;
    t.gauge("member_leader", "Whether it is the Raft leader.", |(node, _)| node.is_leader)?;
    t.gauge("member_log_index", "Index up to which it has the log; on the leader.", |(_, member)| {
        member.log_index.map(|index| index.0)
    })?;
    t.gauge("member_config_version", "Version of its running configuration.", |(_, member)| {
        member.config_version.map(|version| version.0)
    })?;
    t.gauge("member_newest_cluster_version", "Newest cluster version that it supports.", |(_, member)| {
        member.supported_versions.iter().max().copied()
    })?;
    t.counters("member_errors", "Errors of the connections to its agent.", "kind", |(_, member)| {
        [("rejected-certificate", member.rejected_certificates), ("damaged-frame", member.damaged_frames)]
    })
}

pub(super) fn heartbeats(out: &mut Encoder, views: &Views) -> fmt::Result {
    let peers = || views.nodes.iter().filter_map(|node| Some((&node.name, node.measured.as_ref()?)));
    let mut t = out.table(peers(), ["node"], |(name, _)| [name.clone()]);
    t.counter("peer_suspicions", "How often a peer was suspected.", |(_, measured)| measured.peer.suspicions)?;
    t.counter("peer_false_suspicions", "How often it had not failed.", |(_, measured)| measured.peer.false_suspicions)?;
    let links = views.nodes.iter().flat_map(|node| node.links.iter().map(move |link| (&node.name, link)));
    let mut t = out.table(links, ["node", "interface"], |(name, link)| [name.clone(), link.interface.clone()]);
    t.counter("link_heartbeats", "Heartbeats sent to a peer.", |(_, link)| link.requests)?;
    t.gauge("link_last_reply_age_seconds", "Time since its last reply.", |(_, link)| from_ms(link.unseen_ms))?;
    let links = peers().flat_map(|(name, measured)| measured.links.iter().map(move |link| (name, link)));
    let mut t = out.table(links, ["node", "interface"], |(name, link)| [name.clone(), link.interface_name.clone()]);
    t.counter("link_timed_heartbeats", "Heartbeats that measure the round trip.", |(_, link)| link.status.sent)?;
    t.histogram("link_round_trip_seconds", "Round trips of those that got a reply.", |(_, link)| {
        Histogram::of(&link.status.round_trips)
    })?;
    t.gauges("link_gap_seconds", "Time between two replies, since the agent started.", "statistic", |(_, link)| {
        statistics(link.status.gap_us)
    })?;
    let mut t = out.single(views.own().and_then(|own| own.sender.as_ref()));
    t.gauge("heartbeat_real_time", "Whether the sender has real-time priority.", |sender| sender.real_time)?;
    t.counter("heartbeat_skipped_rounds", "Rounds that the sender was too late for.", |sender| sender.skipped)?;
    t.gauges("heartbeat_lateness_seconds", "How late it woke, since the agent started.", "statistic", |sender| {
        statistics(sender.lateness_us)
    })
}

fn statistics(times: LatencySummary) -> [(&'static str, Option<f64>); 3] {
    [("p50", times.p50), ("p99", times.p99), ("max", times.max)].map(|(name, time)| (name, from_us(time)))
}

pub(super) fn slots(out: &mut Encoder, owners: &[Owner]) -> fmt::Result {
    let mut t = out.table(owners, ["node"], |owner| [owner.node.clone()]);
    t.gauges("slots", "Slots of a node, by rank.", "rank", |owner| {
        let Owner { primary, secondary, third, fourth, previous, .. } = *owner;
        [("primary", primary), ("secondary", secondary), ("third", third), ("fourth", fourth), ("previous", previous)]
    })
}

pub(super) fn consensus(out: &mut Encoder, status: Option<&ConsensusStatus>) -> fmt::Result {
    let mut t = out.single(status);
    t.gauge("cluster_quorum", "Whether a quorum of the voters is reachable.", |status| status.quorum)?;
    t.gauge("cluster_spare_voter", "Whether the quorum survives a failure.", |status| status.has_spare_voter)?;
    t.gauge("cluster_flows_in_sync", "Whether all peers have this node's flows.", |status| status.flows_in_sync)?;
    t.gauge("cluster_version", "Version of the formats between members.", |status| status.cluster_version)?;
    t.gauge("cluster_key_rotation", "Whether the CA or the heartbeat key is being replaced.", |status| {
        status.rotates_keys
    })?;
    t.gauge("config_version", "Version of the committed configuration.", |status| status.version.0)?;
    t.gauge("config_unconfirmed_seconds", "Time left to confirm that version.", |status| status.unconfirmed_s)?;
    t.gauges("cluster_faults", "Faults that `get nodes` names, by kind.", "kind", faults)?;
    t.state("raft_role", "Raft role of this node.", |status| Some(word(status.role)))?;
    t.gauge("raft_term", "Raft term.", |status| status.term)?;
    t.gauge("raft_commit_index", "Last committed log entry.", |status| status.commit.0)?;
    t.gauge("raft_applied_index", "Last log entry that the data plane has applied.", |status| status.applied.0)?;
    t.gauge("raft_last_index", "Last log entry.", |status| status.last_index.0)?;
    t.gauge("raft_damaged_records", "Damaged records that were found in the log.", |status| status.log.damaged)?;
    t.counters("raft_log_events", "Repairs and failures of the log.", "event", |ConsensusStatus { log, .. }| {
        let events = [("repaired", log.repaired), ("rejoined", log.rejoins), ("removed", log.removed)];
        events.into_iter().chain([("disk-failure", log.disk_failures as usize)])
    })?;
    t.counters("invalid_input", "Connections and messages that the agent rejected.", "reason", |status| {
        let input = &status.invalid_input;
        [
            ("unknown-sender", input.unknown_senders),
            ("over-limit", input.over_limit),
            ("rejected-certificate", input.rejected_certificates),
            ("damaged-frame", input.damaged_frames),
            ("bad-checksum", input.bad_checksums),
            ("newer-format", input.newer_formats),
            ("other-cluster", input.other_clusters),
            ("no-membership", input.no_membership),
            ("implausible", input.implausible),
            ("unexpected", input.unexpected),
        ]
    })
}

fn faults(status: &ConsensusStatus) -> [(&'static str, usize); 9] {
    [
        ("broken-pair", status.broken_pairs.len()),
        ("partial-failure", status.partial_failures.len()),
        ("single-point-of-failure", status.single_points_of_failure.len()),
        ("incompatible", status.incompatible.len()),
        ("refused-by", status.refused_by.len()),
        ("unlisted", status.unlisted.len()),
        ("rival", status.rivals.len()),
        ("disk", status.disk_problem.iter().len()),
        ("stopped", status.stopped.iter().len()),
    ]
}

pub(super) fn upgrade(out: &mut Encoder, status: Option<&UpgradeStatus>) -> fmt::Result {
    out.single(status)
        .state("upgrade_state", "State of the last rolling upgrade.", |status| Some(word(status.state)))?;
    let members = status.into_iter().flat_map(|status| &status.members);
    let mut t = out.table(members, ["node"], |member| [member.name.clone()]);
    t.state("upgrade_member_state", "What a member does in that upgrade.", |member| Some(word(member.step)))
}

pub(super) fn replication(out: &mut Encoder, views: &Views) -> fmt::Result {
    let Some(all) = &views.replication else { return Ok(()) };
    let mut t = out.single(Some(all));
    t.counter("replication_events", "Flow events from XDP.", |all| all.events)?;
    t.counter("replication_lost_events", "Flow events lost in a full ring or queue.", |all| all.events_lost)?;
    t.gauge("replication_flows", "Flows that need a copy on another node.", |all| all.flows)?;
    let mut t = out.single(Some(&all.received));
    t.counters("replication_received_batches", "Batches from peers, by result.", "result", |got| {
        [("applied", got.batches), ("damaged", got.damaged), ("stale", got.stale), ("rejected", got.rejected)]
    })?;
    t.counters("replication_received_flows", "Flows from peers, by result.", "result", |got| {
        [("applied", got.applied), ("kept", got.kept), ("unknown-names", got.unknown_names), ("full", got.full)]
    })?;
    t.counter("replication_conflicts", "Flows for which two nodes chose different backends.", |got| got.conflicts)?;
    t.counter("replication_lost_conflicts", "Those in which this node's choice lost.", |got| got.conflicts_lost)?;
    let peers = views.nodes.iter().filter_map(|node| Some((&node.name, all.peers.get(&node.id)?)));
    let mut t = out.table(peers, ["node"], |(name, _)| [name.clone()]);
    t.state("replication_state", "Whether a peer has the flows that it needs.", |(_, peer)| Some(word(peer.state)))?;
    t.counter("replication_sent_flows", "Flows sent to a peer.", |(_, peer)| peer.sent)?;
    t.counter("replication_acknowledged_flows", "Flows that it acknowledged.", |(_, peer)| peer.acknowledged)?;
    t.counter("replication_missed_flows", "Flows that it could not store.", |(_, peer)| peer.missed)?;
    t.counter("replication_sent_batches", "Batches sent to it.", |(_, peer)| peer.batches)?;
    t.counter("replication_failed_batches", "Batches that failed.", |(_, peer)| peer.failed)?;
    t.counter("replication_damaged_batches", "Failed batches that arrived damaged.", |(_, peer)| peer.damaged)?;
    t.counter("replication_sent_bytes", "Bytes of all batches.", |(_, peer)| peer.bytes)?;
    t.counter("replication_full_syncs", "Full syncs started.", |(_, peer)| peer.full_syncs)?;
    t.counter("replication_overflows", "Full syncs because of a full queue.", |(_, peer)| peer.overflows)?;
    t.gauge("replication_backlog_flows", "Flows that wait for a peer.", |(_, peer)| peer.backlog)?;
    t.gauge("replication_waiting_seconds", "Age of the oldest of them.", |(_, peer)| from_ms(peer.waiting_ms))?;
    t.histogram("replication_lag_seconds", "Time from a flow's change to the peer's acknowledgement.", |(_, peer)| {
        Histogram::of(&peer.lag.buckets)
    })
}

pub(super) fn groups(out: &mut Encoder, groups: &[GroupStatus]) -> fmt::Result {
    let mut t = out.table(groups, ["group"], |group| [group.name.clone()]);
    t.gauge("group_token", "Fencing token of the last active instance.", |group| group.token)?;
    t.gauge("group_lease_seconds", "Length of the lease.", |group| from_ms(group.lease_ms))?;
    let instances = groups.iter().flat_map(|group| group.instances.iter().map(move |one| (&group.name, one)));
    let mut t = out.table(instances, ["group", "node"], |(group, one)| [group.clone(), one.node.clone()]);
    t.state("group_role", "Role of an instance.", |(_, one)| Some(one.role.name()))?;
    t.gauge("group_lag_bytes", "Changes that a standby has not acknowledged.", |(_, one)| one.lag_bytes)?;
    t.gauge("group_lag_seconds", "Age of the oldest of them.", |(_, one)| from_ms(one.lag_ms))?;
    t.gauge("group_synced_ratio", "Share of the files that it has compared.", |(_, one)| {
        from_percent(one.synced_percent)
    })?;
    t.gauge("group_copied_bytes", "Files that were copied when it connected.", |(_, one)| one.copied_bytes)?;
    t.gauge("group_checkpoint_bytes", "Size of its checkpoints.", |(_, one)| one.checkpoint_bytes)
}

pub(super) fn failovers(out: &mut Encoder, times: Option<&FailoverTimes>) -> fmt::Result {
    let stages = times.iter().flat_map(|times| {
        [("suspected", &times.suspected), ("vip-acquired", &times.vip_acquired), ("committed", &times.committed)]
    });
    let mut t = out.table(stages, ["stage"], |(stage, _)| [stage.into()]);
    t.histogram("failover_seconds", "Time from a failed node's last heartbeat to each stage.", |(_, times)| {
        failover_histogram(times)
    })
}

/// The view's buckets include the ones before them.
fn failover_histogram(times: &TimeHistogram) -> Histogram {
    let totals = || times.buckets.iter().map(|(_, total)| *total);
    let steps = totals().chain([times.count]).zip([0].into_iter().chain(totals()));
    let counts: Vec<u64> = steps.map(|(total, before)| total - before).collect();
    Histogram::new(times.buckets.iter().filter_map(|(bound, _)| from_ms(*bound)), &counts, times.sum_ms as f64 / 1e3)
}
