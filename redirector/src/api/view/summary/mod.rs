//! The whole cluster at a glance: its objects counted by state, and its problems.
//!
//! Each node finds what it can see (`agent/diagnosis/`). This view asks all of them, so it is the same on every node.

mod causes;
mod links;
mod peers;
mod verdict;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use peers::Reports;
use redirector_agent::diagnosis::{Heard, NodeSnapshot, PeerFault, lost_redundancy};
use redirector_agent::request::{PeerResponse, Rejection};
use redirector_agent::{ConsensusStatus, Tolerance};
use redirector_cluster::groups::GroupStatus;
use redirector_config::ConfigVersion;
use redirector_policy::dial_failure::DialFailure;
use redirector_policy::state::{Drill, DrillResult};
use redirector_status::problem::{ClusterProblem, ProblemKind, keep_first};
use redirector_status::upgrade::UpgradeStatus;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
pub use verdict::{ClusterHealth, StatusReport, Verdict};

use super::{
    Backend, Canary, Node, NodeState, Service, Source, Vip, backends, canaries, groups, nodes, services, vips,
    while_asking,
};
use crate::api::Problem;

/// Most names in a [`StateCount`].
const NAMES_MAX: usize = 10;

/// Time after which a problem that may pass by itself is checked again. Default heartbeats come three times in it.
const SECOND_LOOK: Duration = Duration::from_millis(300);

/// The state of the whole cluster. [`Summary::verdict`] evaluates it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Summary {
    /// Name of the node that has made it.
    pub node: String,
    /// Version of the committed configuration. `None` without an agent, or without a cluster.
    pub version: Option<ConfigVersion>,
    /// Name of the Raft leader.
    pub leader: Option<String>,
    /// Whether that node's agent has responded. Otherwise this has only what its maps show.
    pub has_agent: bool,
    /// The failure that the cluster is built to survive. `None` as for the version.
    pub tolerance: Option<Tolerance>,
    /// The last rolling upgrade.
    #[serde(default)]
    pub upgrade: UpgradeStatus,
    /// End of the validity of this node's certificate, in seconds since 1970. `None` if the agent uses none.
    pub certificate_expires_at_s: Option<u64>,
    /// Services: `up`, `degraded` or `down`; `unknown` without the agent.
    pub services: Vec<StateCount>,
    /// VIPs: `held`, `routed` or `not-held`.
    pub vips: Vec<StateCount>,
    /// Nodes and witnesses, by the states of `get nodes`.
    pub nodes: Vec<StateCount>,
    /// Backends, by the states of `get backends`.
    pub backends: Vec<StateCount>,
    /// The standby groups, with the roles of their instances.
    pub groups: Vec<GroupStatus>,
    /// The services that have a canary.
    pub canaries: Vec<Canary>,
    /// The last drill.
    pub last_drill: Option<LastDrill>,
    /// The problems that any node sees, causes before their effects. At most 100 of each kind.
    pub problems: Vec<ClusterProblem>,
}

/// The last drill of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct LastDrill {
    /// Name of the node that was unreachable.
    pub node: String,
    /// When it was asked for, in ms since 1970.
    pub started_at_ms: u64,
    /// `None` while it runs, or if the agent that watched it has ended.
    pub result: Option<DrillResult>,
}

impl LastDrill {
    fn of(consensus: &ConsensusStatus) -> Option<Self> {
        let Drill { node, started_at_ms, result, .. } = consensus.last_drill?;
        let member = consensus.members.iter().find(|member| member.node == node);
        Some(Self { node: member.map_or_else(|| format!("n{node}"), |it| it.name.clone()), started_at_ms, result })
    }
}

/// The objects that are in one state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StateCount {
    /// The state.
    pub state: String,
    /// Number of objects.
    pub count: usize,
    /// Names of the first ten.
    pub names: Vec<String>,
}

/// Counts objects, given as state and name. The most frequent state comes first.
fn count<'a>(objects: impl IntoIterator<Item = (&'a str, String)>) -> Vec<StateCount> {
    let mut by_state: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    objects.into_iter().for_each(|(state, name)| by_state.entry(state).or_default().push(name));
    let counted = |(state, mut names): (&str, Vec<String>)| {
        let count = names.len();
        names.truncate(NAMES_MAX);
        StateCount { state: state.to_owned(), count, names }
    };
    let mut counts: Vec<StateCount> = by_state.into_iter().map(counted).collect();
    counts.sort_by_key(|one| std::cmp::Reverse(one.count));
    counts
}

