//! Labels the Nodes that should run an agent. The DaemonSet selects that label, so a spare Node has no privileged pod.
//!
//! Two replicas run without an election. They rank the Nodes alike, and each write names the version of its Node.

mod choose;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{Node, PodSpec};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::time::sleep;

use self::choose::{Demand, Eligible, Stage, choose};
use crate::api::{self, FailureLog};
use crate::controller::Watch;
use crate::events::{Events, Reason, Warning};
use crate::installation::{Installation, Pod};
use crate::lease::{Observer, POLL};
use crate::member::{JOIN_TIMEOUT, Roster, RosterStore};
use crate::node::{self, AGENT_LABEL, EXCLUDE_LABEL};
use crate::selector;

/// Time for which a choice must last before a Node loses the label. `kubectl label --all` changes one Node at a time.
const SETTLING_TIME: Duration = Duration::from_secs(5);

struct Placer {
    nodes: Api<Node>,
    installation: Installation,
    store: RosterStore,
    lease: Observer,
    /// The members and the candidates, and when these last changed.
    stages: BTreeMap<String, Stage>,
    progressed_at: Instant,
    /// The Nodes that should have the label, and since when.
    chosen: BTreeSet<String>,
    chosen_at: Instant,
}

/// Keeps the labels up to date. If that fails, an Event of this pod says why.
pub(crate) async fn run(client: &Client, pod: &Pod) -> Infallible {
    let mut placer = Placer {
        nodes: Api::all(client.clone()),
        installation: Installation::watch(client, pod),
        store: RosterStore::new(client, pod),
        lease: Observer::new(client, pod),
        stages: BTreeMap::new(),
        progressed_at: Instant::now(),
        chosen: BTreeSet::new(),
        chosen_at: Instant::now(),
    };
    let nodes = Watch::<Node>::start(client).await;
    let mut events = Events::new(client);
    let mut failures = FailureLog::default();
    loop {
        let result = placer.place(&nodes.store.state()).await;
        let note = result.as_ref().err().map(|error| format!("{error:#}"));
        let warning = note.map(|note| Warning { object: pod.reference(), reason: Reason::CannotServe, note });
        failures.record(&result.and(events.update(warning.as_slice()).await));
        sleep(POLL).await;
    }
}

/// Removes the label from all Nodes, after an uninstallation.
pub(crate) async fn remove_labels(client: &Client) -> Result<()> {
    let nodes = Api::<Node>::all(client.clone());
    for mut node in nodes.list(&ListParams::default().labels(AGENT_LABEL)).await.context("cannot list the Nodes")? {
        // Another change of the Node is no reason to keep the label.
        node.metadata.resource_version = None;
        write_label(&nodes, &node, None).await?;
    }
    Ok(())
}

impl Placer {
    async fn place(&mut self, nodes: &[Arc<Node>]) -> Result<()> {
        let is_leaderless = self.lease.is_vacant().await?;
        self.store.read().await?;
        let daemon_set = self.installation.template().zip(self.installation.agents());
        let (template, agents) = daemon_set.context("the chart's DaemonSet is missing: `helm upgrade` restores it")?;

        let roster = self.store.roster();
        let allowed = nodes.iter().filter(|node| selector::allows(&template, node));
        // A new cluster may begin in another subnet.
        let reachable = allowed.filter(|node| is_leaderless || is_in_agents_subnet(node, roster));
        let eligible: Vec<Eligible> = reachable.map(|node| describe(node, &template, roster)).collect();

        self.record_progress(&eligible);
        let is_stalled = self.progressed_at.elapsed() >= JOIN_TIMEOUT;
        let chosen = choose(eligible, Demand { agents, is_leaderless, is_stalled });
        if self.chosen != chosen {
            self.chosen = chosen;
            self.chosen_at = Instant::now();
        }

        self.update_labels(nodes).await?;
        ensure!(
            !self.chosen.is_empty(),
            "no ready Node may run an agent: check `nodeSelector`, `affinity` and `tolerations` of the chart"
        );
        Ok(())
    }

    async fn update_labels(&self, nodes: &[Arc<Node>]) -> Result<()> {
        let is_settled = self.chosen_at.elapsed() >= SETTLING_TIME;
        for node in nodes {
            let is_chosen = self.chosen.contains(&node.name_any());
            if is_chosen != node::has_agent_label(node) && (is_chosen || is_settled) {
                tracing::info!(node = node.name_any(), is_chosen, "changing the label {AGENT_LABEL}");
                write_label(&self.nodes, node, is_chosen.then_some("true")).await?;
            }
        }
        Ok(())
    }

    fn record_progress(&mut self, nodes: &[Eligible]) {
        let labelled = nodes.iter().filter(|node| node.stage != Stage::Spare);
        let stages = labelled.map(|node| (node.name.clone(), node.stage)).collect();
        if self.stages != stages {
            self.stages = stages;
            self.progressed_at = Instant::now();
        }
    }
}

fn is_in_agents_subnet(node: &Node, roster: &Roster) -> bool {
    let Some(invitation) = &roster.invitation else { return true };
    // kubelet may report no address while it starts.
    roster.members.contains_key(&node.name_any())
        || node::internal_addresses(node).next().is_some_and(|address| invitation.subnet.contains(&address))
}

fn describe(node: &Node, template: &PodSpec, roster: &Roster) -> Eligible {
    let name = node.name_any();
    let has_joined = roster.members.contains_key(&name) && roster.joining.as_ref() != Some(&name);
    let stage = match (node::has_agent_label(node), has_joined) {
        (true, true) => Stage::Member,
        (true, false) => Stage::Candidate,
        (false, _) => Stage::Spare,
    };
    Eligible {
        name,
        stage,
        is_ready: node::is_ready(node),
        is_cordoned: node::is_cordoned(node),
        is_control_plane: node::is_control_plane(node),
        is_last_resort: is_last_resort(node, template),
    }
}

fn is_last_resort(node: &Node, template: &PodSpec) -> bool {
    match node::taints(node).find(|taint| node::CONTROL_PLANE.contains(&taint.key.as_str())) {
        // A toleration that names the taint asks for agents on the control plane.
        Some(taint) => template.tolerations.iter().flatten().all(|one| one.key.as_ref() != Some(&taint.key)),
        None => node.labels().contains_key(EXCLUDE_LABEL),
    }
}

async fn write_label(nodes: &Api<Node>, node: &Node, value: Option<&str>) -> Result<()> {
    let name = node.name_any();
    let metadata = json!({ "resourceVersion": node.resource_version(), "labels": { AGENT_LABEL: value } });
    let patch = Patch::Merge(json!({ "metadata": metadata }));
    let written = api::request(nodes.patch(&name, &PatchParams::default(), &patch)).await;
    written.map(drop).with_context(|| format!("cannot change the label {AGENT_LABEL} of the Node {name}"))
}
