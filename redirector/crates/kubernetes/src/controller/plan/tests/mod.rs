//! A site of plain values, on which the tests run rounds of the plan.

mod addresses;
mod workers;

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::NodeStatus;
use serde_json::{Value, from_value, json};

use super::*;
use crate::controller::report::assigned;
use crate::controller::service::ASSIGNED;

/// The notes of refusals, by the name of the Service.
type Problems = BTreeMap<String, String>;

struct Site {
    settings: Settings,
    resources: Resources,
    committed: Committed,
    findings: Findings,
    now: Instant,
}

impl Site {
    /// Returns a site with the workers w1 to w3, at 192.0.2.1 to 192.0.2.3.
    fn new(ranges: &[&str]) -> Self {
        let pools = vec![from_value(json!({ "name": "default", "addresses": ranges })).unwrap()];
        let settings = Settings { pools, class: "redirector".into(), default_class: true, fault: None };
        let subnets = ["192.0.2.0/24", "2001:db8::/48"].map(|text| text.parse().unwrap()).into();
        let committed = Committed { subnets, ..Committed::default() };
        let mut site = Self {
            settings,
            resources: Resources::default(),
            committed,
            findings: Findings::default(),
            now: Instant::now(),
        };
        (1..=3).for_each(|number| site.add_node(number));
        site
    }

    fn add_node(&mut self, number: usize) {
        let status = json!({
            "addresses": [{ "type": "InternalIP", "address": format!("192.0.2.{number}") }],
            "conditions": [{ "type": "Ready", "status": "True" }],
        });
        let node = json!({ "metadata": { "name": format!("w{number}") }, "status": status });
        self.resources.nodes.push(Arc::new(from_value(node).unwrap()));
    }

    fn node(&mut self, number: usize) -> &mut Node {
        Arc::make_mut(&mut self.resources.nodes[number - 1])
    }

    fn node_status(&mut self, number: usize) -> &mut NodeStatus {
        self.node(number).status.as_mut().unwrap()
    }

    /// Adds a problem to `redirector status`.
    fn report(&mut self, kind: &str, subject: &str) {
        let problem = json!({ "kind": kind, "subject": subject, "cause": "", "next": "" });
        self.findings.problems.push(from_value(problem).unwrap());
    }

    /// Adds or replaces a Service.
    fn apply(&mut self, name: &str, fields: Value) -> &mut Service {
        let mut spec = json!({ "type": "LoadBalancer", "ipFamilies": ["IPv4"], "ports": [{ "port": 80 }] });
        spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let service = json!({ "metadata": { "namespace": "shop", "name": name }, "spec": spec });
        self.resources.services.retain(|service| service.name_any() != name);
        self.resources.services.push(Arc::new(from_value(service).unwrap()));
        Arc::make_mut(self.resources.services.last_mut().unwrap())
    }

    fn plan(&self) -> Plan {
        Plan::new(&self.settings, &self.resources, &self.committed, &self.findings)
    }

    fn annotate(&mut self, name: &str, fields: Value, annotation: &str, value: &str) {
        self.apply(name, fields).annotations_mut().insert(annotation.to_owned(), value.to_owned());
    }

    /// Runs the rounds that a new Service needs, and returns the refusals of the first.
    fn commit(&mut self) -> Problems {
        let refusals = self.run_round();
        for _ in 0..3 {
            self.run_round();
        }
        refusals
    }

    fn run_round(&mut self) -> Problems {
        let plan = self.plan();
        self.findings.addresses.track(&plan.new_addresses, &self.committed, self.now);
        self.findings.record_failed_clients(&plan, &self.committed, self.now);
        self.findings.record_first_pods(&plan, self.now);
        self.now += Duration::from_secs(2);
        self.findings.record_status(self.findings.problems.clone(), self.now);

        for service in self.resources.services.iter_mut().map(Arc::make_mut) {
            if plan.evicted.contains(&full_name(service)) {
                service.status = None;
            } else if let Some(addresses) = plan.publishable.get(&full_name(service)) {
                service.status = from_value(assigned(addresses)).unwrap();
            }
        }
        for Change { bundle, text } in plan.changes {
            self.committed.bundles.remove(&bundle);
            let Some(text) = text else { continue };
            self.committed
                .bundles
                .insert(bundle, from_value(json!({ "text": text, "joining": [], "down": [] })).unwrap());
        }
        let refusals = plan.problems.into_iter().filter(|((_, reason), _)| *reason == Reason::Refused);
        refusals.map(|((name, _), note)| (name, note)).collect()
    }

    fn vips(&self, name: &str) -> Vec<String> {
        let bundle = self.committed.bundles.get(&format!("shop/{name}"));
        bundle.iter().flat_map(|bundle| bundle.addresses()).map(|address| address.to_string()).collect()
    }

    fn published(&self, name: &str) -> String {
        published_addresses(&self.plan().services[&format!("shop/{name}")]).iter().map(ToString::to_string).collect()
    }

    /// Returns the note of a Service's Event. It is empty without one.
    fn note(&self, name: &str, reason: Reason) -> String {
        self.plan().problems.remove(&(format!("shop/{name}"), reason)).unwrap_or_default()
    }

    fn text(&self, name: &str) -> &str {
        &self.committed.bundles[&format!("shop/{name}")].text
    }
}
