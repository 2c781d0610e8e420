//! Serves the Kubernetes controller, whose [objects](redirector_config::ManagedObjects) are committed apart from the
//! operator's configuration.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_cluster::raft::driver::ProposeError;
use redirector_config::{Bundle, BundleChanges, Config, Prefix};
use redirector_dataplane::host_addresses::{decide_advertise, subnets};
use redirector_policy::state::{ClusterState, Command, CommandError};
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_tables::desired::DesiredTables;
use redirector_types::node::{self, NodeId};
use redirector_types::time::Time;

use super::Proposer;
use crate::config::active::ActiveConfig;
use crate::error::ApplyError;
use crate::member::RESPONDING;
use crate::member::outcome::PendingChange;
use crate::request::managed::{BundleView, ManagedChange, ManagedRevision, ManagedView};

/// Time without a heartbeat after which a controller counts as missing. The restart of a pod takes less.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(15);

impl Proposer<'_> {
    pub(crate) fn managed_revision(&self) -> ManagedRevision {
        ManagedRevision {
            revision: self.cluster.state().map_or(0, |state| state.managed.revision),
            version: self.config.saved.running_version(),
            has_quorum: self.cluster.has_quorum() && self.cluster.check_membership().is_ok(),
        }
    }

    pub(crate) fn managed_view(&self) -> ManagedView {
        let state = self.cluster.state().unwrap_or_default();
        let view = |bundle: &Bundle| {
            let pools = bundle.pools.iter().filter_map(|pool| state.pools.get(&pool.name));
            BundleView {
                text: bundle.text.clone(),
                joining: pools.clone().flat_map(|pool| pool.joining.clone()).collect(),
                down: pools.flat_map(|pool| pool.down.clone()).collect(),
            }
        };
        let peers = self.cluster.peer_versions.last_known().values();
        let of_peers = peers.flat_map(|peer| peer.addresses.iter().copied().map(Prefix::from));
        let reserved =
            self.config.configured.used_addresses().chain(own_addresses(&self.data_plane.desired)).chain(of_peers);
        let subnets = subnets(&self.config.running).into_iter().map(|(_, subnet)| subnet).filter(has_neighbours);
        ManagedView {
            revision: state.managed.revision,
            bundles: state.managed.bundles.iter().map(|(name, bundle)| (name.clone(), view(bundle))).collect(),
            reserved: reserved.map(|prefix| prefix.to_string()).collect(),
            subnets: subnets.map(|subnet| subnet.to_string()).collect(),
            late_nodes: self.late_nodes(&state).into_iter().map(node::name).collect(),
            ejected: self.ejected_backends(),
        }
    }

    fn ejected_backends(&self) -> Vec<String> {
        let checks = &self.cluster.node.backends().checks;
        let ids = checks.ejected.keys().chain(checks.ejected_by_peers.keys());
        let backends = ids.filter_map(|id| self.data_plane.desired.catalog.backends.get(id));
        backends.map(|backend| backend.name.to_string()).collect()
    }

    /// Returns the nodes that own slots, and may lack a committed VIP or have not reported their addresses.
    fn late_nodes(&self, state: &ClusterState) -> Vec<NodeId> {
        let liveness = self.cluster.node.controller();
        let reports = self.cluster.peer_versions.last_known();
        let mut late: Vec<NodeId> = liveness.peers_in(&RESPONDING).collect();
        late.retain(|peer| !(liveness.is_up_to_date(*peer) && reports.contains_key(peer)));
        if self.config.saved.managed.revision != state.managed.revision {
            late.push(self.config.running.node.id);
        }
        late.retain(|node| !state.owns_nothing(*node));
        late
    }

    /// Checks a controller's change on this node, and prepares its proposal.
    pub(crate) async fn manage(&self, change: ManagedChange) -> Result<PendingChange, ApplyError> {
        self.cluster.check_membership()?;
        let state = self.cluster.state().ok_or(ApplyError::NoCluster)?;
        let version = state.config.version;
        if change.expect != state.managed.revision || !self.config.saved.has_committed(version) {
            return Err(ProposeError::Rejected(CommandError::Revision { present: version }).into());
        }

        let mut bundles = BundleChanges::new();
        for (name, text) in change.bundles {
            bundles.insert(name, text.as_deref().map(Bundle::parse).transpose()?.map(Arc::new));
        }
        self.decide_advertise_in(&mut bundles);
        let programs = self.check_host(&state.managed.changed(&bundles).check(&self.config.configured)?).await?;

        let command = Command::SetManagedObjects { version, revision: change.expect, bundles };
        let change = PendingChange::of(self.cluster.consensus()?.proposal(Some(command)), "managed objects".to_owned());
        Ok(PendingChange { programs: Some(programs), ..change })
    }

    /// Decides how the VIPs without `advertise` are reached. It reads the host's addresses once for all bundles.
    fn decide_advertise_in(&self, bundles: &mut BundleChanges) {
        let vips = bundles.values().flatten().flat_map(|bundle| bundle.vips.clone()).collect();
        let mut site = Config { vips, ..self.config.configured.clone() };
        decide_advertise(&mut site, &self.config.running.vips);
        let vips = bundles.values_mut().flatten().flat_map(|bundle| &mut Arc::make_mut(bundle).vips);
        for (vip, decided) in vips.zip(site.vips) {
            *vip = decided;
        }
    }
}

/// Returns whether backends or VIPs can be in a subnet.
fn has_neighbours(subnet: &Prefix) -> bool {
    !subnet.is_single() && !matches!(subnet.address(), IpAddr::V6(address) if address.is_unicast_link_local())
}

fn own_addresses(desired: &DesiredTables) -> impl Iterator<Item = Prefix> {
    let interfaces = desired.host_interfaces.values();
    interfaces.flat_map(|interface| interface.addresses.iter().copied().map(Prefix::from))
}

/// Returns a problem if this node has managed objects, and no controller that could update them.
pub(crate) fn controller_problem(config: &ActiveConfig, controller_seen_at: Time) -> Option<ClusterProblem> {
    if config.saved.managed.bundles.is_empty() || controller_seen_at.elapsed() < CONTROLLER_TIMEOUT {
        return None;
    }
    let cause = "its controller does not run, or cannot reach the API server: Services change only while another \
                     node has a working one";
    let next = "kubectl get pods -A -o wide -l app.kubernetes.io/name=redirector";
    Some(ClusterProblem::new(ProblemKind::ControllerMissing, &config.running.node.name, cause, next))
}
