//! What commands show about nodes and flows.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lab::testbed::{ObservedRoute, client_addresses};
use lab::traffic::{HTTP_PORT, Load};
use redirector::api::view::{Flow, Node, Owner, Path, ProblemKind, Summary};
use redirector::api::why::Explanation;
use redirector_ebpf::tables::{MaglevEntry, NodeSet, Slot};
use redirector_status::problem::ClusterProblem;
use redirector_tables::liveness::LivenessTables as _;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::harness::{Cluster, ensure_all_ok, output_text, raw_frames, wait_for, wait_until};

/// Number of connections whose routes are compared.
const CONNECTIONS: u32 = 24;

/// Attempts to find a node's tables unchanged during a comparison.
const MAX_TRIES: u32 = 20;

/// Returns the nodes as one of them sees them, by name.
pub(crate) fn nodes(cluster: &Cluster, by: &str) -> Result<BTreeMap<String, Node>> {
    let nodes: Vec<Node> = cluster.lab.ask(by, &["get", "nodes"])?;
    Ok(nodes.into_iter().map(|node| (node.name.clone(), node)).collect())
}

/// Returns all paths of a node.
pub(crate) fn paths(cluster: &Cluster, node: &str) -> Result<Vec<Path>> {
    cluster.lab.paths(node)
}

/// Returns `status` of a node, with any exit status.
pub(crate) fn summary(cluster: &Cluster, node: &str) -> Result<Summary> {
    let output = cluster.run(node, &["status", "-o", "json"])?;
    serde_json::from_slice(&output.stdout).with_context(|| output_text(&output))
}

/// Returns the problems of one kind that `status` of a node names.
pub(crate) fn problems(cluster: &Cluster, node: &str, kind: ProblemKind) -> Result<Vec<ClusterProblem>> {
    Ok(summary(cluster, node)?.problems.into_iter().filter(|problem| problem.kind == kind).collect())
}

/// Returns kind and subject of all problems that `status` of a node names.
pub(crate) fn blamed(cluster: &Cluster, node: &str) -> Result<Vec<(ProblemKind, String)>> {
    Ok(summary(cluster, node)?.problems.into_iter().map(|problem| (problem.kind, problem.subject)).collect())
}

/// Waits until `status` on a node names a problem of this kind, with these words in its cause.
pub(crate) fn wait_for_problem(cluster: &Cluster, node: &str, kind: ProblemKind, words: &str) -> Result<()> {
    wait_until(&format!("`status` on {node} names {kind:?} with `{words}`"), || {
        Ok(problems(cluster, node, kind)?.iter().any(|problem| problem.cause.contains(words)))
    })
}

/// Waits until `get events` of a node has these words. A thread of its own writes the log, so it lags.
pub(crate) fn wait_for_event(cluster: &Cluster, node: &str, words: &str) -> Result<()> {
    cluster.wait_for_output(node, &["get", "events"], words)
}

/// Waits until `get nodes` of a node fulfils a condition.
pub(crate) fn wait_until_node_sees(
    cluster: &Cluster,
    by: &str,
    what: &str,
    holds: impl Fn(&BTreeMap<String, Node>) -> bool,
) -> Result<()> {
    wait_for(&format!("{by} sees that {what}"), || nodes(cluster, by), holds).map(drop)
}

/// Returns whether a condition holds on each of these nodes.
pub(crate) fn holds_on_all(nodes: &[impl AsRef<str>], holds: impl Fn(&str) -> Result<bool>) -> Result<bool> {
    nodes.iter().try_fold(true, |all, node| Ok(all && holds(node.as_ref())?))
}

/// Returns the committed state of a node, or an empty text.
pub(crate) fn committed_state<'a>(nodes: &'a BTreeMap<String, Node>, of: &str) -> &'a str {
    nodes.get(of).and_then(|node| node.cluster_state.as_ref()).map_or("", |member| member.state.as_str())
}