/// Returns the state of the whole cluster. Without the agent, it has only what this node's maps show.
pub(crate) fn summary(source: &dyn Source) -> Result<Summary, Problem> {
    let first = survey(source)?.summary;
    // A healthy cluster has these for a moment: while a VIP is handed over, or while one agent is late or connects.
    let is_transient = |problem: &ClusterProblem| {
        matches!(problem.kind, ProblemKind::NotRedundant | ProblemKind::VipNotHeld | ProblemKind::AgentPortBlocked)
    };
    if first.problems.is_empty() || !first.problems.iter().all(is_transient) {
        return Ok(first);
    }
    thread::sleep(SECOND_LOOK);
    Ok(survey(source)?.summary)
}

/// A summary, and the views that it was made from.
pub(crate) struct Survey {
    pub(crate) summary: Summary,
    pub(crate) nodes: Vec<Node>,
    pub(crate) services: Vec<Service>,
    pub(crate) vips: Vec<Vip>,
    pub(crate) backends: Vec<Backend>,
}

/// Looks at the whole cluster once.
pub(crate) fn survey(source: &dyn Source) -> Result<Survey, Problem> {
    let objects = || Ok::<_, Problem>((nodes(source)?, services(source)?, vips(source)?, backends(source)?));
    let own = source.status_soon::<NodeSnapshot>();
    let has_agent = own.is_some();
    let ask_peers = || if has_agent { source.ask_peers::<NodeSnapshot>().unwrap_or_default() } else { Vec::new() };
    let (objects, responses) = while_asking(ask_peers, objects);
    let (nodes, services, vips, backends) = objects?;
    let me = nodes.iter().find(|node| node.is_self).map(|node| node.name.clone()).unwrap_or_default();
    let own = own.unwrap_or_else(|| findings_without_agent(&me, &nodes, &vips));
    if let Some(summary) = summary_if_removed(&own) {
        return Ok(Survey { summary, nodes, services, vips, backends });
    }
    let certificate_expires_at_s = own.certificate_expires_at_s;
    let (mut reports, mut unanswered) = sort_responses(responses);
    reports.insert(me.clone(), own);
    let holders = holders(&vips, &nodes, &reports);
    let mut effects: Vec<_> = services.iter().filter_map(service_problem).chain(unheld_vips(&vips, &holders)).collect();
    let groups = groups::join(reports.values());
    effects.extend(groups.iter().filter_map(groups::problem));
    // A node that does not respond may be the gateway.
    if unanswered.is_empty() {
        effects.extend(bypassing_backends(&backends, &reports));
    }
    let vip_states = count(vips.iter().map(|vip| vip_state(vip, &holders)));
    let is_witness = |name: &str| nodes.iter().any(|node| node.name == name && node.is_witness());
    effects.extend(links::join_shared_fault(&mut reports, is_witness));
    links::blame_faulty_links(&me, &mut reports, &mut unanswered, &mut effects);
    let consensus = nodes.iter().find_map(|node| node.consensus.as_deref());
    // The findings may be older than `nodes`, or may have been left out for a faulty link.
    effects.extend(consensus.and_then(lost_redundancy));
    let problems = match isolation(&nodes, &reports).filter(|_| has_agent) {
        Some(problem) => vec![problem],
        None => causes::keep_causes(join(&reports, unanswered, effects), &backend_hosts(&backends, &nodes)),
    };
    let cluster = consensus.filter(|consensus| consensus.version != ConfigVersion::NONE);
    let summary = Summary {
        node: me,
        version: cluster.map(|cluster| cluster.version),
        leader: nodes.iter().find(|node| node.is_leader).map(|node| node.name.clone()),
        has_agent,
        tolerance: cluster.map(ConsensusStatus::tolerance),
        upgrade: consensus.map(|consensus| consensus.upgrade.clone()).unwrap_or_default(),
        certificate_expires_at_s,
        services: count_services(&services, &problems),
        vips: vip_states,
        nodes: count(nodes.iter().map(|node| (node.state.as_str(), node.name.clone()))),
        backends: count(backends.iter().map(|one| (backend_state(one), format!("{}/{}", one.pool, one.name)))),
        groups,
        canaries: canaries::join(&services, &backends),
        last_drill: consensus.and_then(LastDrill::of),
        problems,
    };
    Ok(Survey { summary, nodes, services, vips, backends })
}

