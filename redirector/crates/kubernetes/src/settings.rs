//! Watches the address pools and the class. They are in a ConfigMap, since a dead Node would block a rollout.

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference};
use kube::{Api, Client, Resource as _};
use serde::Deserialize;
use tokio::sync::watch;

use crate::api;
use crate::installation::Pod;
use crate::pool::{self, AddressPool};

const KEY: &str = "settings.json";

/// The last valid values of the chart. Without any, Services keep their addresses, and get no new ones.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Settings {
    pub(crate) pools: Vec<AddressPool>,
    /// The `loadBalancerClass` that is served.
    pub(crate) class: String,
    /// Whether Services without a class are served too.
    pub(crate) default_class: bool,
    /// Why the present ConfigMap is not used.
    #[serde(skip)]
    pub(crate) fault: Option<SettingsFault>,
}

#[derive(Clone)]
pub(crate) struct SettingsFault {
    /// `None` if it is deleted.
    pub(crate) config_map: Option<ObjectReference>,
    pub(crate) note: String,
}

impl Settings {
    /// Adopts the values of the ConfigMap, or records why they cannot be used.
    fn update(&mut self, config_map: Option<&ConfigMap>) {
        match Self::parse(config_map) {
            Ok(settings) => *self = settings,
            Err(error) => {
                let note = format!("the pools and the class of the chart are not applied: {error:#}");
                self.fault = Some(SettingsFault { config_map: config_map.map(|map| map.object_ref(&())), note });
            }
        }
    }

    fn parse(config_map: Option<&ConfigMap>) -> Result<Self> {
        let json = config_map.and_then(|map| map.data.as_ref()?.get(KEY));
        let settings: Self =
            serde_json::from_str(json.context("its ConfigMap is deleted: `helm upgrade` restores it")?)?;
        pool::check(&settings.pools)?;
        Ok(settings)
    }
}

/// A running watch of the ConfigMap.
#[derive(Clone)]
pub(crate) struct SettingsWatch(watch::Receiver<Option<Settings>>);

impl SettingsWatch {
    pub(crate) fn start(client: &Client, pod: &Pod) -> Self {
        let (sender, receiver) = watch::channel(None::<Settings>);
        let config_maps = Api::namespaced(client.clone(), &pod.namespace);
        tokio::spawn(api::follow(config_maps, pod.release.clone(), move |config_map| {
            sender.send_modify(|settings| settings.get_or_insert_default().update(config_map.as_ref()));
        }));
        Self(receiver)
    }

    /// Returns whether the API server has responded once.
    pub(crate) fn is_complete(&self) -> bool {
        self.0.borrow().is_some()
    }

    pub(crate) fn current(&self) -> Settings {
        self.0.borrow().clone().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn config_map(ranges: &[&str]) -> Option<ConfigMap> {
        let pools: Vec<_> = ranges.iter().map(|range| json!({ "name": range, "addresses": [range] })).collect();
        let settings = json!({ "class": "redirector", "defaultClass": false, "pools": pools });
        from_value(json!({ "data": { KEY: settings.to_string() } })).unwrap()
    }

    #[test]
    fn last_valid_pools_outlive_a_mistake_and_a_deletion() {
        let mut settings = Settings::default();
        for (wrong, reason) in [
            (config_map(&["192.0.2.9-192.0.2.1"]), "not a range"),
            (config_map(&["192.0.2.0/24", "192.0.2.7"]), "overlaps"),
            (None, "deleted"),
        ] {
            settings.update(config_map(&["192.0.2.10"]).as_ref());
            assert!(settings.fault.is_none());
            settings.update(wrong.as_ref());
            assert!(settings.fault.as_ref().unwrap().note.contains(reason), "{reason}");
            assert_eq!(settings.pools[0].name, "192.0.2.10");
        }
    }
}
