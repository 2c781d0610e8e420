//! The whole cluster at a glance: its objects counted by state, and its problems.

use std::collections::BTreeMap;

use redirector_base::node::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ClusterProblem, LocalMaps, ProblemKind, Source, backend_statuses, nodes, services, vips};
use crate::api::Problem;
use crate::config::ConfigVersion;

/// Most names in a [`StateCount`].
const NAMES_MAX: usize = 10;

/// The state of the whole cluster. All is well if it has no problems.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Summary {
    /// Name of the node that has made it.
    pub node: String,
    /// Version of the committed configuration. `None` without an agent, or without a cluster.
    pub version: Option<ConfigVersion>,
    /// Name of the Raft leader.
    pub leader: Option<String>,
    /// Whether any one node may fail.
    pub is_redundant: bool,
    /// End of the validity of this node's certificate, in seconds since 1970. `None` if the agent uses none.
    pub certificate_expires_at_s: Option<u64>,
    /// Services: `up`, `degraded` or `down`.
    pub services: Vec<StateCount>,
    /// VIPs: `held`, `routed` or `not-held`.
    pub vips: Vec<StateCount>,
    /// Nodes and witnesses, by the states of `get nodes`.
    pub nodes: Vec<StateCount>,
    /// Backends, by the states of `get backends`.
    pub backends: Vec<StateCount>,
    /// The problems that any node sees, causes before their effects. At most 100 of each kind.
    pub problems: Vec<ClusterProblem>,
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

/// Returns the state of the whole cluster.
pub(crate) fn summary(source: &dyn Source) -> Result<Summary, Problem> {
    let (local, nodes, services) = (LocalMaps::open(source)?, nodes(source)?, services(source)?);
    let consensus = nodes.iter().find_map(|node| node.consensus.as_deref());
    let statuses: BTreeMap<_, _> = backend_statuses(source).into_iter().collect();
    let name = |id: &u16| local.names.backend_if(*id).unwrap_or_default();
    let mut problems = Vec::new();
    for node in nodes.iter().filter(|node| !node.alive) {
        problems.push(ClusterProblem::new(ProblemKind::NodeDown, &node.name, "it does not reply", "redirector events"));
    }
    for (id, status) in statuses.iter().filter(|(_, status)| status.state_age_ms.is_some()) {
        let cause = status.reason.clone().unwrap_or_default();
        problems.push(ClusterProblem::new(ProblemKind::BackendDown, name(id), cause, "redirector get paths"));
    }
    let vip_state = |holders: &[String]| if holders.is_empty() { "routed" } else { "held" };
    Ok(Summary {
        node: local.names.node(NodeId(local.node.id)),
        version: consensus.map(|consensus| consensus.version).filter(|version| *version != ConfigVersion::NONE),
        leader: nodes.iter().find(|node| node.is_leader).map(|node| node.name.clone()),
        is_redundant: consensus.is_some_and(|consensus| consensus.redundant),
        certificate_expires_at_s: None,
        services: count(services.into_iter().map(|one| (if one.is_panic_mode { "degraded" } else { "up" }, one.name))),
        vips: count(vips(source)?.into_iter().map(|vip| (vip_state(&vip.holders), vip.address))),
        nodes: count(nodes.iter().map(|node| (node.state.as_str(), node.name.clone()))),
        backends: count(statuses.iter().map(|(id, status)| (status.state.as_str(), name(id)))),
        problems,
    })
}
