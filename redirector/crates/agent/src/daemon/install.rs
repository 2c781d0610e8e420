//! Applies a configuration. The slow steps run in the background, so that the agent keeps ticking.
//!
//! ```text
//! read, compile ─► job: write to disk, load new programs, resolve new next hops ─► write the maps
//! ```
//!
//! Requests and other changes of the tables wait for the job. Failover does not.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use anyhow::Result;
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_base::netlink;
use redirector_cluster::raft::commands;
use redirector_cluster::raft::node::BootstrapError;
use redirector_config::Config;
use redirector_dataplane::host_addresses;
use redirector_dataplane::network::next_hops;
use redirector_node::{Input, Installed};
use redirector_policy::change::SavedConfig;
use redirector_policy::event::Event;
use redirector_policy::state::ClusterState;
use redirector_policy::summary::summary;
use redirector_tables::desired::{DesiredTables, NextHop};
use redirector_types::time::Time;
use tokio::task::JoinError;
use tokio::time::timeout;

use super::Agent;
use crate::config::active::ActiveConfig;
use crate::config::changes;
use crate::error::ApplyError;

/// How long the agent waits for the first write to the Raft log.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a background job.
pub(super) enum Finished {
    /// The attempt to create a cluster of one has ended.
    Bootstrap,
    /// The running configuration was written to disk again.
    Saved(io::Result<()>),
    /// A committed configuration is ready for the maps.
    Committed(Box<Prepared>),
    /// The configuration to which this node reverts by itself is ready for the maps.
    Reverted(Box<Prepared>),
}

/// A configuration after the slow steps.
pub(super) struct Prepared {
    saved: SavedConfig,
    /// `None` if the maps have its content already.
    compiled: Option<Compiled>,
    /// The new next hops that the agent must refresh itself, or why a step has failed.
    result: Result<Vec<NextHop>, ApplyError>,
}

/// A configuration with its tables.
struct Compiled {
    config: Config,
    desired: DesiredTables,
    /// Change count of the id registry when the tables were computed. Another count means that they are stale.
    registry: u64,
}

impl Agent {
    /// Returns the committed configuration for this node, and its record for the disk. The configuration is `None` if
    /// it is already running, as on the node that has bootstrapped the cluster.
    fn read_committed(&self, state: &ClusterState) -> Result<(Option<Config>, SavedConfig), ApplyError> {
        let saved = SavedConfig::of(state);
        if saved.has_same_content(&self.config.saved) {
            return Ok((None, saved));
        }
        Ok((Some(self.config.config_of(&saved)?), saved))
    }

    /// Logs an event if the committed objects differ from the committed text, which is all that operators see. Nodes
    /// never propose such a version, but a compromised witness could commit one while it is the leader.
    fn compare_with_text(&self, next: &Config, saved: &SavedConfig) {
        if self.config.running.witnesses.is_empty() || self.config.saved.differs_by_additions_only(saved) {
            return;
        }
        let next = next.clone();
        let text = saved.content.text.clone();
        let version = saved.version;
        let event_log = self.event_log.clone();
        // A large text takes a second to parse.
        tokio::task::spawn_blocking(move || {
            if let Some(hidden) = changes_missing_from_text(&text, &next) {
                event_log.record(Event::TextDiffers { version, changes: hidden });
            }
        });
    }

    /// Advances the installation of the committed configuration: starts the slow work, or uses its result.
    pub(super) async fn install_committed(&mut self, state: &ClusterState) -> Result<Installed> {
        // A newer version, DNS answer or managed object may have been committed while the job ran.
        let is_current = |saved: &SavedConfig| {
            saved.version == state.config.version && saved.resolved == state.resolved && saved.managed == state.managed
        };
        let prepared = self.prepared.take().filter(|prepared| is_current(&prepared.saved));
        let installed = match prepared {
            Some(prepared) => self.finish_committed(*prepared, state).await,
            None => self.begin_committed(state).await.map(|()| Installed::Later),
        };
        Ok(installed?)
    }

    async fn begin_committed(&mut self, state: &ClusterState) -> Result<(), ApplyError> {
        let (next, saved) = self.read_committed(state)?;
        if let Some(next) = &next {
            // Reject a member address that this host lacks: peers could no longer reach it to deliver a correction.
            host_addresses::check_member(next, &netlink::interfaces().await?)?;
        }
        self.prepare(next, saved, Finished::Committed).await
    }

