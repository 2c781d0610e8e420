//! Writes to Kubernetes what is committed, as the status of each Service, and what is not, as Events.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Service;
use kube::api::{Patch, PatchParams};
use kube::runtime::events::{Event, EventType, Recorder};
use kube::{Api, Client, Resource as _, ResourceExt as _};
use serde_json::json;

use crate::agent::committed::Committed;
use crate::controller::plan::{Problems, Services, published_addresses};

/// Time limit for the writes of one round. The next round goes on with the rest, after newer changes of endpoints.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Most requests at a time.
const REQUESTS_MAX: usize = 16;

/// Time after which an Event is written again. Kubernetes deletes Events after an hour.
const EVENT_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// The API server rejects a longer note.
const NOTE_BYTES_MAX: usize = 1024;

pub(crate) struct Reporter {
    client: Client,
    /// The last Event of each Service that has a problem.
    reported: BTreeMap<String, Reported>,
}

struct Reported {
    problem: String,
    at: Instant,
}

impl Reporter {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, reported: BTreeMap::new() }
    }

    /// Writes all that differs. A failed write holds up no other.
    pub(crate) async fn report(
        &mut self,
        services: &Services,
        committed: &Committed,
        problems: &Problems,
    ) -> Result<()> {
        let writes = async {
            let statuses = self.write_statuses(services, committed).await;
            statuses.and(self.write_events(services, problems).await)
        };
        tokio::time::timeout(TIMEOUT, writes)
            .await
            .context("the API server has not taken all statuses and Events yet")?
    }

    async fn write_statuses(&self, services: &Services, committed: &Committed) -> Result<()> {
        let mut writes = Vec::new();
        for (name, service) in services {
            if let Some(bundle) = committed.bundles.get(name)
                && published_addresses(service) != bundle.vips
            {
                writes.push(self.write_status(name, service, &bundle.vips));
            }
        }
        let results: Vec<Result<()>> = stream::iter(writes).buffer_unordered(REQUESTS_MAX).collect().await;
        results.into_iter().collect()
    }

    async fn write_status(&self, name: &str, service: &Service, addresses: &[IpAddr]) -> Result<()> {
        let ingress: Vec<_> = addresses.iter().map(|address| json!({ "ip": address })).collect();
        let patch = Patch::Merge(json!({
            // By now, the name may belong to a Service of another balancer.
            "metadata": { "resourceVersion": service.resource_version() },
            "status": { "loadBalancer": { "ingress": ingress } },
        }));
        let api: Api<Service> = Api::namespaced(self.client.clone(), &service.namespace().unwrap_or_default());
        let written = api.patch_status(&service.name_any(), &PatchParams::default(), &patch).await;
        written.map(drop).with_context(|| format!("cannot write the status of {name}"))
    }

    async fn write_events(&mut self, services: &Services, problems: &Problems) -> Result<()> {
        self.reported
            .retain(|name, last| problems.get(name) == Some(&last.problem) && last.at.elapsed() < EVENT_INTERVAL);
        let mut result = Ok(());
        for (name, service) in services {
            let Some(problem) = problems.get(name).filter(|_| !self.reported.contains_key(name)) else { continue };
            let event = Event {
                type_: EventType::Warning,
                reason: "Refused".to_owned(),
                note: Some(problem[..problem.floor_char_boundary(NOTE_BYTES_MAX)].to_owned()),
                action: "Serve".to_owned(),
                secondary: None,
            };
            // A used recorder would count another problem as a repetition, and keep the old note.
            let recorder = Recorder::new(self.client.clone(), env!("CARGO_PKG_NAME").into());
            match recorder.publish(&event, &service.object_ref(&())).await {
                Ok(()) => {
                    tracing::warn!(service = name, "refused: {problem}");
                    self.reported.insert(name.clone(), Reported { problem: problem.clone(), at: Instant::now() });
                }
                Err(error) => {
                    result = Err(error).with_context(|| format!("cannot write the Event of {name}: {problem}"))
                }
            }
        }
        result
    }
}
