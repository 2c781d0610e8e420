//! Helpers for the API server: timeouts, watching one object, and logging repeated errors once.

use std::fmt::Debug;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::StreamExt as _;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;

/// Time limit for a small request. The client's own limit is almost five minutes.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Duration of one watch request. If the API server's host dies, a watch notices that only at this timeout.
pub(crate) const WATCH_TIMEOUT_S: u32 = 30;

/// Pause after a failed watch request. Few pods list whole kinds, so it needs no backoff.
pub(crate) const WATCH_RETRY: Duration = Duration::from_secs(2);

/// Waits for the response to a request, for a limited time.
pub(crate) async fn request<T>(response: impl Future<Output = kube::Result<T>>) -> Result<T> {
    match tokio::time::timeout(TIMEOUT, response).await.context("the API server does not respond")? {
        // The whole error repeats this message three times.
        Err(kube::Error::Api(status)) => bail!("{}", status.message),
        result => Ok(result?),
    }
}

/// Watches one object, and passes on each of its states. It is `None` while the object does not exist.
pub(crate) async fn follow<K>(api: Api<K>, name: String, publish: impl Fn(Option<K>))
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let config = watcher::Config::default().fields(&format!("metadata.name={name}")).timeout(WATCH_TIMEOUT_S);
    let mut events = pin!(watcher(api, config));
    let mut listed = None;
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => listed = None,
            Ok(Event::InitApply(object)) => listed = Some(object),
            Ok(Event::InitDone) => publish(listed.take()),
            Ok(Event::Apply(object)) => publish(Some(object)),
            Ok(Event::Delete(_)) => publish(None),
            // The election logs failures of the API server.
            Err(_) => tokio::time::sleep(WATCH_RETRY).await,
        }
    }
}

/// Logs the error of a repeated operation once.
#[derive(Default)]
pub(crate) struct FailureLog {
    last: Option<String>,
}

impl FailureLog {
    pub(crate) fn record<T>(&mut self, result: &Result<T>) {
        let error = result.as_ref().err().map(|error| format!("{error:#}"));
        if error != self.last
            && let Some(error) = &error
        {
            tracing::warn!("will retry: {error}");
        }
        self.last = error;
    }

    /// Returns the error of the last attempt.
    pub(crate) fn last(&self) -> Option<&str> {
        self.last.as_deref()
    }
}
