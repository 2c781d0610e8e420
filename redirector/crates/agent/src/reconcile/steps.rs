//! The steps of [`reconcile`](super::reconcile) on a real host.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_dataplane::maps::install;
use redirector_ebpf::tables::names::kind;
use redirector_node::ownership::reconciler::Reconciler;
use redirector_policy::state::ClusterState;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::{self, NodeId};
use redirector_types::time::Time;

use super::installer::DataPlane;
use super::{Installed, Node, Parts};
use crate::member::raft_client::ConsensusClient;
use crate::{Agent, vip};

impl Node for Agent {
    fn parts(&mut self) -> &mut Parts {
        &mut self.parts
    }

    fn reconciler(&mut self) -> Option<&mut Reconciler> {
        self.cluster.consensus.as_mut().map(|consensus| &mut consensus.reconciler)
    }

    fn is_waiting(&self) -> bool {
        !self.jobs.is_empty()
    }

    fn committed(&mut self) -> Option<Arc<ClusterState>> {
        self.quiet = None;
        if self.cluster.consensus.as_mut().is_some_and(ConsensusClient::handle_log_loss) {
            self.config.propose_again();
        }
        let state = self.cluster.state();
        if state.is_none() {
            self.publish_node_names(self.config.running.names());
            self.form_cluster_of_one();
        }
        state
    }

    fn use_members(&mut self, state: &ClusterState) -> bool {
        self.publish_node_names(state.all_names());
        self.cluster.connect_members(&self.config.running);
        if state.heartbeat_keys == self.config.saved.heartbeat_keys {
            return false;
        }
        self.config.saved.heartbeat_keys = state.heartbeat_keys;
        if self.config.saved.is_committed {
            self.save();
        }
        true
    }

    fn should_defer(&mut self, state: &Arc<ClusterState>) -> bool {
        let kept_before = self.cluster.keeps_old_slots();
        let alive = self.cluster.liveness.maps.alive();
        let Some(consensus) = &mut self.cluster.consensus else { return false };
        let keeps = consensus.reconciler.should_defer(state, &self.data_plane.desired.slots, &alive, Time::now());
        if keeps && !kept_before {
            tracing::warn!("node was isolated: keeping the current slot table until peers have its flows");
        }
        keeps
    }

    fn has_lost_version(&mut self, state: &ClusterState) -> bool {
        self.config.is_lost(&state.config.content.text)
    }

    fn has_old_additions(&self, state: &ClusterState) -> bool {
        let saved = &self.config.saved;
        // A node that reads the log again must not drop the services that it has got later.
        let is_current = saved.has_committed(state.config.version) && state.managed.revision >= saved.managed.revision;
        is_current && (saved.resolved != state.resolved || saved.managed != state.managed)
    }

    async fn install(&mut self, state: &ClusterState) -> Result<Installed> {
        self.install_committed(state).await
    }

    async fn restore_removed_backends(&mut self, state: &ClusterState) -> bool {
        let Some(consensus) = &self.cluster.consensus else { return false };
        if state.pools.values().all(|pool| pool.removed_backends().next().is_none()) {
            return false;
        }
        let running = self.config.with_resolved();
        let Some(complete) = consensus.reconciler.with_removed_backends(state, &running, &self.data_plane.desired)
        else {
            return false;
        };
        // The maps keep a backend that a configuration loses, so this repeats what the other nodes went through.
        for config in [complete, running.into_owned()] {
            if let Err(error) = self.install_variant(&config, state).await {
                tracing::error!("cannot serve the flows of removed backends: {}", with_causes(&error));
            }
        }
        true
    }

    fn configure_checks(&mut self) -> Result<()> {
        self.cluster.configure(&self.config, &self.data_plane.desired)?;
        self.unchecked_since = None;
        Ok(())
    }