    async fn finish_committed(&mut self, prepared: Prepared, state: &ClusterState) -> Result<Installed, ApplyError> {
        let Prepared { saved, compiled, result } = prepared;
        let refreshed = result?;
        let version = saved.version;
        debug_assert_eq!(version, state.config.version, "slots and Maglev entries must be those of this version");
        let Some(compiled) = compiled else {
            self.config.saved = saved;
            return Ok(Installed::Unchanged);
        };
        let (next, mut desired) = self.current_tables(compiled, &saved).await?;
        self.cluster.node.reconciler().add_committed(state, &self.data_plane.desired, &mut desired);
        let event = change_event(&self.config, &next, &saved);
        self.compare_with_text(&next, &saved);
        self.activate_config(next, desired, saved, refreshed).await?;
        tracing::info!(%version, "committed configuration applied");
        self.event_log.record(event);
        self.config.is_provisional = false;
        self.config.check_files();
        self.config.note_members();
        Ok(Installed::Changed)
    }

    /// Writes the tables of a variant of the running configuration to the maps, and nothing to disk.
    pub(super) async fn install_variant(&mut self, config: &Config, state: &ClusterState) -> Result<(), ApplyError> {
        let mut desired = self.data_plane.compile(config, self.config.key).await?;
        self.cluster.node.reconciler().add_committed(state, &self.data_plane.desired, &mut desired);
        self.replace_tables(desired).await
    }

    /// Writes other tables to the maps, while the running configuration stays.
    async fn replace_tables(&mut self, desired: DesiredTables) -> Result<(), ApplyError> {
        let hops = next_hops::added(&self.data_plane.desired.neighbours, &desired.neighbours);
        let refreshed = next_hops::add_managed(hops.iter()).await;
        self.activate_config(self.config.configured.clone(), desired, self.config.saved.clone(), refreshed).await
    }

    /// Starts to apply an earlier configuration on this node alone.
    pub(super) async fn begin_local_revert(&mut self, saved: SavedConfig) -> Result<(), ApplyError> {
        let next = self.config.config_of(&saved)?;
        self.prepare(Some(next), saved, Finished::Reverted).await
    }

    async fn finish_local_revert(&mut self, prepared: Prepared) -> Result<(), ApplyError> {
        let Prepared { saved, compiled, result } = prepared;
        let (refreshed, Some(compiled)) = (result?, compiled) else { return Ok(()) };
        let (next, mut desired) = self.current_tables(compiled, &saved).await?;
        self.cluster.handle(Input::Reverted(saved.version));
        self.cluster.node.reconciler().add_reverted(&self.data_plane.desired, &mut desired);
        self.activate_config(next, desired, saved, refreshed).await?;
        self.cluster.handle(Input::TablesChanged);
        self.cluster.handle(Input::AddressesStale);
        self.event_log.record(Event::RevertedLocally);
        Ok(())
    }

    /// Computes the tables of a configuration, and starts its slow steps. It goes to disk before the maps get it, so that
    /// a restart never returns to an older one.
    async fn prepare(
        &mut self,
        next: Option<Config>,
        saved: SavedConfig,
        finished: fn(Box<Prepared>) -> Finished,
    ) -> Result<(), ApplyError> {
        debug_assert!(!self.is_busy(), "two jobs could write their records to disk in the wrong order");
        let mut compiled = None;
        let mut hops = Vec::new();
        let mut programs = None;
        if let Some(config) = next {
            let desired = self.data_plane.compile(&saved.with_additions(&config), self.config.key).await?;
            hops = next_hops::added(&self.data_plane.desired.neighbours, &desired.neighbours);
            programs = Some(self.data_plane.new_programs(&desired));
            compiled = Some(Compiled { config, desired, registry: self.data_plane.desired.registry.changes() });
        }
        let written = self.config.writer.commit(&saved);
        let steps = async move {
            written.await?;
            if let Some(programs) = programs {
                programs.load().await?;
            }
            Ok(next_hops::resolve(&hops).await)
        };
        self.jobs.spawn(async move { finished(Box::new(Prepared { saved, compiled, result: steps.await })) });
        Ok(())
    }

    /// Returns a configuration with its tables. Computes them again if ids were released during the slow steps.
    async fn current_tables(
        &self,
        compiled: Compiled,
        saved: &SavedConfig,
    ) -> Result<(Config, DesiredTables), ApplyError> {
        let Compiled { config, mut desired, registry } = compiled;
        if registry != self.data_plane.desired.registry.changes() {
            desired = self.data_plane.compile(&saved.with_additions(&config), self.config.key).await?;
        }
        Ok((config, desired))
    }

    /// Writes the running configuration to disk again, in the background.
    pub(super) fn save(&mut self) {
        // This write replaces a prepared configuration on disk.
        self.prepared = None;
        let written = self.config.writer.commit(&self.config.saved);
        self.jobs.spawn(async move { Finished::Saved(written.await) });
    }

    /// Starts to make a node without peers a cluster of one.
    pub(super) fn form_cluster_of_one(&mut self) {
        if !commands::is_alone(&self.config.running) {
            return;
        }
        let Ok(bootstrap) = self.proposer().bootstrap() else { return };
        self.jobs.spawn(async move {
            match timeout(BOOTSTRAP_TIMEOUT, bootstrap).await {
                Ok(Ok(()) | Err(BootstrapError::Begun)) => {}
                Ok(Err(error)) => {
                    tracing::error!(
                        "cannot bootstrap Raft, so failed backends are not ejected yet; will retry: {}",
                        with_causes(&error)
                    );
                }
                Err(_) => tracing::error!(
                    "cannot bootstrap Raft, so failed backends are not ejected yet: disk write timed out"
                ),
            }
            Finished::Bootstrap
        });
    }

