//! Applies committed state to this node: to its maps, its configuration and its files.

mod audit;
pub(crate) mod installer;
pub(crate) mod next_hops;
mod reattach;
pub mod tables;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use installer::DataPlane;
use redirector_base::clock::now;
use redirector_base::event_log::Kind;
use redirector_base::{netlink, node_name};

use super::Agent;
use super::backends::diversions;
use super::change::outcome::{ApplyError, summary};
use super::change::store::SavedConfig;
use super::member::raft_client::ConsensusClient;
use crate::cluster::state::{ClusterState, HeartbeatKeys, SharedConfig};
use crate::config::{self, Config};
use crate::dataplane::desired::{DesiredTables, host_addresses};
use crate::dataplane::maps::peers::LivenessTables as _;
use crate::dataplane::maps::{MapsError, install};

impl Agent {
    /// Applies the committed state to the data plane. Errors are logged, and the next call tries again.
    pub(super) async fn follow(&mut self) {
        self.quiet_since = None;
        if self.cluster.consensus.as_mut().is_some_and(ConsensusClient::notice_loss) {
            self.config.propose_again();
        }
        self.form_cluster_of_one().await;
        let Some(state) = self.cluster.consensus.as_ref().and_then(ConsensusClient::news) else { return };
        let (committed, here) = (state.slots.len(), self.config.in_force.cluster.slots);
        if committed != here as usize {
            tracing::error!(
                committed,
                here,
                "the cluster has another number of slots: set `slots` in [cluster] to the cluster's number, and restart"
            );
            return;
        }
        if let Err(error) = self.use_heartbeat_keys(state.heartbeat_keys).await {
            return tracing::error!("cannot change the heartbeat key, will retry: {error:#}");
        }
        let DataPlane { maps, desired, .. } = &mut self.data_plane;
        if let Err(error) = install::node_names(maps, &mut desired.registry, &state.names) {
            tracing::error!("cannot write the names of nodes: {:#}", anyhow::Error::new(error));
        }
        let keeps_slots = self.should_defer(&state);
        node_name::set(&state.names);
        self.cluster.connect_members(&self.config.in_force);
        let is_complete = self.use_configuration(&state).await;
        if keeps_slots {
            return;
        }
        self.update_backends();
        if let Err(error) = self.apply_slots_and_entries(&state, is_complete) {
            tracing::error!("cannot write slots and Maglev entries, will retry: {:#}", anyhow::Error::new(error));
        }
        self.propose_file();
    }

    /// Uses the committed heartbeat keys from now on, and after a restart.
    async fn use_heartbeat_keys(&mut self, heartbeat_keys: HeartbeatKeys) -> Result<()> {
        let config = &mut self.config;
        if heartbeat_keys == config.saved.heartbeat_keys {
            return Ok(());
        }
        config.saved.heartbeat_keys = heartbeat_keys;
        if config.saved.is_committed
            && let Err(error) = config.writer.commit(&config.saved).await
        {
            tracing::error!(%error, "cannot save the new heartbeat key: a restart would use the old one at first");
        }
        self.cluster.liveness.configure(&config.in_force, &config.heartbeat_keys(), &self.data_plane.desired)
    }

    /// Returns whether to keep the current slot table for now.
    fn should_defer(&mut self, state: &Arc<ClusterState>) -> bool {
        let (kept_before, alive) = (self.cluster.keeps_old_slots(), self.cluster.liveness.maps.alive());
        let Some(consensus) = &mut self.cluster.consensus else { return false };
        let keeps = consensus.reconciler.should_defer(state, &self.data_plane.desired.slots, &alive, now());
        if keeps && !kept_before {
            tracing::warn!("node was isolated: keeping the current slot table until peers have its flows");
        }
        keeps
    }

    /// Puts the committed configuration in force, if it is newer. Returns whether it is in force.
    async fn use_configuration(&mut self, state: &ClusterState) -> bool {
        self.config.check_edited_file(state);
        if self.config.has_uncommitted_file(&state.config.text) {
            return false;
        }
        let is_newer = self.cluster.consensus.as_ref().is_some_and(|consensus| consensus.reconciler.is_newer(state));
        let applied = if is_newer { self.apply_configuration(state).await } else { Ok(()) };
        let SharedConfig { version, text } = &state.config;
        let is_removed = applied.is_err() && !config::text::lists_member(text, self.config.in_force.node.id);
        self.cluster.set_unlisted(is_removed);
        self.config.problem = match applied {
            Ok(()) => None,
            Err(_) if is_removed => Some("the cluster's configuration has no [[member]] for it".to_owned()),
            Err(error) => {
                let problem = format!("{:#}", anyhow::Error::new(error));
                // Logged once, since the node tries again many times per second.
                if self.config.problem.as_ref() != Some(&problem) {
                    tracing::error!(version, "cannot apply the committed state, will retry: {problem}");
                }
                Some(problem)
            }
        };
        self.config.problem.is_none()
    }

