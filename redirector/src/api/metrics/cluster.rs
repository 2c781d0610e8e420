//! Metrics of the cluster as this node sees it: nodes, heartbeats, slots, consensus, replication and failovers.

use std::collections::BTreeSet;
use std::{fmt, iter};

use redirector_health::heartbeat::LatencySummary;
use redirector_status::consensus::ConsensusStatus;
use redirector_status::upgrade::UpgradeStatus;

use super::Views;
use super::encoder::{Encoder, Histogram, from_ms, from_percent, from_us};
use crate::api::view::names::variant_name;
use crate::api::view::{FailoverTimes, GroupStatus, Node, Owner, ProblemKind, Summary, TimeHistogram};

pub(super) fn summary(out: &mut Encoder, summary: Option<&Summary>) -> fmt::Result {
    let mut rows = out.single(summary);
    rows.gauges("problems", "Problems that `status` names in the whole cluster, 100 at most.", "kind", |summary| {
        ProblemKind::ALL
            .iter()
            .map(move |&kind| (kind.name(), summary.problems.iter().filter(|problem| problem.kind == kind).count()))
    })?;
    rows.state("cluster_state", "The verdict of `status`: well, degraded or down.", |summary| {
        Some(variant_name(summary.verdict().state))
    })?;
    rows.gauge("cluster_redundant", "Whether any one node may fail.", |summary| summary.verdict().is_redundant)?;

    // A subject may have several problems of one kind, and a series must be unique.
    let mut subjects = BTreeSet::new();
    for problem in summary.iter().flat_map(|summary| &summary.problems) {
        let names = iter::once(&problem.subject).chain(&problem.further_subjects);
        subjects.extend(names.map(|subject| (problem.kind.name(), subject.as_str())));
    }
    let mut rows = out.table(subjects, ["kind", "subject"], |(kind, subject)| [kind.to_owned(), subject.to_owned()]);
    rows.gauge("problem_info", "A problem that `status` names, with its node, service, VIP or backend.", |_| true)
}

pub(super) fn nodes(out: &mut Encoder, nodes: &[Node]) -> fmt::Result {
    let mut rows = out.table(nodes, ["node"], |node| [node.name.clone()]);
    rows.gauge("node_alive", "Whether packets use a node. For a witness: whether it is reached.", |node| node.alive)?;
    rows.state("node_state", "State of a node by its heartbeats.", |node| Some(node.state.as_str()))?;
    rows.gauge("node_health_score", "Its health score, 0 to 100.", |node| node.health)?;
    rows.gauge("node_load_ratio", "Its load.", |node| from_percent(node.load))?;
    rows.gauge("node_shed_level", "Its shed level, 0 to 3.", |node| node.shed_level)?;
    rows.gauge("node_agent_age_seconds", "Time since its agent was last active.", |node| from_ms(node.agent_age_ms))?;
    rows.gauge("node_sees_alive", "Nodes that it sees alive, with itself.", |node| node.sees_alive.len())?;
    let members = nodes.iter().filter_map(|node| Some((node, node.cluster_state.as_ref()?)));
    let mut rows = out.table(members, ["node"], |(node, _)| [node.name.clone()]);
    rows.state("member_state", "Committed state of a member.", |(_, member)| Some(member.state.as_str()))?;
    rows.gauge("member_connected", "Whether this agent is connected to its agent.", |(_, member)| member.is_connected)?;
    rows.gauge("member_voter", "Whether it votes.", |(_, member)| member.raft_role.as_deref() == Some("voter"))?;
    rows.gauge("member_leader", "Whether it is the Raft leader.", |(node, _)| node.is_leader)?;
    rows.gauge("member_log_index", "Index up to which it has the log; on the leader.", |(_, member)| {
        member.log_index.map(|index| index.0)
    })?;
    rows.gauge("member_config_version", "Version of its running configuration.", |(_, member)| {
        member.config_version.map(|version| version.0)
    })?;
    rows.gauge("member_newest_cluster_version", "Newest cluster version that it supports.", |(_, member)| {
        member.supported_versions.iter().max().copied()
    })?;
    rows.counters("member_errors", "Errors of the connections to its agent.", "kind", |(_, member)| {
        [("rejected-certificate", member.rejected_certificates), ("damaged-frame", member.damaged_frames)]
    })
}

