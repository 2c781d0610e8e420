//! Reports a plan's result to Kubernetes: committed addresses in the status of each Service, and problems as Events.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource as _, ResourceExt as _};
use serde_json::{Value, json};

use super::plan::Plan;
use super::service::{ASSIGNED, full_name, is_assigned, published_addresses};
use crate::agent::Committed;
use crate::events::{Events, Reason, Warning};
use crate::settings::SettingsFault;

/// Time limit for the writes of one round. The next round goes on with the rest, after newer changes of endpoints.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Most requests at a time.
const REQUESTS_MAX: usize = 16;

pub(super) struct Reporter {
    client: Client,
    events: Events,
}

impl Reporter {
    pub(super) fn new(client: &Client) -> Self {
        Self { client: client.clone(), events: Events::new(client) }
    }

    /// Writes all that differs. A failed write holds up no other.
    pub(super) async fn report(&mut self, plan: &Plan, committed: &Committed) -> Result<()> {
        let mut statuses = Vec::new();
        for (name, service) in &plan.services {
            if plan.evicted.contains(name) {
                statuses.push(write_status(&self.client, service, released("Conflict")));
                continue;
            }
            let Some(bundle) = committed.bundles.get(name) else { continue };
            let addresses = bundle.addresses();
            let is_stale = !is_assigned(service) || published_addresses(service) != addresses;
            if is_stale && plan.publishable.get(name) == Some(&addresses) {
                statuses.push(write_status(&self.client, service, assigned(&addresses)));
            }
        }

        let writes = async { write_all(statuses).await.and(self.events.update(&warnings(plan)).await) };
        let result = tokio::time::timeout(TIMEOUT, writes).await;
        result.context("the API server has not accepted all statuses and Events yet")?
    }
}

/// Removes Redirector's addresses from the status of all Services. Their condition keeps them for a new installation.
pub(crate) async fn release_addresses(client: &Client) -> Result<()> {
    let services = Api::<Service>::all(client.clone()).list(&ListParams::default()).await;
    let services = services.context("cannot list the Services")?;
    let own = services.iter().filter(|service| is_assigned(service));
    write_all(own.map(|service| write_status(client, service, released("Uninstalled"))).collect()).await
}

fn warnings(plan: &Plan) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for ((name, reason), note) in &plan.problems {
        warnings.push(Warning { object: plan.services[name].object_ref(&()), reason: *reason, note: note.clone() });
    }
    for (node, cause) in &plan.skipped_nodes {
        let note = format!("it gets no traffic of Services, since {cause}");
        warnings.push(Warning { object: node.object_ref(&()), reason: Reason::Skipped, note });
    }
    if let Some(SettingsFault { config_map: Some(object), note }) = plan.settings_fault.clone() {
        warnings.push(Warning { object, reason: Reason::Refused, note });
    }
    warnings
}

/// Returns the status of a Service with these addresses.
pub(super) fn assigned(addresses: &[IpAddr]) -> Value {
    let ingress: Vec<Value> = addresses.iter().map(|address| json!({ "ip": address })).collect();
    let list: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let condition = json!({
        "type": ASSIGNED,
        "status": "True",
        "reason": "Committed",
        "message": list.join(","),
        "lastTransitionTime": Time(Timestamp::now()),
    });
    json!({ "loadBalancer": { "ingress": ingress }, "conditions": [condition] })
}

/// Returns the status of a Service that has lost its addresses.
fn released(reason: &str) -> Value {
    let condition =
        json!({ "type": ASSIGNED, "status": "False", "reason": reason, "lastTransitionTime": Time(Timestamp::now()) });
    json!({ "loadBalancer": { "ingress": null }, "conditions": [condition] })
}

async fn write_all(writes: Vec<impl Future<Output = Result<()>>>) -> Result<()> {
    let results: Vec<Result<()>> = stream::iter(writes).buffer_unordered(REQUESTS_MAX).collect().await;
    results.into_iter().collect()
}

async fn write_status(client: &Client, service: &Service, status: Value) -> Result<()> {
    let patch = Patch::Strategic(json!({
        // Write only this version: the Service may have been recreated for another balancer.
        "metadata": { "resourceVersion": service.resource_version() },
        "status": status,
    }));
    let api: Api<Service> = Api::namespaced(client.clone(), &service.namespace().unwrap_or_default());
    let written = api.patch_status(&service.name_any(), &PatchParams::default(), &patch).await;
    written.map(drop).with_context(|| format!("cannot write the status of {}", full_name(service)))
}
