//! Formats the report about a client for people.

use std::collections::BTreeMap;

use super::text::missing_text;
use crate::api::why::{ClientReport, Explanation};
use crate::cli::get::flows;
use crate::cli::output::{Output, cell, cells, counted};

/// Most flows that are listed.
const FLOWS_MAX: usize = 10;

impl ClientReport {
    /// Formats the answer in two lines, and then the services and flows behind it.
    pub(super) fn text(&self, output: Output) -> String {
        let mut text =
            format!("{}\n{}{}\n", self.new_flows_text(), self.flows_text(), missing_text(&self.missing_nodes));
        if !self.services.is_empty() {
            text += "\n";
            text += &output.table_text("SERVICE PROTO VIP NODE NEW-FLOWS", self.services.iter().map(service_row));
        }
        if self.omitted_services > 0 {
            let omitted = counted(self.omitted_services, "more service");
            text += &format!("Not checked: {omitted}. Name one by `redirector why {} VIP:PORT`.\n", self.client);
        }
        for denied in self.services.iter().flat_map(|service| &service.denied) {
            let packets = counted(denied.packets as usize, "packet");
            text += &format!("{} has denied {packets} of any client so far: {}\n", denied.service, denied.reason);
        }

        text += "\n";
        if self.flows.is_empty() {
            text += &format!("`redirector trace {}` shows whether its packets arrive.\n", self.client);
        } else {
            text += &output.table_text(flows::HEADER, self.flows.iter().take(FLOWS_MAX).map(flows::row));
        }
        if self.flows.len() > FLOWS_MAX || self.has_more_flows {
            text += &format!("`redirector get flows {}` lists all its flows.\n", self.client);
        }
        if output.is_wide() {
            text.extend(self.services.iter().map(|service| format!("\n{}", service.text(output))));
        }
        text
    }

    fn new_flows_text(&self) -> String {
        let client = self.client;
        let failing: Vec<(String, &String)> =
            self.services.iter().filter_map(|service| Some((target(service), service.failure.as_ref()?))).collect();
        match (&self.services[..], &failing[..]) {
            ([], _) => format!("{client} has no service to connect to: none has this address family and protocol."),
            ([only], []) => format!("{client} is accepted by {}.", target(only)),
            (all, []) if self.omitted_services > 0 => {
                format!("{client} is accepted by the {} services that were checked.", all.len())
            }
            (all, []) => format!("{client} is accepted by all {} services.", all.len()),
            (_, [(target, why)]) => format!("{client} cannot reach {target}: {why}."),
            (_, [(target, why), others @ ..]) => {
                format!("{client} cannot reach {target} and {}: {why}.", counted(others.len(), "other service"))
            }
        }
    }

    fn flows_text(&self) -> String {
        let mut by_state: BTreeMap<&str, usize> = BTreeMap::new();
        for flow in &self.flows {
            *by_state.entry(&flow.state).or_default() += 1;
        }
        let states: Vec<String> = by_state.iter().map(|(state, count)| format!("{count} {state}")).collect();
        let at_least = if self.has_more_flows { "at least " } else { "" };
        if !states.is_empty() {
            return format!("It has {at_least}{}: {}.", counted(self.flows.len(), "tracked flow"), states.join(", "));
        }

        let is_stateless = self.services.iter().any(|service| service.stateful == Some(false));
        let caveat = if is_stateless { ", but stateless services track none" } else { "" };
        format!("It has no tracked flow{caveat}.")
    }
}

/// Names the service, or the address that has none.
fn target(explanation: &Explanation) -> String {
    explanation.service.clone().unwrap_or_else(|| explanation.destination.to_string())
}

fn service_row(explanation: &Explanation) -> Vec<String> {
    let Explanation { service, protocol, destination, node, failure, pool, .. } = explanation;
    let result = match (failure, pool) {
        (Some(why), _) => format!("fail: {why}"),
        (None, Some(pool)) => format!("go to pool {pool}"),
        (None, None) => explanation.meaning.clone(),
    };
    cells![cell(service.as_ref()), protocol, destination, node, result]
}
