//! Routes of flows: joins the replies at the client with the sniffer's records.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::SocketAddr;

use serde::Serialize;

use crate::testbed::{Config, Flow, ObservedRoute, Pool, Service};
use crate::traffic::Response;

/// Maximum number of examples for a failed check.
const EXAMPLES: usize = 5;

#[derive(Clone, Debug)]
pub(super) struct FlowRoute {
    /// Client and VIP.
    pub(super) flow: Flow,
    /// Index of its service in [`FlowRoutes::services`].
    pub(super) service: usize,
    /// The backend in the reply.
    pub(super) answered_by: String,
    /// Route of its first packet, as the sniffer saw it.
    pub(super) observed: ObservedRoute,
}

#[derive(Debug)]
pub(super) struct FlowRoutes {
    pub(super) services: Vec<Service>,
    pools: Vec<Pool>,
    pub(super) all: Vec<FlowRoute>,
}

/// A check, and the cases that violate it.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Check {
    pub(super) what: String,
    pub(super) wrong: Vec<String>,
}

/// Totals for the JSON result.
#[derive(Debug, Serialize)]
pub(super) struct Totals {
    flows_per_backend: BTreeMap<String, u64>,
    flows_per_ingress: BTreeMap<String, u64>,
    flows_per_service: BTreeMap<String, u64>,
    owned_flows: u64,
    owned_flows_that_entered_elsewhere_and_were_answered: u64,
    tunnelled_flows: u64,
}

impl FlowRoute {
    /// Returns the node at which it entered.
    pub(super) fn entered(&self) -> &str {
        self.observed.hops.first().map_or("unknown", String::as_str)
    }

    /// Returns the node that sent it to its backend.
    pub(super) fn served(&self) -> &str {
        match self.observed.hops.as_slice() {
            [.., node, _] => node,
            _ => "none",
        }
    }

    /// Returns the backend that received it.
    pub(super) fn delivered(&self) -> &str {
        self.observed.hops.last().map_or("none", String::as_str)
    }
}

impl FlowRoutes {
    pub(super) fn new(
        config: &Config,
        replies: Vec<Response>,
        observed_routes: &BTreeMap<Flow, ObservedRoute>,
    ) -> Self {
        let services: Vec<Service> =
            config.service.iter().filter(|service| service.protocol == "tcp").cloned().collect();
        let of = |server: SocketAddr| services.iter().position(|service| service.vip == server.ip().to_string());
        let all = replies
            .into_iter()
            .filter_map(|reply| {
                let flow = (reply.client, reply.server);
                let observed = observed_routes.get(&flow).cloned().unwrap_or_default();
                Some(FlowRoute { flow, service: of(reply.server)?, answered_by: reply.backend, observed })
            })
            .collect();
        Self { services, pools: config.pool.clone(), all }
    }

    /// Returns the mode of a service's pool.
    pub(super) fn mode(&self, service: &Service) -> &str {
        self.pools.iter().find(|pool| pool.name == service.pool).map_or("", |pool| &pool.mode)
    }

    pub(super) fn of(&self, service: usize) -> impl Iterator<Item = &FlowRoute> {
        self.all.iter().filter(move |route| route.service == service)
    }

    pub(super) fn stateful_flows(&self) -> impl Iterator<Item = &FlowRoute> {
        self.all.iter().filter(|route| self.services[route.service].stateful)
    }

    /// Returns flows of stateful services that entered at a node other than their owner.
    pub(super) fn forwarded(&self) -> impl Iterator<Item = &FlowRoute> {
        self.stateful_flows().filter(|route| route.entered() != route.served())
    }

    /// Checks the routes by themselves.
    pub(super) fn checks(&self) -> Vec<Check> {
        let backends: BTreeSet<&str> = self.all.iter().map(FlowRoute::delivered).collect();
        let forwarded = self.forwarded().count();
        vec![
            Check::new("flows went to at least two backends", backends.len() >= 2, &backends),
            Check::new(
                "flows of stateful services entered at other nodes than their owners, and got replies",
                forwarded > 0,
                forwarded,
            ),
            self.each("every flow reached the backend that replied", |route, _| route.delivered() == route.answered_by),
            self.each("no flow was forwarded more than twice", |route, _| (2..=4).contains(&route.observed.hops.len())),
            self.each("flows of stateless services were served where they entered", |route, service| {
                service.stateful || route.observed.hops.len() == 2
            }),
            self.each("tunnels were used only for pools that need them", |route, service| {
                route.observed.tunnelled == (self.mode(service) != "l2")
            }),
        ]
    }

    fn each(&self, what: &str, holds: impl Fn(&FlowRoute, &Service) -> bool) -> Check {
        Check::of(
            what,
            self.all.iter().filter(|route| !holds(route, &self.services[route.service])).map(FlowRoute::to_string),
        )
    }

    pub(super) fn totals(&self) -> Totals {
        Totals {
            flows_per_backend: count(self.all.iter().map(FlowRoute::delivered)),
            flows_per_ingress: count(self.all.iter().map(FlowRoute::entered)),
            flows_per_service: count(self.all.iter().map(|route| self.services[route.service].name.as_str())),
            owned_flows: self.stateful_flows().count() as u64,
            owned_flows_that_entered_elsewhere_and_were_answered: self.forwarded().count() as u64,
            tunnelled_flows: self.all.iter().filter(|route| route.observed.tunnelled).count() as u64,
        }
    }
}

impl Check {
    /// Creates a check of one condition. If that does not hold, `found` says what was seen instead.
    pub(super) fn new(what: impl Into<String>, holds: bool, found: impl Debug) -> Self {
        Self::of(what, (!holds).then(|| format!("found {found:?}")).into_iter())
    }

    /// Creates a check that fails if there is any violation. Keeps the first few.
    pub(super) fn of(what: impl Into<String>, mut wrong: impl Iterator<Item = String>) -> Self {
        let mut check = Self { what: what.into(), wrong: wrong.by_ref().take(EXAMPLES).collect() };
        match wrong.count() {
            0 => {}
            more => check.wrong.push(format!("and {more} more")),
        }
        check
    }
}

impl std::fmt::Display for FlowRoute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (client, vip) = self.flow;
        let hops = self.observed.hops.join(" → ");
        write!(f, "{client} to {vip}: {hops}, reply from {}", self.answered_by)
    }
}

/// Counts how often each name occurs.
pub(super) fn count<'a>(names: impl Iterator<Item = &'a str>) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for name in names {
        *counts.entry(name.to_owned()).or_default() += 1;
    }
    counts
}