pub(super) fn heartbeats(out: &mut Encoder, views: &Views) -> fmt::Result {
    let peers = views.nodes.iter().filter_map(|node| Some((&node.name, node.measured.as_ref()?)));
    let mut rows = out.table(peers.clone(), ["node"], |(name, _)| [name.clone()]);
    rows.counter("peer_suspicions", "How often a peer was suspected.", |(_, measured)| measured.peer.suspicions)?;
    rows.counter("peer_false_suspicions", "How often it had not failed.", |(_, measured)| {
        measured.peer.false_suspicions
    })?;

    let links = views.nodes.iter().flat_map(|node| node.links.iter().map(move |link| (&node.name, link)));
    let mut rows = out.table(links, ["node", "interface"], |(name, link)| [name.clone(), link.interface.clone()]);
    rows.counter("link_heartbeats", "Heartbeats sent to a peer.", |(_, link)| link.requests)?;
    rows.gauge("link_last_reply_age_seconds", "Time since its last reply.", |(_, link)| from_ms(link.unseen_ms))?;
    let links = peers.flat_map(|(name, measured)| measured.links.iter().map(move |link| (name, link)));
    let mut rows = out.table(links, ["node", "interface"], |(name, link)| [name.clone(), link.interface_name.clone()]);
    rows.counter("link_timed_heartbeats", "Heartbeats that measure the round trip.", |(_, link)| link.status.sent)?;
    rows.histogram("link_round_trip_seconds", "Round trips of those that got a reply.", |(_, link)| {
        Histogram::of(&link.status.round_trips)
    })?;
    rows.gauges("link_gap_seconds", "Time between two replies, since the agent started.", "statistic", |(_, link)| {
        statistics(link.status.gap_us)
    })?;

    let mut rows = out.single(views.own().and_then(|own| own.sender.as_ref()));
    rows.gauge("heartbeat_real_time", "Whether the sender has real-time priority.", |sender| sender.real_time)?;
    rows.counter("heartbeat_skipped_rounds", "Rounds that the sender was too late for.", |sender| sender.skipped)?;
    rows.gauges("heartbeat_lateness_seconds", "How late it woke, since the agent started.", "statistic", |sender| {
        statistics(sender.lateness_us)
    })
}

