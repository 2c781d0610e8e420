//! The content of a configuration version, and the change from one content to another.

use std::sync::Arc;

use redirector_config::{Config, Diagnostics, ObjectChanges, Objects, ParsedText, with_members};
use serde::{Deserialize, Serialize};

use super::TextChange;

/// About how many bytes an object or backend needs as JSON.
const OBJECT_BYTES: usize = 200;

/// One version of the shared configuration, both parsed and as text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Content {
    /// The objects that nodes apply.
    pub objects: Arc<Objects>,
    /// The source of the objects with its comments, as TOML. Operators read and edit it.
    pub text: Arc<str>,
}

impl Content {
    /// Returns a content with this text and no objects.
    pub fn of_text(text: &str) -> Self {
        Self { objects: Arc::default(), text: text.into() }
    }

    /// Returns the shared part of a configuration. `text` has its shared tables, and may leave the members out.
    pub fn of(config: &Config, text: &str) -> Self {
        Self { objects: Arc::new(Objects::of(config)), text: with_members(text, config).into() }
    }

    /// Returns its text, with its services and pools.
    pub fn parsed(&self) -> ParsedText<'_> {
        ParsedText { text: &self.text, objects: self.objects.named() }
    }

    /// Returns the configuration of a node whose other tables are those of `own`. Errors call the content `name`.
    pub fn for_node(&self, own: &Config, name: &str) -> Result<Config, Diagnostics> {
        self.objects.for_node(own, name, &self.text)
    }
}

/// How one content becomes another. The log and the history store these, since a large site has many megabytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContentChange {
    objects: ObjectChanges,
    text: TextChange,
}

impl ContentChange {
    /// Returns the change that replaces any content by `new`.
    pub fn whole(new: &Content) -> Self {
        Self { objects: ObjectChanges::Whole(new.objects.clone()), text: TextChange::Whole(new.text.to_string()) }
    }

    /// Returns the change from `old` to `new`. It has only what differs.
    pub fn between(old: &Content, new: &Content) -> Self {
        let objects = ObjectChanges::between(&old.objects, &new.objects);
        Self { objects, text: TextChange::between(&old.text, &new.text) }
    }

    /// Returns the new content, and the change that leads back to `old`. `None` if the change does not apply to `old`.
    pub fn apply(&self, old: &Content) -> Option<(Content, Self)> {
        let objects = self.objects.apply(&old.objects)?;
        let (text, undo) = self.text.apply(&old.text)?;
        let undo = Self { objects: ObjectChanges::between(&objects, &old.objects), text: undo };
        Some((Content { objects, text: text.into() }, undo))
    }

    /// Returns about how many bytes it needs on disk.
    pub(super) fn bytes(&self) -> usize {
        self.objects.count() * OBJECT_BYTES + self.text.bytes()
    }
}

#[cfg(test)]
impl Content {
    /// Returns a content with any text, and pools with these weights. A backend of weight 0 drains.
    pub(crate) fn sample(text: &str, pools: std::collections::BTreeMap<String, super::PoolWeights>) -> Self {
        use redirector_config::{BackendConfig, BackendState, Mode, PoolConfig};

        let address = [10, 0, 0, 1].into();
        let pools = pools.into_iter().map(|(name, weights)| PoolConfig {
            name,
            mode: Mode::L2,
            min_migration_time: None,
            udp_migration_time: std::time::Duration::ZERO,
            health: Default::default(),
            probe: None,
            backup: None,
            one_active: false,
            group: None,
            dns: None,
            resolver: None,
            backends: weights
                .0
                .into_iter()
                .map(|(name, weight)| BackendConfig {
                    weight: weight.max(1),
                    state: if weight == 0 { BackendState::Draining } else { BackendState::Active },
                    ..BackendConfig::new(name, address)
                })
                .collect(),
        });
        let pools = pools.map(Arc::new).collect();
        Self { objects: Arc::new(Objects::of_pools(pools)), text: text.into() }
    }
}
