//! The whole cluster at a glance: its objects counted by state, and its problems.
//!
//! This view collects the snapshots of all members for [`diagnose`], so it is the same on every node.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use redirector_cluster::groups::GroupStatus;
use redirector_config::ConfigVersion;
use redirector_policy::backend::record::BackendPhase;
use redirector_policy::state::{Drill, DrillResult};
use redirector_status::consensus::{ConsensusStatus, Tolerance};
use redirector_status::diagnosis::{self, Diagnosis, SurveyedBackend, SurveyedNode, SurveyedVip, diagnose};
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_status::service_state::ServiceState;
use redirector_status::snapshot::NodeSnapshot;
use redirector_status::upgrade::UpgradeStatus;
use redirector_status::verdict::Verdict;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::vips::vips_of_this_node;
use super::{
    Backend, Canary, Node, PoolFilter, Service, Source, Vip, backends, canaries, nodes, services, while_asking,
};
use crate::advice;
use crate::api::Problem;

/// Most names in a [`StateCount`].
const NAMES_MAX: usize = 10;

/// Delay before transient problems are checked again: three default heartbeat intervals.
const RECHECK_DELAY: Duration = Duration::from_millis(300);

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
    /// The state of each service, by its name.
    #[serde(default)]
    pub service_states: BTreeMap<String, String>,
    /// The state of each VIP, by its address.
    #[serde(default)]
    pub vip_states: BTreeMap<String, VipState>,
    /// The standby groups, with the roles of their instances.
    pub groups: Vec<GroupStatus>,
    /// The services that have a canary.
    pub canaries: Vec<Canary>,
    /// The last drill.
    pub last_drill: Option<LastDrill>,
    /// The problems that any node sees, causes before their effects. At most 100 of each kind.
    pub problems: Vec<ClusterProblem>,
}

impl Summary {
    pub fn verdict(&self) -> Verdict {
        Verdict::of(&self.node, self.has_agent, self.tolerance, &self.problems)
    }
}

/// A summary with its verdict, as `status` prints it.
#[derive(Debug, Serialize, ToSchema)]
pub struct StatusReport {
    #[serde(flatten)]
    verdict: Verdict,
    #[serde(flatten)]
    summary: Summary,
}

impl From<Summary> for StatusReport {
    fn from(summary: Summary) -> Self {
        Self { verdict: summary.verdict(), summary }
    }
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

/// How the packets to a VIP reach the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct VipState {
    /// `held`, `routed` or `not-held`.
    pub state: String,
    /// The node that answers ARP or neighbour discovery for it.
    pub holder: Option<String>,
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
    for (state, name) in objects {
        by_state.entry(state).or_default().push(name);
    }
    let mut counts = Vec::new();
    for (state, mut names) in by_state {
        let count = names.len();
        names.truncate(NAMES_MAX);
        counts.push(StateCount { state: state.to_owned(), count, names });
    }
    counts.sort_by_key(|one| std::cmp::Reverse(one.count));
    counts
}

/// Returns the state of the whole cluster. Without the agent, it has only what this node's maps show.
pub(crate) fn summary(source: &dyn Source) -> Result<Summary, Problem> {
    let first = survey(source)?.summary;
    if first.problems.is_empty() || !first.problems.iter().all(is_transient) {
        return Ok(first);
    }
    thread::sleep(RECHECK_DELAY);
    Ok(survey(source)?.summary)
}

/// A healthy cluster has these problems for a moment: while a VIP is handed over, or an agent is late or connects.
fn is_transient(problem: &ClusterProblem) -> bool {
    matches!(problem.kind, ProblemKind::NotRedundant | ProblemKind::VipNotHeld | ProblemKind::AgentPortBlocked)
}

/// A summary, and the views that it was made from.
pub(crate) struct Survey {
    pub(crate) summary: Summary,
    pub(crate) nodes: Vec<Node>,
    pub(crate) services: Vec<Service>,
    pub(crate) vips: Vec<Vip>,
    pub(crate) backends: Vec<Backend>,
}

