//! Records when each Service was last edited, to find a kube-proxy that missed the edit. Kubernetes has no such time.
//!
//! Every pod that may become the leader records it. If the leader's own Node loses the API server, the leader misses
//! the edit too, and its successor needs the time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use tokio::time::sleep;

use crate::agent::Agent;
use crate::controller::service::{full_name, is_load_balancer, is_local, published_addresses, spec};
use crate::controller::{RESYNC, Watch, wait_until};

/// By the full name of the Service.
#[derive(Default)]
pub(crate) struct Edits(RefCell<BTreeMap<String, Version>>);

struct Version {
    service: Arc<Service>,
    edited_at: Option<Timestamp>,
}

impl Edits {
    /// Watches the Services, once this host has an agent. `sockets` is the directory of its socket.
    pub(crate) async fn run(&self, client: &Client, sockets: &Path) -> Infallible {
        while Agent::find(sockets).await.is_err() {
            sleep(RESYNC).await;
        }
        let services = Watch::start(client).await;
        loop {
            wait_until(|| services.take_change()).await;
            self.track(&services.store.state(), Timestamp::now());
        }
    }

    /// Compares the Services with those of the last call.
    pub(crate) fn track(&self, services: &[Arc<Service>], now: Timestamp) {
        let known = self.0.take();
        for service in services.iter().filter(|service| is_load_balancer(service)) {
            let name = full_name(service);
            let edited_at = match known.get(&name) {
                Some(before) if needs_other_rules(&before.service, service) => Some(now),
                Some(before) => before.edited_at,
                None => None,
            };
            self.0.borrow_mut().insert(name, Version { service: Arc::clone(service), edited_at });
        }
    }

    /// Returns when this pod has seen the last edit of a Service.
    pub(crate) fn last_of(&self, service: &Service) -> Option<Timestamp> {
        self.0.borrow().get(&full_name(service))?.edited_at
    }
}

/// Returns whether an edit changes kube-proxy's rules. Other edits do not count: they may cause no sync, so a healthy
/// kube-proxy would seem to have missed them.
fn needs_other_rules(before: &Service, after: &Service) -> bool {
    published_addresses(before) != published_addresses(after)
        || spec(before).ports != spec(after).ports
        || is_local(before) != is_local(after)
        || spec(before).selector != spec(after).selector
        || spec(before).load_balancer_source_ranges != spec(after).load_balancer_source_ranges
}