/// Checks that connections to the VIPs' holders take the route that `why` reports at a node, and that the node which
/// opens them lists them in `maps flows`.
pub(crate) fn ensure_why_matches_packets(cluster: &Cluster, at: &str) -> Result<()> {
    cluster.lab.route_vips_on_link()?;
    // A change of the tables excuses no failed request.
    let load = Load::new(cluster.config.targets(HTTP_PORT), 5 * CONNECTIONS, Duration::from_millis(200));
    ensure_all_ok(&cluster.lab.client().run(|| load.run())?)?;
    with_stable_tables(cluster, at, || compare_why_with_packets(cluster, at)).with_context(|| format!("`why` on {at}"))
}

/// Runs a comparison while a node's tables are stable, and repeats it if they change. Otherwise a packet and a later
/// command may see different tables.
pub(crate) fn with_stable_tables<T>(cluster: &Cluster, at: &str, holds: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 0..MAX_TRIES {
        let before = tables(cluster, at)?;
        let result = holds();
        if tables(cluster, at)? == before {
            return result;
        }
    }
    bail!("the tables of {at} are never stable for long enough")
}

/// The tables on which the output of a node's commands depends, and how often it has suspected a peer. On a busy machine, a
/// suspicion can begin and end during a comparison. A flow of a stateless service has an entry only while its Maglev entry
/// migrates.
#[derive(PartialEq)]
pub(crate) struct SeenTables {
    pub(crate) slots: Vec<Slot>,
    maglev_entries: Vec<(String, Vec<MaglevEntry>)>,
    pub(crate) alive: NodeSet,
    unfit: NodeSet,
    pub(crate) suspicions: u64,
}

/// Returns the tables that a node has now.
pub(crate) fn tables(cluster: &Cluster, node: &str) -> Result<SeenTables> {
    let maps = cluster.maps(node)?;
    let seen = nodes(cluster, node)?.into_values().filter_map(|peer| peer.measured);
    let suspicions = seen.map(|measured| measured.peer.suspicions).sum();
    let maglev_entries = cluster.maglev_entries(node)?;
    let unfit = maps.liveness.unfit();
    Ok(SeenTables { slots: maps.slots()?, maglev_entries, alive: maps.alive.get(), unfit, suspicions })
}

fn compare_why_with_packets(cluster: &Cluster, at: &str) -> Result<()> {
    let targets = cluster.config.targets(HTTP_PORT);
    let client = cluster.lab.client();
    // Run `why` before the first packet: a replicated flow changes its output.
    let flows = (0..CONNECTIONS).map(|number| new_flow(targets[number as usize % targets.len()]));
    let explanations = flows.map(|(source, target)| {
        let args = ["why", "tcp", &source.to_string(), &target.to_string(), "--syn"];
        Ok(((source, target), cluster.lab.ask::<Explanation>(at, &args)?))
    });
    let explanations: BTreeMap<(SocketAddr, SocketAddr), Explanation> = explanations.collect::<Result<_>>()?;
    let sniffer = cluster.lab.watch()?;
    client.run(|| {
        explanations.keys().try_for_each(|(source, target)| raw_frames::send_segment(*source, *target, raw_frames::SYN))
    })??;
    let backends = cluster.lab.backends();
    wait_until("all packets have reached a backend", || {
        Ok(explanations.keys().all(|ends| sniffer.last_hop(ends).is_some_and(|host| backends.contains(&host))))
    })?;
    let routes = sniffer.finish()?;
    let mut listed: BTreeMap<&str, Vec<Flow>> = BTreeMap::new();
    let mut forwarded = 0;
    for (ends, why) in &explanations {
        let ObservedRoute { hops, .. } =
            routes.get(ends).with_context(|| format!("no packet of {ends:?} was recorded"))?;
        let (backend, nodes) = hops.split_last().context("a route without hops")?;
        ensure!(nodes == why.route, "{hops:?} differs from {why:?}");
        ensure!(why.backend.as_ref() == Some(backend), "{hops:?} differs from {why:?}");
        let Some(owner) = &why.owner else { continue };
        forwarded += usize::from(nodes.len() > 1);
        let opener = nodes.last().context("a route without nodes")?.as_str();
        if !listed.contains_key(opener) {
            listed.insert(opener, flows_of_node(cluster, opener)?);
        }
        let has_ends = |flow: &&Flow| (flow.source, flow.destination) == *ends;
        let flow = listed[opener].iter().find(has_ends).with_context(|| format!("{opener} does not list {ends:?}"))?;
        ensure!(flow.backend == *backend && flow.owner == *owner, "{hops:?} is listed as {flow:?}");
    }
    ensure!(!listed.is_empty(), "no connection had an owner");
    println!("{forwarded} of {} connections were passed on, all as `why` on {at} said", explanations.len());
    Ok(())
}

