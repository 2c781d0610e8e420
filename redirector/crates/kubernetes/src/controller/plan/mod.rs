//! Decides what the cluster should serve. It does no I/O and remembers nothing.

mod addresses;
mod bundle;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use addresses::Allocator;
use bundle::Workers;
use k8s_openapi::api::core::v1::{Node, Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt as _;

use crate::agent::committed::Committed;
use crate::range::AddressRange;

/// Name of the pool that all Services with policy `Cluster` share, and of its bundle.
pub(crate) const WORKERS: &str = "kubernetes-workers";

/// A Node with this label gets no traffic.
pub(crate) const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Services by `NAMESPACE/NAME`, which is also the name of their bundle.
pub(crate) type Services = BTreeMap<String, Arc<Service>>;

/// Why a Service is not served as it asks, with the fix, by the same name.
pub(crate) type Problems = BTreeMap<String, String>;

#[derive(clap::Args)]
pub(crate) struct Settings {
    /// Addresses for Services: FIRST-LAST, a prefix, or one address. Repeat it for further ranges.
    #[arg(long = "range", value_name = "RANGE", required = true)]
    ranges: Vec<AddressRange>,
    /// Serve the Services with this loadBalancerClass.
    #[arg(long, default_value = "redirector")]
    class: String,
    /// Also serve the Services without a loadBalancerClass.
    #[arg(long)]
    default_class: bool,
    /// How the network reaches the addresses, as `advertise` of a VIP.
    #[arg(long, default_value = "auto", value_parser = ["auto", "arp", "route", "none"])]
    advertise: String,
}

impl Settings {
    fn selects(&self, service: &Service) -> bool {
        let has_class = match &spec(service).load_balancer_class {
            Some(class) => *class == self.class,
            None => self.default_class,
        };
        has_class && spec(service).type_.as_deref() == Some("LoadBalancer")
    }
}

/// Complete lists from Kubernetes, in any order.
#[derive(Default)]
pub(crate) struct Resources {
    pub(crate) services: Vec<Arc<Service>>,
    pub(crate) slices: Vec<Arc<EndpointSlice>>,
    pub(crate) nodes: Vec<Arc<Node>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Change {
    pub(crate) bundle: String,
    /// The new TOML. `None` deletes the bundle.
    pub(crate) text: Option<String>,
}

#[derive(Default)]
pub(crate) struct Plan {
    /// The Services of this controller.
    pub(crate) services: Services,
    /// No change depends on a later one.
    pub(crate) changes: Vec<Change>,
    pub(crate) problems: Problems,
}

impl Plan {
    pub(crate) fn new(settings: &Settings, resources: &Resources, committed: &Committed) -> Self {
        let mut selected: Vec<_> = resources.services.iter().filter(|service| settings.selects(service)).collect();
        // An address that one Service asks for must not go to another one that would take any. Then the older one wins.
        selected
            .sort_by_cached_key(|one| (addresses::request(one).is_none(), one.creation_timestamp(), full_name(one)));
        let services = selected.iter().map(|service| (full_name(service), Arc::clone(service))).collect();
        let mut plan = Self { services, ..Self::default() };

        for name in committed.bundles.keys().filter(|name| *name != WORKERS) {
            if !plan.services.contains_key(name) {
                plan.set(name, None, committed);
            }
        }

        let workers = Workers::new(resources);
        let needs_shared_pool = selected.iter().any(|service| !is_local(service));
        if needs_shared_pool {
            plan.set(WORKERS, Some(workers.shared_bundle()), committed);
        }

        let mut allocator = Allocator::new(&settings.ranges, resources, committed);
        for service in selected {
            let name = full_name(service);
            let Some(addresses) = plan.addresses_of(service, &mut allocator, committed) else { continue };
            match bundle::of_service(service, &addresses, &settings.advertise, &workers) {
                Ok(text) => plan.set(&name, Some(text), committed),
                Err(problem) => _ = plan.problems.insert(name, problem),
            }
        }

        if !needs_shared_pool {
            plan.set(WORKERS, None, committed);
        }
        plan
    }

    /// Returns the addresses at which a Service is served. After a wrong edit, these are the ones that it has.
    fn addresses_of(
        &mut self,
        service: &Service,
        allocator: &mut Allocator,
        committed: &Committed,
    ) -> Option<Vec<IpAddr>> {
        let name = full_name(service);
        let present = committed.bundles.get(&name).map(|bundle| bundle.vips.as_slice());
        match bundle::check_ports(service).and_then(|()| allocator.allocate(service, present.unwrap_or_default())) {
            Ok(addresses) => Some(addresses),
            Err(problem) => {
                self.problems.insert(name, problem);
                present.map(<[IpAddr]>::to_vec)
            }
        }
    }

    /// Adds a change, unless it is committed.
    fn set(&mut self, bundle: &str, text: Option<String>, committed: &Committed) {
        if committed.bundles.get(bundle).map(|bundle| &bundle.text) != text.as_ref() {
            self.changes.push(Change { bundle: bundle.to_owned(), text });
        }
    }
}

fn spec(service: &Service) -> &ServiceSpec {
    static EMPTY: LazyLock<ServiceSpec> = LazyLock::new(ServiceSpec::default);
    service.spec.as_ref().unwrap_or(&EMPTY)
}

fn full_name(service: &Service) -> String {
    format!("{}/{}", service.namespace().unwrap_or_default(), service.name_any())
}

/// Returns whether a worker passes a Service's traffic only to its own pods.
pub(crate) fn is_local(service: &Service) -> bool {
    spec(service).external_traffic_policy.as_deref() == Some("Local")
}

/// Returns the addresses in the status of a Service.
pub(crate) fn published_addresses(service: &Service) -> Vec<IpAddr> {
    let ingress = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    ingress.into_iter().flatten().filter_map(|ingress| ingress.ip.as_ref()?.parse().ok()).collect()
}

/// Returns the addresses of a Node inside the cluster. The first is its primary one.
fn internal_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.filter(|address| address.type_ == "InternalIP").filter_map(|address| address.address.parse().ok())
}
