//! Computes the desired bundle (TOML for the agents) and the problems of each Service, from the Kubernetes resources,
//! the committed bundles and the health checks of the *survey*. It does no I/O and keeps no state.

mod addresses;
mod bundle;
mod claims;
mod endpoints;
mod port_group;
mod selection;
mod self_check;
mod status;
#[cfg(test)]
mod tests;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt as _;

use self::addresses::Allocator;
use self::port_group::PortGroup;
use self::selection::Selection;
pub(super) use self::self_check::own_fault;
use self::workers::Workers;
pub(super) use self::workers::{WorkerProbe, worker_nodes};
use super::service::{
    address_request, full_name, is_assigned, is_load_balancer, last_addresses, ports, published_addresses, spec,
};
use super::survey::{Findings, WayCheck};
use crate::agent::{Change, Committed, CommittedBundle, Vip};
use crate::events::Reason;
use crate::settings::{Settings, SettingsFault};

/// Services by their full name.
type Services = BTreeMap<String, Arc<Service>>;

impl Settings {
    fn has_class_of(&self, service: &Service) -> bool {
        match &spec(service).load_balancer_class {
            Some(class) => *class == self.class,
            None => self.default_class,
        }
    }

    fn select(&self, resources: &Resources) -> Services {
        let balanced = resources.services.iter().filter(|service| is_load_balancer(service));
        // A mistake in the chart's values must not take a running Service from its clients.
        let own = balanced.filter(|service| self.has_class_of(service) || is_assigned(service));
        own.map(|service| (full_name(service), Arc::clone(service))).collect()
    }
}

/// Complete lists from Kubernetes, in any order.
#[derive(Default)]
pub(crate) struct Resources {
    pub(crate) services: Vec<Arc<Service>>,
    pub(crate) slices: Vec<Arc<EndpointSlice>>,
    pub(crate) nodes: Vec<Arc<Node>>,
}

#[derive(Default)]
pub(crate) struct Plan {
    /// The Services of this controller.
    pub(crate) services: Services,
    /// The bundles to write or delete, in an order in which they can be committed one by one.
    pub(crate) changes: Vec<Change>,
    /// What is wrong with these Services, with the fix.
    pub(crate) problems: BTreeMap<(String, Reason), String>,
    /// The Services that must give up the addresses in their status.
    pub(crate) evicted: BTreeSet<String>,
    /// The Nodes that cannot get traffic, each with the cause.
    pub(crate) skipped_nodes: Vec<(Arc<Node>, String)>,
    /// The addresses that clients do not know yet.
    pub(crate) new_addresses: BTreeSet<IpAddr>,
    /// The workers that wait for kube-proxy after their first pod, as `POOL/BACKEND`.
    pub(crate) first_pods: BTreeSet<String>,
    /// The pools of the Services that lack a pod for any port.
    pub(crate) without_pods: BTreeSet<String>,
    /// Whether a new address or port waits for a late node.
    pub(crate) awaits_agent: bool,
    /// The addresses that each Service may have in its status. One that waits for a new address is missing.
    pub(crate) publishable: BTreeMap<String, Vec<IpAddr>>,
    /// What the survey must check for each pool.
    pub(crate) checks: BTreeMap<String, WayCheck>,
    pub(crate) settings_fault: Option<SettingsFault>,
}

/// What the plans of all Services are made from.
struct Inputs<'a> {
    workers: Workers<'a>,
    committed: &'a Committed,
    findings: &'a Findings,
}

impl Plan {
    pub(super) fn new(settings: &Settings, resources: &Resources, committed: &Committed, findings: &Findings) -> Self {
        let mut plan =
            Self { services: settings.select(resources), settings_fault: settings.fault.clone(), ..Self::default() };
        for name in committed.bundles.keys() {
            if !plan.services.contains_key(name) {
                plan.set(name, None, committed);
            }
        }

        let inputs = Inputs { workers: Workers::new(resources, committed, findings), committed, findings };
        let mut allocator = Allocator::new(&settings.pools, resources, &plan.services, committed, findings);
        for service in in_order_of_allocation(&plan.services) {
            let name = full_name(&service);
            let vips = plan.allocate(&service, &mut allocator, committed.bundles.get(&name));
            if vips.is_empty() {
                plan.set(&name, None, committed);
            } else {
                plan.add_service(&service, &vips, &inputs);
            }
            if !settings.has_class_of(&service) && settings.fault.is_none() {
                let note = "it is still served, but new Services of its class are not: check `class` and `defaultClass` \
                            in the chart's values";
                plan.add_problem(&service, Reason::ClassNotSelected, note.to_owned());
            }
        }
        Self { skipped_nodes: inputs.workers.skipped, ..plan }
    }

    /// Returns a plan that changes nothing, and says why.
    pub(super) fn blocked(settings: &Settings, resources: &Resources, cause: &str) -> Self {
        let note = format!("it gets no new address, and its traffic does not follow its pods, since {cause}");
        let services = settings.select(resources);
        let problems = services.keys().map(|name| ((name.clone(), Reason::Unavailable), note.clone())).collect();
        Self { services, problems, ..Self::default() }
    }

