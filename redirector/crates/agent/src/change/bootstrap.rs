//! Creates a cluster: from this node's configuration, or from a backup.

use std::collections::BTreeMap;

use redirector_cluster::raft::node::BootstrapError;
use redirector_ebpf::tables::names::kind;
use redirector_policy::change::SavedConfig;
use redirector_policy::state::backup::Backup;
use redirector_policy::state::{Content, History};
use redirector_tables::committed;

use super::Proposer;
use crate::error::ApplyError;

impl Proposer<'_> {
    /// Creates a cluster from this node's configuration and slot table. Alive nodes keep their slots. Migrating Maglev
    /// entries become final, since no other node knows about the migration.
    pub(crate) fn bootstrap(
        &self,
    ) -> Result<impl Future<Output = Result<(), BootstrapError>> + Send + use<>, ApplyError> {
        self.cluster.check_messaging()?;
        let SavedConfig { version, is_committed, .. } = self.config.saved;
        // After the loss of all Raft logs, a peer may run a newer configuration, which a bootstrap here would discard.
        let has_lost_raft_log = is_committed && self.cluster.state().is_none();
        let former_peers = if has_lost_raft_log { self.cluster.config_peers(&self.config.running) } else { None };

        let desired = &self.data_plane.desired;
        let sizes = committed::sizes(&self.data_plane.maps, desired)?;
        let name = |id: u16| desired.registry.name(kind::POOL, u32::from(id)).map(str::to_owned);
        let sizes = sizes.into_iter().filter_map(|(id, maglev_entries)| Some((name(id)?, maglev_entries))).collect();

        let consensus = self.cluster.consensus()?;
        let peers = self.cluster.alive_peers();
        let clustered = self.cluster.peers_with_state();
        let bootstrap =
            consensus.bootstrap(&self.config.configured, &self.config.saved, sizes, &peers, &desired.slots, clustered);
        Ok(async move {
            if let Some(former_peers) = former_peers {
                former_peers.check_newest(version).await?;
            }
            bootstrap.await
        })
    }

    /// Creates a cluster from a backup.
    pub(crate) async fn restore(
        &self,
        backup: &Backup,
    ) -> Result<impl Future<Output = Result<(), BootstrapError>> + Send + use<>, ApplyError> {
        self.cluster.check_messaging()?;
        let next = self.config.parse_shared("the backup", &backup.text)?;
        // Fails here if this host cannot run the configuration.
        self.data_plane.compile(&self.config.saved.resolved.add_to(&next), self.config.key).await?;
        let version = backup.version.max(self.config.saved.version).next();
        let restored = SavedConfig {
            version,
            content: Content::of(&next, &backup.text),
            history: History::default(),
            ..self.config.saved.clone()
        };
        let clustered = self.cluster.peers_with_state();
        Ok(self.cluster.consensus()?.bootstrap(&next, &restored, BTreeMap::new(), &[], &[], clustered))
    }
}