/// Returns a node's own entries of the newest 10,000 flows. `get flows` shows only one node's entry of each.
pub(crate) fn flows_of_node(cluster: &Cluster, node: &str) -> Result<Vec<Flow>> {
    let view: Value = cluster.lab.ask(node, &["maps", "flows", "--limit", "10000"])?;
    Ok(Vec::deserialize(&view["flows"])?)
}

/// Returns a new flow from an unused client address.
pub(crate) fn new_flow(target: SocketAddr) -> (SocketAddr, SocketAddr) {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    let host = client_addresses(target.ip()).len() + 100;
    let address = match target.ip() {
        IpAddr::V4(_) => IpAddr::from([10, 77, 3, host as u8]),
        IpAddr::V6(_) => IpAddr::from([0xfd77, 0, 0, 0, 0, 0, 3, host as u16]),
    };
    (SocketAddr::new(address, NEXT.fetch_add(1, Ordering::Relaxed)), target)
}

/// Returns the counters of a node's flow replication. `None`: its agent does not respond.
pub(crate) fn replication(cluster: &Cluster, node: &str) -> Result<Option<Value>> {
    Ok(values_of(cluster, node, "nodes", "replication")?.pop())
}

/// Returns the values of one field in a list of `get`, for the entries where it is not `null`.
pub(crate) fn values_of<T: DeserializeOwned>(cluster: &Cluster, node: &str, list: &str, field: &str) -> Result<Vec<T>> {
    let entries: Vec<Value> = cluster.lab.ask(node, &["get", list])?;
    let mut values = Vec::new();
    for entry in &entries {
        let value = entry.get(field).with_context(|| format!("no field `{field}` in {entry}"))?;
        values.extend(Option::<T>::deserialize(value)?);
    }
    Ok(values)
}

/// Returns the value of a metric in `get health` of n1.
pub(crate) fn health_metric(cluster: &Cluster, name: &str) -> Result<Option<f64>> {
    let health: Value = cluster.lab.ask("n1", &["get", "health"])?;
    let metrics = health["metrics"].as_array().context("no metrics are listed")?;
    Ok(metrics.iter().find(|metric| metric["name"] == name).and_then(|metric| metric["value"].as_f64()))
}

/// Returns the circuit breakers in `get health`.
pub(crate) fn breakers<T: DeserializeOwned>(cluster: &Cluster, node: &str) -> Result<Vec<T>> {
    let health: Value = cluster.lab.ask(node, &["get", "health"])?;
    Ok(Vec::deserialize(&health["breakers"])?)
}

/// Returns the numbers of slots by owner from `get nodes`, and checks their sum.
pub(crate) fn slots_by_owner(cluster: &Cluster, by: &str) -> Result<BTreeMap<String, usize>> {
    let owners: Vec<Owner> = values_of(cluster, by, "nodes", "slots")?;
    let owners: BTreeMap<String, usize> = owners.into_iter().map(|owner| (owner.node, owner.primary)).collect();
    let slots = cluster.maps(by)?.slots()?.len();
    ensure!(owners.values().sum::<usize>() == slots, "{owners:?} own {slots} slots");
    Ok(owners)
}

/// Checks that the agents of these nodes have never suspected a peer.
pub(crate) fn ensure_no_suspicion_was_counted(cluster: &Cluster, by: &[&str]) -> Result<()> {
    for by in by {
        for peer in nodes(cluster, by)?.values().filter(|node| !node.is_self) {
            ensure!(peer.measured.as_ref().is_some_and(|it| it.peer.suspicions == 0), "{by} shows {peer:#?}");
        }
    }
    Ok(())
}