/// Returns the summary of a node that was removed. Its former peers ignore it, so it would blame them for all else.
fn summary_if_removed(own: &NodeSnapshot) -> Option<Summary> {
    let removal = own.problems.iter().find(|problem| problem.kind == ProblemKind::NodeRemoved)?;
    let node = removal.subject.clone();
    Some(Summary { node, has_agent: true, problems: vec![removal.clone()], ..Summary::default() })
}

/// Returns the findings of the peers that have responded, and a problem for each other one.
fn sort_responses(responses: Vec<PeerResponse<NodeSnapshot, Rejection>>) -> (Reports, Vec<ClusterProblem>) {
    let mut reports = Reports::new();
    let mut unanswered = Vec::new();
    for PeerResponse { name, response, .. } in responses {
        match response {
            Ok(findings) => drop(reports.insert(name, findings)),
            Err(reason) => {
                let cause = format!("it does not say what it sees: {reason}");
                unanswered.push(ClusterProblem::on_node(ProblemKind::AgentDown, &name, cause, "redirector status"));
            }
        }
    }
    (reports, unanswered)
}

/// Returns what the maps show while the agent does not respond.
fn findings_without_agent(me: &str, nodes: &[Node], vips: &[Vip]) -> NodeSnapshot {
    let cause = "its agent does not respond: it forwards, but checks no backend and cannot ask the other nodes";
    let fault = |node: &Node| {
        let heard = match node.state {
            NodeState::Suspect | NodeState::Down => Heard::Nothing,
            NodeState::AgentDown if !node.is_self => Heard::DataPlane,
            _ => return None,
        };
        Some(PeerFault { name: node.name.clone(), heard, dial_failure: None, port: 0 })
    };
    NodeSnapshot {
        problems: vec![ClusterProblem::on_node(ProblemKind::AgentDown, me, cause, "systemctl restart redirector")],
        peers: nodes.iter().filter_map(fault).collect(),
        held_vips: vips.iter().filter(|vip| vip.is_held).filter_map(|vip| vip.address.parse().ok()).collect(),
        ..NodeSnapshot::default()
    }
}

/// Returns the holder of each VIP that has one. A node that is alive, but has not responded, holds what the plan says.
fn holders<'a>(vips: &'a [Vip], nodes: &[Node], reports: &'a Reports) -> HashMap<&'a str, &'a str> {
    let reported = reports.iter().flat_map(|(node, findings)| findings.held_vips.iter().map(move |vip| (*vip, node)));
    let reported: HashMap<IpAddr, &String> = reported.collect();
    let may_hold =
        |name: &&String| !reports.contains_key(*name) && nodes.iter().any(|node| node.name == **name && node.alive);
    let holder = |vip: &'a Vip| {
        let holder = reported.get(&vip.address.parse().ok()?).copied().or_else(|| vip.holders.iter().find(may_hold))?;
        Some((vip.address.as_str(), holder.as_str()))
    };
    vips.iter().filter_map(holder).collect()
}

fn vip_state(vip: &Vip, holders: &HashMap<&str, &str>) -> (&'static str, String) {
    match holders.get(vip.address.as_str()) {
        Some(holder) => ("held", format!("{} by {holder}", vip.address)),
        None if vip.holders.is_empty() => ("routed", vip.address.clone()),
        None => ("not-held", vip.address.clone()),
    }
}

fn backend_hosts(backends: &[Backend], nodes: &[Node]) -> causes::BackendHosts {
    let names: HashMap<IpAddr, &String> = nodes.iter().filter_map(|node| Some((node.address?, &node.name))).collect();
    let host = |backend: &Backend| {
        let node = *names.get(&backend.address?)?;
        Some((format!("{}/{}", backend.pool, backend.name), node.clone()))
    };
    backends.iter().filter_map(host).collect()
}

/// Returns the only problem of a node that has lost its own link. It would blame all other hosts.
fn isolation(nodes: &[Node], reports: &Reports) -> Option<ClusterProblem> {
    let me = nodes.iter().find(|node| node.state == NodeState::Isolated && reports.len() == 1)?;
    let cause =
        "it reaches neither its peers nor its router or backends: check its link, and ask another node for the cluster";
    Some(ClusterProblem {
        ends_redundancy: true,
        ..ClusterProblem::on_node(ProblemKind::NodeIsolated, &me.name, cause, "ip -s link")
    })
}

fn service_state(service: &Service) -> &'static str {
    match service.is_up {
        None => "unknown",
        Some(false) => "down",
        Some(true) if service.is_panic_mode => "degraded",
        Some(true) => "up",
    }
}