    /// Returns the VIPs of a Service.
    fn allocate(
        &mut self,
        service: &Service,
        allocator: &mut Allocator<'_>,
        bundle: Option<&CommittedBundle>,
    ) -> Vec<Vip> {
        let mut present = bundle.map(|bundle| bundle.vips().to_vec()).unwrap_or_default();
        present.retain(|vip| is_open(service, bundle, vip.address) || !allocator.avoids(vip.address));
        if let Err(problem) = allocator.check_present(service, &present) {
            self.add_problem(service, Reason::Refused, problem);
            self.evicted.insert(full_name(service));
            return Vec::new();
        }

        let vips = match bundle::check_ports(service).and_then(|()| allocator.choose(service, &present)) {
            Ok(vips) => vips,
            // After a wrong edit, a Service keeps its addresses and still follows its pods.
            Err(problem) => {
                // Name invalid chart values too. Otherwise the problem may advise the edit that has just failed.
                if let Some(fault) = self.settings_fault.clone() {
                    self.add_problem(service, Reason::Refused, fault.note);
                }
                self.add_problem(service, Reason::Refused, problem);
                if !present.is_empty() {
                    self.add_problem(service, Reason::Refused, "meanwhile, it keeps its present addresses".to_owned());
                }
                present
            }
        };
        allocator.claims.grant(service, &vips);
        vips
    }

    fn add_service(&mut self, service: &Service, vips: &[Vip], inputs: &Inputs<'_>) {
        let Inputs { workers, committed, findings } = inputs;
        let name = full_name(service);
        let bundle = committed.bundles.get(&name);

        let addresses: Vec<IpAddr> = vips.iter().map(|vip| vip.address).collect();
        let (open, new): (Vec<IpAddr>, Vec<IpAddr>) =
            addresses.iter().partition(|address| is_open(service, bundle, **address));
        if new.iter().all(|address| findings.addresses.is_confirmed(*address)) {
            self.publishable.insert(name.clone(), addresses);
        }

        let mut open_ports = ports(service);
        if let Some(bundle) = bundle
            && findings.addresses.must_wait(committed)
        {
            open_ports = &open_ports & &bundle.ports();
            if !new.is_empty() || open_ports != ports(service) {
                let late = list(&committed.late_nodes);
                let note = format!("its new address or port waits for the agent on {late}, for at most a minute");
                self.add_problem(service, Reason::Unavailable, note);
                self.awaits_agent = true;
            }
        }
        self.new_addresses.extend(new);

        let groups = PortGroup::all(service, &workers.endpoints);
        let selections: Vec<_> = groups.iter().map(|group| Selection::new(group, workers, bundle, findings)).collect();
        match bundle::of_service(service, vips, &open, &open_ports, &selections) {
            Ok(text) => self.set(&name, Some(text), committed),
            Err(problem) => self.add_problem(service, Reason::Refused, problem),
        }

        for selection in &selections {
            if let Some(check) = selection.check() {
                self.checks.insert(selection.pool.to_owned(), check);
            }
            self.first_pods.extend(selection.with_first_pods());
        }
        self.add_faults(service, &selections, inputs);
    }

    /// Adds what keeps clients from a Service.
    fn add_faults(&mut self, service: &Service, selections: &[Selection<'_>], inputs: &Inputs<'_>) {
        // Without a pod, the checks of the workers fail too, and would blame the wrong part.
        let outage = inputs.workers.outage_of(service);
        let has_pods = outage.is_none();
        if !has_pods {
            self.without_pods.extend(selections.iter().map(|selection| selection.pool.to_owned()));
        }

        let mut faults = match outage {
            Some(cause) if selections.iter().all(|selection| !selection.last_workers.is_empty()) => {
                vec![(Reason::Degraded, format!("it stays on its last workers, although {cause}"))]
            }
            Some(cause) => vec![(Reason::Unavailable, cause)],
            None => selections.iter().flat_map(Selection::problems).collect(),
        };
        if let Some(bundle) = inputs.committed.bundles.get(&full_name(service)) {
            for problem in &inputs.findings.problems {
                if status::concerns_addresses(problem, bundle) || (has_pods && status::concerns_pool(problem, bundle)) {
                    faults.push(status::describe(problem));
                }
            }
        }
        for (reason, note) in faults {
            self.add_problem(service, reason, note);
        }
    }

    fn add_problem(&mut self, service: &Service, reason: Reason, note: String) {
        let notes = self.problems.entry((full_name(service), reason));
        notes.and_modify(|notes| *notes += &format!("; {note}")).or_insert(note);
    }

    /// Plans to write a bundle, or to delete it (`None`), unless that is already committed.
    fn set(&mut self, bundle: &str, text: Option<String>, committed: &Committed) {
        if committed.bundles.get(bundle).map(|bundle| &bundle.text) != text.as_ref() {
            self.changes.push(Change { bundle: bundle.to_owned(), text });
        }
    }
}

/// Returns whether traffic to an address may be forwarded. That must wait until kube-proxy can see it in the status: an
/// earlier packet would leave a conntrack entry without a translation, which blocks the client's port for minutes.
fn is_open(service: &Service, bundle: Option<&CommittedBundle>, address: IpAddr) -> bool {
    published_addresses(service).contains(&address) || bundle.is_some_and(|bundle| bundle.serves_at(address))
}

/// Services with an address come first, so that they keep their ports in a new cluster. An address that a Service asks for,
/// or had before, must not go to one that would take any. Then the older one wins.
fn in_order_of_allocation(services: &Services) -> Vec<Arc<Service>> {
    let mut ordered: Vec<_> = services.values().cloned().collect();
    ordered.sort_by_cached_key(|one| {
        let is_pending = published_addresses(one).is_empty();
        (is_pending, address_request(one).is_none(), last_addresses(one).is_empty(), one.creation_timestamp())
    });
    ordered
}

/// Joins items for a message.
fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if texts.is_empty() { "none".to_owned() } else { texts.join(", ") }
}