fn statistics(times: LatencySummary) -> [(&'static str, Option<f64>); 3] {
    [("p50", times.p50), ("p99", times.p99), ("max", times.max)].map(|(name, time)| (name, from_us(time)))
}

pub(super) fn slots(out: &mut Encoder, owners: &[Owner]) -> fmt::Result {
    let mut rows = out.table(owners, ["node"], |owner| [owner.node.clone()]);
    rows.gauges("slots", "Slots of a node, by rank.", "rank", |owner| {
        let Owner { primary, secondary, third, fourth, previous, .. } = *owner;
        [("primary", primary), ("secondary", secondary), ("third", third), ("fourth", fourth), ("previous", previous)]
    })
}

pub(super) fn consensus(out: &mut Encoder, status: Option<&ConsensusStatus>) -> fmt::Result {
    let mut rows = out.single(status);
    rows.gauge("cluster_quorum", "Whether a quorum of the voters is reachable.", |status| status.quorum)?;
    rows.gauge("cluster_spare_voter", "Whether the quorum survives a failure.", |status| status.has_spare_voter)?;
    rows.gauge("cluster_flows_in_sync", "Whether all peers have this node's flows.", |status| status.flows_in_sync)?;
    rows.gauge("cluster_version", "Version of the formats between members.", |status| status.cluster_version)?;
    rows.gauge("cluster_key_rotation", "Whether the CA or the heartbeat key is being replaced.", |status| {
        status.rotates_keys
    })?;
    rows.gauge("config_version", "Version of the committed configuration.", |status| status.version.0)?;
    rows.gauge("config_unconfirmed_seconds", "Time left to confirm that version.", |status| status.unconfirmed_s)?;
    rows.gauges("cluster_faults", "Faults that `get nodes` names, by kind.", "kind", faults)?;
    rows.state("raft_role", "Raft role of this node.", |status| Some(variant_name(status.role)))?;
    rows.gauge("raft_term", "Raft term.", |status| status.term)?;
    rows.gauge("raft_commit_index", "Last committed log entry.", |status| status.commit.0)?;
    rows.gauge("raft_applied_index", "Last log entry that the data plane has applied.", |status| status.applied.0)?;
    rows.gauge("raft_last_index", "Last log entry.", |status| status.last_index.0)?;
    rows.gauge("raft_damaged_records", "Damaged records that were found in the log.", |status| status.log.damaged)?;
    rows.counters(
        "raft_log_events",
        "Repairs and failures of the log.",
        "event",
        |ConsensusStatus { log, .. }| {
            let events = [("repaired", log.repaired), ("rejoined", log.rejoins), ("removed", log.removed)];
            events.into_iter().chain([("disk-failure", log.disk_failures as usize)])
        },
    )?;
    rows.counters("invalid_input", "Connections and messages that the agent rejected.", "reason", |status| {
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
        .state("upgrade_state", "State of the last rolling upgrade.", |status| Some(variant_name(status.state)))?;
    let members = status.into_iter().flat_map(|status| &status.members);
    let mut rows = out.table(members, ["node"], |member| [member.name.clone()]);
    rows.state("upgrade_member_state", "What a member does in that upgrade.", |member| Some(variant_name(member.step)))
}

pub(super) fn replication(out: &mut Encoder, views: &Views) -> fmt::Result {
    let Some(all) = &views.replication else { return Ok(()) };
    let mut rows = out.single(Some(all));
    rows.counter("replication_events", "Flow events from XDP.", |all| all.events)?;
    rows.counter("replication_lost_events", "Flow events lost in a full ring or queue.", |all| all.events_lost)?;
    rows.gauge("replication_flows", "Flows that need a copy on another node.", |all| all.flows)?;
    let mut rows = out.single(Some(&all.received));
    rows.counters("replication_received_batches", "Batches from peers, by result.", "result", |received| {
        [
            ("applied", received.batches),
            ("damaged", received.damaged),
            ("stale", received.stale),
            ("rejected", received.rejected),
        ]
    })?;
    rows.counters("replication_received_flows", "Flows from peers, by result.", "result", |received| {
        [
            ("applied", received.applied),
            ("kept", received.kept),
            ("unknown-names", received.unknown_names),
            ("full", received.full),
        ]
    })?;
    rows.counter("replication_conflicts", "Flows for which two nodes chose different backends.", |received| {
        received.conflicts
    })?;
    rows.counter("replication_lost_conflicts", "Those in which this node's choice lost.", |received| {
        received.conflicts_lost
    })?;

    let peers = views.nodes.iter().filter_map(|node| Some((&node.name, all.peers.get(&node.id)?)));
    let mut rows = out.table(peers, ["node"], |(name, _)| [name.clone()]);
    rows.state("replication_state", "Whether a peer has the flows that it needs.", |(_, peer)| {
        Some(variant_name(peer.state))
    })?;
    rows.counter("replication_sent_flows", "Flows sent to a peer.", |(_, peer)| peer.sent)?;
    rows.counter("replication_acknowledged_flows", "Flows that it acknowledged.", |(_, peer)| peer.acknowledged)?;
    rows.counter("replication_missed_flows", "Flows that it could not store.", |(_, peer)| peer.missed)?;
    rows.counter("replication_sent_batches", "Batches sent to it.", |(_, peer)| peer.batches)?;
    rows.counter("replication_failed_batches", "Batches that failed.", |(_, peer)| peer.failed)?;
    rows.counter("replication_damaged_batches", "Failed batches that arrived damaged.", |(_, peer)| peer.damaged)?;
    rows.counter("replication_sent_bytes", "Bytes of all batches.", |(_, peer)| peer.bytes)?;
    rows.counter("replication_full_syncs", "Full syncs started.", |(_, peer)| peer.full_syncs)?;
    rows.counter("replication_overflows", "Full syncs because of a full queue.", |(_, peer)| peer.overflows)?;
    rows.gauge("replication_backlog_flows", "Flows that wait for a peer.", |(_, peer)| peer.backlog)?;
    rows.gauge("replication_waiting_seconds", "Age of the oldest of them.", |(_, peer)| from_ms(peer.waiting_ms))?;
    rows.histogram(
        "replication_lag_seconds",
        "Time from a flow's change to the peer's acknowledgement.",
        |(_, peer)| Histogram::of(&peer.lag.buckets),
    )
}

pub(super) fn groups(out: &mut Encoder, groups: &[GroupStatus]) -> fmt::Result {
    let mut rows = out.table(groups, ["group"], |group| [group.name.clone()]);
    rows.gauge("group_token", "Fencing token of the last active instance.", |group| group.token)?;
    rows.gauge("group_lease_seconds", "Length of the lease.", |group| from_ms(group.lease_ms))?;
    let instances = groups.iter().flat_map(|group| group.instances.iter().map(move |instance| (&group.name, instance)));
    let mut rows = out.table(instances, ["group", "node"], |(group, instance)| [group.clone(), instance.node.clone()]);
    rows.state("group_role", "Role of an instance.", |(_, instance)| Some(instance.role.name()))?;
    rows.gauge("group_lag_bytes", "Changes that a standby has not acknowledged.", |(_, instance)| instance.lag_bytes)?;
    rows.gauge("group_lag_seconds", "Age of the oldest of them.", |(_, instance)| from_ms(instance.lag_ms))?;
    rows.gauge("group_synced_ratio", "Share of the files that it has compared.", |(_, instance)| {
        from_percent(instance.synced_percent)
    })?;
    rows.gauge("group_copied_bytes", "Files that were copied when it connected.", |(_, instance)| {
        instance.copied_bytes
    })?;
    rows.gauge("group_checkpoint_bytes", "Size of its checkpoints.", |(_, instance)| instance.checkpoint_bytes)
}

pub(super) fn failovers(out: &mut Encoder, times: Option<&FailoverTimes>) -> fmt::Result {
    let stages = times.iter().flat_map(|times| {
        [("suspected", &times.suspected), ("vip-acquired", &times.vip_acquired), ("committed", &times.committed)]
    });
    let mut rows = out.table(stages, ["stage"], |(stage, _)| [stage.into()]);
    rows.histogram("failover_seconds", "Time from a failed node's last heartbeat to each stage.", |(_, times)| {
        failover_histogram(times)
    })
}

/// Converts the view's cumulative buckets to the separate ones that the encoder needs.
fn failover_histogram(times: &TimeHistogram) -> Histogram {
    let mut counts = Vec::new();
    let mut previous = 0;
    for total in times.buckets.iter().map(|(_, total)| *total).chain([times.count]) {
        counts.push(total - previous);
        previous = total;
    }
    Histogram::new(times.buckets.iter().filter_map(|(bound, _)| from_ms(*bound)), &counts, times.sum_ms as f64 / 1e3)
}
