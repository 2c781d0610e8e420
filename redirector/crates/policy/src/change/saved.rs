//! The record of the running configuration, which each member keeps on its disk.

use std::borrow::Cow;

use redirector_config::{Config, ConfigVersion, ManagedObjects, ResolvedBackends};
use serde::{Deserialize, Serialize};

use crate::state::{ClusterState, Content, ContentChange, HeartbeatKeys, History, Origin};

/// The running configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedConfig {
    /// Increases by one with each change.
    pub version: ConfigVersion,
    /// Objects and text of the configuration.
    #[serde(skip)]
    pub content: Content,
    /// The backends from DNS. A node needs them when it starts, also while DNS and the cluster do not respond.
    pub resolved: ResolvedBackends,
    /// The objects of a controller. A node serves them from its start too.
    #[serde(default, skip_serializing_if = "ManagedObjects::is_unused")]
    pub managed: ManagedObjects,
    /// Whether a cluster has committed it. If so, the version is the cluster's.
    pub is_committed: bool,
    /// The committed history up to this content. A node needs it without the cluster to undo an unconfirmed version.
    pub history: History,
    /// The heartbeat keys in use. A node needs them before it has read the cluster's state.
    pub heartbeat_keys: HeartbeatKeys,
    /// Set if this node has reverted an unconfirmed version on its own: the earlier version that `content` is from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned_to: Option<ConfigVersion>,
}

impl SavedConfig {
    /// Returns the record of the committed configuration.
    pub fn of(state: &ClusterState) -> Self {
        Self {
            version: state.config.version,
            content: state.config.content.clone(),
            resolved: state.resolved.clone(),
            managed: state.managed.clone(),
            is_committed: true,
            history: state.history.clone(),
            heartbeat_keys: state.heartbeat_keys,
            returned_to: None,
        }
    }

    /// Returns the record of a node without peers that changes its configuration while its agent is stopped. The next
    /// agent finds that its Raft log lacks this version, and commits it.
    #[must_use]
    pub fn followed_by(mut self, content: Content, origin: Origin) -> Self {
        self.history.push(self.running_version(), ContentChange::between(&content, &self.content), origin);
        let resolved = self.resolved.with_first_addresses(&self.content.objects, &content.objects);
        Self { version: self.version.next(), content, resolved, returned_to: None, ..self }
    }

    /// Returns the version whose content is running.
    pub fn running_version(&self) -> ConfigVersion {
        self.returned_to.unwrap_or(self.version)
    }

    /// Returns this record with the content of the previous version. `None` if the history has none.
    pub fn before(&self) -> Option<Self> {
        let mut history = self.history.clone();
        let (version, content) = history.rewind(&self.content)?;
        Some(Self { content, history, returned_to: Some(version), ..self.clone() })
    }

    /// Returns the content of the running version, or of an earlier one. `None` if the history does not have it.
    pub fn content_of(&self, version: ConfigVersion) -> Option<Content> {
        let mut record = self.clone();
        while record.running_version() > version {
            record = record.before()?;
        }
        (record.running_version() == version).then_some(record.content)
    }

    /// Returns whether `next` has the same committed version, and differs only in managed objects or backends from DNS.
    pub fn differs_by_additions_only(&self, next: &Self) -> bool {
        let has_other_additions = self.resolved != next.resolved || self.managed != next.managed;
        self.has_committed(next.version) && has_other_additions && self.content == next.content
    }

    /// Returns a configuration with the managed objects and the backends from DNS of this record.
    pub fn with_additions<'a>(&self, configured: &'a Config) -> Cow<'a, Config> {
        let config = self.resolved.add_to(configured);
        if self.managed.bundles.is_empty() { config } else { Cow::Owned(self.managed.add_to(config.into_owned())) }
    }

    /// Returns whether it has the content that the cluster has committed as this version.
    pub fn has_committed(&self, version: ConfigVersion) -> bool {
        self.is_committed && self.returned_to.is_none() && self.version == version
    }

    /// Returns whether both result in the same running configuration.
    pub fn has_same_content(&self, other: &Self) -> bool {
        self.content == other.content
            && self.resolved == other.resolved
            && self.managed == other.managed
            && self.history.present.confirm_within == other.history.present.confirm_within
    }
}