    /// Applies a committed configuration.
    async fn apply_configuration(&mut self, state: &ClusterState) -> Result<(), ApplyError> {
        let SharedConfig { version, text } = &state.config;
        let mut saved = self.config.record_of(state);
        if saved.has_same_content(&self.config.saved) {
            // A new cluster starts with the configuration of its first node.
            self.config.writer.commit(&saved).await?;
            self.config.saved = saved;
        } else {
            let next = self.config.config_of(&saved)?;
            // Peers could not reach this node any more, so it would get no further version either.
            host_addresses::check_member(&next, &netlink::interfaces().await?)?;
            let mut desired = self.data_plane.compile(&next, self.config.key).await?;
            // An isolated node may need the new addresses of its peers to reach them again. Its slots wait until then.
            desired.slots = match self.cluster.keeps_old_slots() {
                true => self.data_plane.desired.slots.clone(),
                false => state.slots.iter().map(|slot| (*slot).into()).collect(),
            };
            desired.committed_entries = self.cluster.consensus.as_ref().map(|consensus| {
                let reconciler = &consensus.reconciler;
                let is_same = |id| self.data_plane.desired.pools.get(&id) == desired.pools.get(&id);
                reconciler
                    .maglev_entries(state, &desired, |name, id| !is_same(id) || reconciler.has_changed(state, name))
            });
            saved.file = self.config.digest_of_known_file(&next, text).unwrap_or(saved.file);
            let changes = self.config.changes_to(&next);
            self.put_in_force(next, desired, saved).await?;
            tracing::info!(version, changes = changes.len(), "committed configuration applied");
            let message = format!("version {version} is in force: {}", summary(&changes));
            self.events.event_log.note(Kind::Change, None, message);
            if let Some(file) = self.config.update_file() {
                self.config.saved.file = file;
                self.config.writer.commit(&self.config.saved).await?;
            }
        }
        if let Some(consensus) = &mut self.cluster.consensus {
            consensus.reconciler.set_active_version(*version);
            consensus.configure(&self.config.in_force);
        }
        Ok(())
    }

    /// Computes the tables again if the addresses of this host's interfaces have changed.
    pub(super) async fn update_interfaces(&mut self) {
        let config = &self.config;
        match self.data_plane.changed_interfaces(&config.in_force).await {
            Ok(Some(addresses)) if addresses.is_empty() => tracing::info!("this host's interfaces have changed"),
            Ok(Some(addresses)) => {
                let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
                let addresses = addresses.join(", ");
                tracing::warn!(addresses, "VIPs cover addresses of this host, which gets their packets itself");
            }
            Ok(None) => return,
            Err(error) => return tracing::error!(%error, "cannot read the kernel's list of interfaces"),
        }
        let installed = match self.data_plane.compile(&config.in_force, config.key).await {
            Ok(mut desired) => {
                desired.slots.clone_from(&self.data_plane.desired.slots);
                desired.committed_entries = Some(BTreeMap::new());
                self.put_in_force(self.config.in_force.clone(), desired, self.config.saved.clone()).await
            }
            Err(error) => Err(error),
        };
        if let Err(error) = installed {
            tracing::error!(
                "cannot use the changed interfaces of this host, will retry: {:#}",
                anyhow::Error::new(error)
            );
        }
    }

    /// Saves a configuration, and applies it to all parts of the node.
    pub(super) async fn put_in_force(
        &mut self,
        next: Config,
        mut desired: DesiredTables,
        saved: SavedConfig,
    ) -> Result<(), ApplyError> {
        self.config.writer.commit(&saved).await?;
        let shed_level = self.host.load_shedder.level(&next);
        desired.node.shed_level = shed_level;
        let before = &self.data_plane.desired;
        diversions::carry_over(&mut desired, before, &before.services_on_backup(), now());
        if let Some(state) = self.cluster.state() {
            self.backends.decide(&mut desired, &state);
        }
        self.data_plane.install(desired).await?;
        self.host.load_shedder.was_written(shed_level);
        self.backends.forget();
        (self.config.in_force, self.config.saved) = (next, saved);
        Ok(self.cluster.configure(&self.config, &self.data_plane.desired)?)
    }

    /// Writes the committed slots and Maglev entries to the maps, and tells clients that their change is applied.
    fn apply_slots_and_entries(&mut self, state: &Arc<ClusterState>, is_complete: bool) -> Result<(), MapsError> {
        let Some(consensus) = &mut self.cluster.consensus else { return Ok(()) };
        let (DataPlane { maps, desired, .. }, liveness) = (&mut self.data_plane, &self.cluster.liveness.maps);
        consensus.reconciler.apply_state(state, is_complete, desired, maps, liveness)?;
        consensus.publish_progress(self.config.problem.as_ref());
        Ok(())
    }
}
