//! Keeps copies of the resources that the plan depends on. While the API server is away, the copies stay as they are.

use std::fmt::Debug;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;

use super::plan::Resources;
use crate::api::WATCH_TIMEOUT_S;

/// Pause after a failed request. Only a few pods watch, so they need no backoff.
const RETRY: Duration = Duration::from_secs(2);

/// Running watches. Dropping the value ends them.
pub(crate) struct Watches {
    services: Store<Service>,
    slices: Store<EndpointSlice>,
    nodes: Store<Node>,
    has_changed: Arc<AtomicBool>,
    _tasks: JoinSet<()>,
}

impl Watches {
    pub(crate) fn start(client: &Client) -> Self {
        let mut tasks = JoinSet::new();
        let has_changed = Arc::new(AtomicBool::new(false));
        Self {
            services: watch(client, &mut tasks, has_changed.clone()),
            slices: watch(client, &mut tasks, has_changed.clone()),
            nodes: watch(client, &mut tasks, has_changed.clone()),
            has_changed,
            _tasks: tasks,
        }
    }

    /// Returns whether each kind was listed to its end. Before that, a missing Service would look deleted.
    pub(crate) fn are_complete(&self) -> bool {
        let lists = [
            self.services.wait_until_ready().now_or_never(),
            self.slices.wait_until_ready().now_or_never(),
            self.nodes.wait_until_ready().now_or_never(),
        ];
        lists.iter().all(|list| matches!(list, Some(Ok(()))))
    }

    /// Returns whether a resource has changed since the last call.
    pub(crate) fn take_change(&self) -> bool {
        self.has_changed.swap(false, Ordering::Relaxed)
    }

    /// Asks for a round, since another input of the plan has changed.
    pub(crate) fn note_change(&self) {
        self.has_changed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn resources(&self) -> Resources {
        Resources { services: self.services.state(), slices: self.slices.state(), nodes: self.nodes.state() }
    }
}

/// Starts to keep a copy of all resources of a kind.
pub(crate) fn watch<K>(client: &Client, tasks: &mut JoinSet<()>, has_changed: Arc<AtomicBool>) -> Store<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let (store, writer) = reflector::store();
    let events = watcher(Api::<K>::all(client.clone()), watcher::Config::default().timeout(WATCH_TIMEOUT_S));
    // These fields are a large part of each resource.
    let events = events.modify(|resource| resource.meta_mut().managed_fields = None).reflect(writer);
    tasks.spawn(async move {
        let mut events = pin!(events);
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
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    });
    store
}
