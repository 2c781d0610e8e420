//! Keeps copies of the resources that the plan depends on. While the API server is away, the copies stay as they are.

use std::fmt::Debug;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;

use super::plan::Resources;
use crate::api::{WATCH_RETRY, WATCH_TIMEOUT_S};

/// The watches of the leader.
pub(super) struct Watches {
    services: Watch<Service>,
    slices: Watch<EndpointSlice>,
    nodes: Watch<Node>,
}

impl Watches {
    pub(super) async fn start(client: &Client) -> Self {
        let (services, slices, nodes) = tokio::join!(Watch::start(client), Watch::start(client), Watch::start(client));
        Self { services, slices, nodes }
    }

    /// Returns whether a resource has changed since the last call.
    pub(super) fn take_change(&self) -> bool {
        [self.services.take_change(), self.slices.take_change(), self.nodes.take_change()].contains(&true)
    }

    /// Asks for a round, since the survey has found a change on the Nodes.
    pub(super) fn note_change(&self) {
        self.nodes.has_changed.store(true, Ordering::Relaxed);
    }

    pub(super) fn resources(&self) -> Resources {
        Resources {
            services: self.services.store.state(),
            slices: self.slices.store.state(),
            nodes: self.nodes.store.state(),
        }
    }
}

/// A copy of all resources of a kind. Dropping it ends the watch.
pub(crate) struct Watch<K: Resource<DynamicType = ()> + 'static> {
    pub(crate) store: Store<K>,
    has_changed: Arc<AtomicBool>,
    _task: JoinSet<()>,
}

impl<K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync> Watch<K> {
    /// Returns once the kind was listed to its end. Before that, a missing resource would look deleted.
    pub(crate) async fn start(client: &Client) -> Self {
        let (store, writer) = reflector::store();
        let has_changed = Arc::new(AtomicBool::new(false));
        let mut task = JoinSet::new();
        task.spawn(Self::follow(Api::all(client.clone()), writer, has_changed.clone()));
        store.wait_until_ready().await.expect("the task keeps the writer");
        Self { store, has_changed, _task: task }
    }

    pub(super) fn take_change(&self) -> bool {
        self.has_changed.swap(false, Ordering::Relaxed)
    }

    async fn follow(api: Api<K>, writer: Writer<K>, has_changed: Arc<AtomicBool>) {
        let events = watcher(api, watcher::Config::default().timeout(WATCH_TIMEOUT_S));
        // These fields are a large part of each resource.
        let mut events = pin!(events.modify(|resource| resource.meta_mut().managed_fields = None).reflect(writer));
        let mut has_failed = false;
        while let Some(event) = events.next().await {
            match event {
                // It precedes each attempt to list, also one that fails.
                Ok(watcher::Event::Init) => {}
                Ok(_) => {
                    has_failed = false;
                    has_changed.store(true, Ordering::Relaxed);
                }
                Err(error) => {
                    if !std::mem::replace(&mut has_failed, true) {
                        tracing::warn!(%error, "cannot watch {}: all Services stay as they are", K::plural(&()));
                    }
                    tokio::time::sleep(WATCH_RETRY).await;
                }
            }
        }
    }
}