/// Collects the snapshots of all members and this node's views, and diagnoses the cluster's problems from them.
pub(crate) fn survey(source: &dyn Source) -> Result<Survey, Problem> {
    let own = source.status_soon::<NodeSnapshot>();
    let has_agent = own.is_some();
    let (responses, objects) = while_asking(
        || if has_agent { source.ask_peers::<NodeSnapshot>().unwrap_or_default() } else { Vec::new() },
        || {
            Ok::<_, Problem>((
                nodes(source)?,
                services(source)?,
                vips_of_this_node(source)?,
                backends(source, &PoolFilter::ALL)?,
            ))
        },
    );
    let (nodes, services, vips, backends) = objects?;
    let me = nodes.iter().find(|node| node.is_self).map(|node| node.name.clone()).unwrap_or_default();
    let certificate_expires_at_s = own.as_ref().and_then(|own| own.certificate_expires_at_s);
    let consensus = nodes.iter().find_map(|node| node.consensus.as_deref());

    let Diagnosis { mut problems, holders, groups, is_removed } = diagnose(diagnosis::Survey {
        me: me.clone(),
        own,
        peers: responses.into_iter().map(|peer| (peer.name, peer.response.map_err(|why| why.to_string()))).collect(),
        consensus,
        nodes: nodes.iter().map(surveyed_node).collect(),
        vips: vips.iter().filter_map(surveyed_vip).collect(),
        backends: backends.iter().filter_map(surveyed_backend).collect(),
    });
    for problem in &mut problems {
        problem.cause = advice::adapt(&problem.cause);
        problem.next = advice::adapt(&problem.next);
    }
    if is_removed {
        // The maps of a removed node may no longer have its name.
        let node = problems.first().map_or(me, |removal| removal.subject.clone());
        let summary = Summary { node, has_agent, problems, ..Summary::default() };
        return Ok(Survey { summary, nodes, services, vips, backends });
    }

    let cluster = consensus.filter(|consensus| consensus.version != ConfigVersion::NONE);
    let service_states = service_states(&services, &problems);
    let vip_states = vip_states(&vips, &holders);
    let summary = Summary {
        node: me,
        version: cluster.map(|cluster| cluster.version),
        leader: nodes.iter().find(|node| node.is_leader).map(|node| node.name.clone()),
        has_agent,
        tolerance: cluster.map(ConsensusStatus::tolerance),
        upgrade: consensus.map(|consensus| consensus.upgrade.clone()).unwrap_or_default(),
        certificate_expires_at_s,
        services: count(service_states.iter().map(|(name, state)| (state.as_str(), name.clone()))),
        vips: count(vip_states.iter().map(|(address, VipState { state, holder })| match holder {
            Some(holder) => (state.as_str(), format!("{address} by {holder}")),
            None => (state.as_str(), address.clone()),
        })),
        service_states,
        vip_states,
        nodes: count(nodes.iter().map(|node| (node.state.as_str(), node.name.clone()))),
        backends: count(backends.iter().map(|one| (one.state.as_str(), one.full_name()))),
        groups,
        canaries: canaries::join(&services, &backends),
        last_drill: consensus.and_then(LastDrill::of),
        problems,
    };
    Ok(Survey { summary, nodes, services, vips, backends })
}

fn surveyed_node(node: &Node) -> SurveyedNode {
    let Node { address, state, alive, .. } = *node;
    SurveyedNode { name: node.name.clone(), address, state, is_alive: alive, is_witness: node.is_witness() }
}

/// Returns `None` for a prefix.
fn surveyed_vip(vip: &Vip) -> Option<SurveyedVip> {
    Some(SurveyedVip { address: vip.address.parse().ok()?, planned_holders: vip.holders.clone(), is_held: vip.is_held })
}

fn surveyed_backend(backend: &Backend) -> Option<SurveyedBackend> {
    let name = backend.full_name();
    Some(SurveyedBackend { name, address: backend.address?, is_alive: backend.state == BackendPhase::Alive })
}

fn vip_states(vips: &[Vip], holders: &HashMap<IpAddr, String>) -> BTreeMap<String, VipState> {
    let states = vips.iter().filter(|vip| vip.source_of.is_none()).map(|vip| {
        let holder = vip.address.parse().ok().and_then(|address| holders.get(&address)).cloned();
        let state = match holder {
            Some(_) => "held",
            None if vip.holders.is_empty() => "routed",
            None => "not-held",
        };
        (vip.address.clone(), VipState { state: state.to_owned(), holder })
    });
    states.collect()
}

fn service_states(services: &[Service], problems: &[ClusterProblem]) -> BTreeMap<String, String> {
    let states = services.iter().map(|Service { name, is_up, is_panic_mode, .. }| {
        (name.clone(), ServiceState::on_node(*is_up, *is_panic_mode).in_cluster(name, problems).as_str().to_owned())
    });
    states.collect()
}