/// Counts the services by state. The problems decide which are down, so that both agree.
fn count_services(services: &[Service], problems: &[ClusterProblem]) -> Vec<StateCount> {
    let down = problems.iter().filter(|problem| problem.kind == ProblemKind::ServiceDown);
    let down: HashSet<&str> = down.map(|problem| problem.subject.as_str()).collect();
    let state = |service: &Service| match service_state(service) {
        _ if down.contains(service.name.as_str()) => "down",
        // This node has a faulty link, so its checks prove nothing.
        "down" if down.is_empty() => "unknown",
        state => state,
    };
    // A service has a row for each VIP and protocol.
    count(services.chunk_by(|a, b| a.name == b.name).map(|rows| (state(&rows[0]), rows[0].name.clone())))
}

fn backend_state(backend: &Backend) -> &str {
    match &backend.health {
        Some(health) => health.state.as_str(),
        None if backend.paths_alive == 0 => "suspect",
        None => "unwatched",
    }
}

fn service_problem(service: &Service) -> Option<ClusterProblem> {
    let Service { name, pool, .. } = service;
    match service_state(service) {
        "down" => Some(ClusterProblem::service_down(name)),
        "degraded" => {
            let cause = format!("panic mode: too few backends of pool {pool} are healthy, so unhealthy ones serve too");
            Some(ClusterProblem::new(ProblemKind::ServiceDegraded, name, cause, "redirector get backends"))
        }
        _ => None,
    }
}

fn unheld_vips(vips: &[Vip], holders: &HashMap<&str, &str>) -> impl Iterator<Item = ClusterProblem> {
    vips.iter().filter(|vip| vip_state(vip, holders).0 == "not-held").map(|vip| {
        let cause = "no node answers ARP or neighbour discovery for it";
        ClusterProblem::new(ProblemKind::VipNotHeld, &vip.address, cause, "redirector get vips")
    })
}

/// Names the healthy backends in mode `nat` that get packets, and whose replies no node sees.
fn bypassing_backends(backends: &[Backend], reports: &Reports) -> Vec<ClusterProblem> {
    let mut has_replied: BTreeMap<&str, bool> = BTreeMap::new();
    for (name, replied) in reports.values().flat_map(|findings| &findings.nat_replies) {
        *has_replied.entry(name).or_default() |= replied;
    }
    let problem = |name: &str| {
        let is_it = |backend: &&Backend| name.split_once('/') == Some((&backend.pool, &backend.name));
        let address = backends.iter().find(is_it).filter(|backend| backend_state(backend) == "alive")?.address?;
        let cause = "it gets connections, but no node sees its replies: its gateway must be a VIP of the nodes";
        let next = format!("ip {}route show   # on {address}", if address.is_ipv6() { "-6 " } else { "" });
        Some(ClusterProblem::new(ProblemKind::BackendRepliesBypass, name, cause, next))
    };
    has_replied.into_iter().filter(|(_, replied)| !replied).filter_map(|(name, _)| problem(name)).collect()
}

/// Returns each problem once, with the nodes that see it.
fn join(reports: &Reports, unanswered: Vec<ClusterProblem>, effects: Vec<ClusterProblem>) -> Vec<ClusterProblem> {
    let between_nodes = peers::problems(reports);
    // If this node cannot connect to its peers, that fault has a name already.
    let is_explained = |node: &str| {
        let faults = || reports.values().flat_map(|findings| &findings.peers);
        between_nodes.iter().any(|problem| problem.subject.split(" or ").any(|name| name == node))
            || faults().any(|peer| {
                peer.name == node
                    && peer.dial_failure.map_or(peer.heard == Heard::Agent, |why| why != DialFailure::Other)
            })
    };
    let unanswered: Vec<_> = unanswered.into_iter().filter(|problem| !is_explained(&problem.subject)).collect();
    let reported = reports.iter().flat_map(|(node, findings)| {
        findings.problems.iter().map(|problem| ClusterProblem { seen_by: vec![node.clone()], ..problem.clone() })
    });
    let mut joined: BTreeMap<(ProblemKind, String), ClusterProblem> = BTreeMap::new();
    for problem in reported.chain(between_nodes).chain(unanswered).chain(effects) {
        let seen_by = problem.seen_by.clone();
        let known = joined.entry((problem.kind, problem.subject.clone())).or_insert(problem);
        known.seen_by.extend(seen_by);
        known.seen_by.sort_unstable();
        known.seen_by.dedup();
    }
    let mut problems = joined.into_values().collect();
    keep_first(&mut problems);
    problems
}