    fn write_slots(&mut self, state: &Arc<ClusterState>, is_complete: bool) -> Result<()> {
        self.update_backends();
        let Some(consensus) = &mut self.cluster.consensus else { return Ok(()) };
        let DataPlane { maps, desired, .. } = &mut self.data_plane;
        let liveness = &self.cluster.liveness.maps;
        let written = consensus.reconciler.apply_state(state, is_complete, desired, maps, liveness);
        written.context("cannot write slots and Maglev entries")?;
        consensus.publish_progress(self.parts.problem().filter(|_| !is_complete));
        self.propose_lost_version();
        Ok(())
    }

    async fn update_interfaces(&mut self) -> bool {
        match self.install_for_changed_interfaces().await {
            Ok(has_changed) => has_changed,
            Err(error) => {
                tracing::error!("cannot use the changed interfaces of this host, will retry: {}", with_causes(&error));
                false
            }
        }
    }

    async fn read_next_hops(&mut self) {
        self.data_plane.read_next_hops().await;
    }

    fn configure_planner(&mut self) {
        self.update_consensus();
    }

    async fn configure_vips(&mut self) {
        self.set_links(vip::links(&self.config.running).await);
        let without_carrier = self.host.links.as_ref().map_or(&[][..], |links| &links.without_carrier);
        self.host.link_watch.configure(&self.config.running, &self.data_plane.desired, without_carrier).await;
        if let Some(vips) = &mut self.vips {
            let committed = self.cluster.followed().map(|state| &**state);
            vips.configure(&self.config.running, committed, self.host.links.as_ref()).await;
            if let Some(links) = &self.host.links {
                vips.announce_on_changed_interfaces(&self.data_plane.desired.host_interfaces, links);
            }
        }
    }

    fn update_peers(&mut self) {
        // Peers must not count on this node before its VIP thread runs.
        if let Some(vips) = &self.vips {
            self.run_tick(vips.announces());
        }
    }

    async fn update_vip_view(&mut self) {
        self.log_events(false);
        if let Some(vips) = &mut self.vips {
            vips.update_withdrawn_routes(
                &self.config.running,
                &self.backends.policy.summary().down_services,
                &self.events.event_log,
            )
            .await;
            let reach = self.host.link_watch.reading().reach;
            vips.update_unserved(&self.config.running, self.backends.policy.is_paused(), reach).await;
        }
        let view = self.view();
        let Some(handle) = self.vips.as_ref().filter(|vips| vips.differs_from_view(&view)).map(vip::Vips::handle)
        else {
            return;
        };
        self.notify_vip_thread(handle);
        if let Some(vips) = &mut self.vips {
            vips.view(view).await;
        }
    }
}

impl Agent {
    /// Lets log lines and commands use these names of nodes.
    fn publish_node_names(&mut self, mut names: BTreeMap<NodeId, String>) {
        let own = &self.config.running.node;
        names.entry(own.id).or_insert_with(|| own.name.clone());
        let DataPlane { maps, desired, .. } = &mut self.data_plane;
        add_former_names(&mut names, &desired.registry.of(kind::NODE));
        if let Err(error) = install::node_names(maps, &mut desired.registry, &names) {
            tracing::error!("cannot write the names of nodes: {}", with_causes(&error));
        }
        node::set_names(&names);
    }
}

/// Keeps the name of a removed node, until another node gets its id or its name. Old events refer to that node, and its
/// agent may still try to connect.
fn add_former_names(names: &mut BTreeMap<NodeId, String>, former: &[(u32, &str)]) {
    for &(id, name) in former {
        if let Ok(id) = u8::try_from(id)
            && names.values().all(|current| current != name)
        {
            names.entry(NodeId(id)).or_insert_with(|| name.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_node_keeps_its_name_until_its_id_or_name_is_reused() {
        let mut names = BTreeMap::from([(NodeId(1), "north".to_owned()), (NodeId(2), "south".to_owned())]);
        add_former_names(&mut names, &[(1, "north"), (2, "east"), (3, "west"), (4, "south")]);
        assert_eq!(names.into_values().collect::<Vec<_>>(), ["north", "south", "west"]);
    }
}
