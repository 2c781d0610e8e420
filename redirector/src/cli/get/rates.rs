//! The column `CONN/S` of `get services` and `get backends`: new connections a second, in the whole cluster.

use std::collections::HashMap;

use anyhow::Result;
use redirector_agent::Status;
use redirector_health::rates::Rate;

use crate::api::view::{self, Backend, PoolFilter, Rates, Service, Source as _};
use crate::cli::output::print_line;
use crate::cli::target::Target;

pub(super) struct ConnectionRates {
    /// Empty without the agent.
    rates: Rates,
    /// Whether any service of a pool has connections to count.
    is_counted: HashMap<String, bool>,
    has_uncounted: bool,
}

impl ConnectionRates {
    /// Asks all agents. That takes half a second, unless they have measured a moment ago.
    pub(super) fn measure(target: &Target, services: &[Service]) -> Self {
        // The lists also work with a stuck agent, and must not wait for it.
        let uses_api = target.client_without_root().is_ok_and(|client| client.is_some());
        let responds = uses_api || target.request_status_soon(Status::Version, &PoolFilter::ALL).is_some();
        let rates = if responds { target.view("/v1/rates", view::rates).unwrap_or_default() } else { Rates::default() };
        let mut is_counted = HashMap::new();
        for service in services {
            *is_counted.entry(service.pool.clone()).or_default() |= service.connections.is_some();
        }
        Self { rates, is_counted, has_uncounted: services.iter().any(|service| service.connections.is_none()) }
    }

    pub(super) fn of_service(&self, service: &Service) -> String {
        self.cell(service.connections.is_some(), self.rates.served.services.get(&service.name))
    }

    pub(super) fn of_backend(&self, backend: &Backend) -> String {
        let is_counted = self.is_counted.get(&backend.pool) != Some(&false);
        self.cell(is_counted, self.rates.served.backends.get(&backend.full_name()))
    }

    fn cell(&self, is_counted: bool, rate: Option<&Rate>) -> String {
        // Nodes report only their busiest objects, so a missing rate means 0 only if the report is complete.
        match rate.map(|rate| rate.connections).or(self.rates.served.is_complete.then_some(0.0)) {
            Some(rate) if is_counted => format!("{rate:.decimals$}", decimals = usize::from(rate < 10.0)),
            _ => "-".to_owned(),
        }
    }

    /// Prints what the column leaves out.
    pub(super) fn explain(&self) -> Result<()> {
        if self.has_uncounted {
            print_line("CONN/S leaves out stateless UDP and ICMP, which have no connections to count")?;
        }
        if !self.rates.unanswered.is_empty() {
            print_line(format!("CONN/S lacks the part of {}: no response", self.rates.unanswered.join(", ")))?;
        }
        Ok(())
    }
}