    /// Handles the result of slow work, and resumes the steps that have waited for it.
    pub(super) async fn finish_job(&mut self, finished: Result<Finished, JoinError>) {
        match finished {
            // Jobs are never aborted, so this one has panicked.
            Err(error) => std::panic::resume_unwind(error.into_panic()),
            // The next attempt waits for the repair timer.
            Ok(Finished::Bootstrap) if self.cluster.state().is_none() => return,
            Ok(Finished::Bootstrap) => {}
            Ok(Finished::Saved(result)) => {
                if let (Err(error), false) = (&result, self.is_unsaved) {
                    tracing::error!(%error, "cannot save the running configuration, will retry");
                }
                self.is_unsaved = result.is_err();
            }
            Ok(Finished::Committed(prepared)) => self.prepared = Some(prepared),
            Ok(Finished::Reverted(prepared)) => {
                if let Err(error) = self.finish_local_revert(*prepared).await {
                    tracing::error!("cannot apply the previous version: {}", with_causes(&error));
                }
            }
        }
        self.cluster.handle(Input::JobFinished);
    }

    /// Computes the tables again if this host's addresses or routes have changed. Returns whether they have.
    pub(super) async fn install_for_changed_interfaces(&mut self) -> Result<bool, ApplyError> {
        let Some(addresses) = self.data_plane.changed_interfaces(&self.config.running).await? else {
            return Ok(false);
        };
        if addresses.is_empty() {
            tracing::info!("interfaces or routes changed, recomputing the tables");
        } else {
            let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
            let addresses = addresses.join(", ");
            tracing::warn!(addresses, "VIP overlaps a local address: its packets go to the kernel");
        }
        let mut desired = self.data_plane.compile(&self.config.with_resolved(), self.config.key).await?;
        desired.slots.clone_from(&self.data_plane.desired.slots);
        desired.committed_entries = Some(BTreeMap::new());
        self.replace_tables(desired).await?;
        if self.data_plane.attach_new_interfaces(&self.event_log).await? {
            // Read the carriers again: their netlink events arrived before the tables had the new ifindexes.
            self.read_interfaces().await;
        }
        self.cluster.handle(Input::AddressesStale);
        Ok(true)
    }

    /// Writes a saved configuration to the maps. The health checks must be reconfigured afterwards. `refreshed` are the
    /// new next hops that the agent must keep resolved, since the kernel does not.
    async fn activate_config(
        &mut self,
        next: Config,
        mut desired: DesiredTables,
        saved: SavedConfig,
        refreshed: Vec<NextHop>,
    ) -> Result<(), ApplyError> {
        let committed = self.cluster.state();
        self.cluster.node.prepare_tables(&self.data_plane.desired, &mut desired, committed.as_deref(), Time::now());
        self.data_plane.install(desired, refreshed).await?;
        self.unchecked_since.get_or_insert(self.config.saved.running_version());
        self.config.set_running(next, saved);
        Ok(())
    }
}

/// Describes what a configuration has that its text does not say.
fn changes_missing_from_text(text: &str, config: &Config) -> Option<String> {
    let Ok(mut shown) = redirector_config::merge("the text", text, config) else {
        return Some("the text is invalid".to_owned());
    };
    // The proposing node derived `advertise` from its own subnets, so that is no real difference.
    shown.decide_advertise(&[], &config.vips);
    shown.confirm_within = config.confirm_within;
    let changes = changes(&shown, config);
    (!changes.is_empty()).then(|| summary(&changes))
}

/// Describes the change from the running configuration to `next`, whose record is `saved`.
fn change_event(config: &ActiveConfig, next: &Config, saved: &SavedConfig) -> Event {
    if !config.saved.differs_by_additions_only(saved) {
        return Event::VersionApplied { version: saved.version, changes: summary(&config.changes_to(next)) };
    }
    let changes = summary(&changes(&config.with_resolved(), &saved.with_additions(next)));
    if saved.managed == config.saved.managed {
        Event::DnsChanged { changes }
    } else {
        Event::ManagedObjectsChanged { changes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_that_the_text_lacks_is_named() {
        let vip = "[[vip]]\naddress = '192.0.2.1'\n";
        let text = format!("[[interface]]\nname = 'eth0'\n{vip}advertise = 'arp'");
        let config = redirector_config::parse("node.toml", &text).unwrap();
        assert_eq!(changes_missing_from_text(vip, &config), None);
        assert!(changes_missing_from_text("# nothing", &config).unwrap().contains("192.0.2.1"));
    }
}
