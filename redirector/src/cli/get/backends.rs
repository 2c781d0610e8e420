//! `get backends`: backends, their share of new flows, and their flows, with their drains and paths.

use std::collections::HashMap;

use anyhow::{Result, ensure};
use redirector_config::configured_name;
use serde::Serialize;

use super::paths;
use super::rates::ConnectionRates;
use crate::api::view::{self, Backend, Drain, Path, PoolFilter};
use crate::cli::output::{Output, cell, cells, duration, list_cell};
use crate::cli::target::Target;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Backends {
    /// Show only this pool or this backend, with its paths. `-o wide` shows the paths of all.
    #[arg(value_name = "POOL[/NAME]")]
    only: Option<String>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

/// A backend in JSON and YAML.
#[derive(Serialize)]
struct BackendDetails<'a> {
    #[serde(flatten)]
    backend: &'a Backend,
    /// The progress of its drain, if it drains.
    drain: Option<&'a Drain>,
    /// Its paths, in order of rank. The name is singular, as in the configuration.
    path: Vec<&'a Path>,
}

impl Backends {
    pub(super) fn run(mut self) -> Result<()> {
        self.target.share_maps()?;
        let filter = PoolFilter::around(self.only.as_deref());
        let mut backends = self.target.view(&filter.route("/v1/backends"), |source| view::backends(source, &filter))?;
        backends.retain(|backend| self.shows(&backend.pool, &backend.name));
        if let Some(only) = &self.only {
            ensure!(!backends.is_empty(), "there is no pool or backend {only}: `redirector get backends` lists them");
        }
        let drains = self.drains(&backends)?;
        if !self.output.is_table() {
            return self.output.print(&entries(&backends, &drains, &self.paths()?));
        }

        let services = self.target.view("/v1/services", view::services)?;
        let rates = ConnectionRates::measure(&self.target, &services);
        self.output.table(HEADER, backends.iter().map(|backend| row(backend, &rates.of_backend(backend))))?;
        rates.explain()?;
        let header = "POOL DRAINING STATE FLOWS [FLOWS-HERE] UNREPORTED TIMEOUT-IN ACTION";
        self.output.section(header, drains.iter().map(drain_row))?;
        if self.only.is_some() || self.output.is_wide() {
            self.output.section(paths::HEADER, self.paths()?.iter().map(paths::row))?;
        }
        Ok(())
    }

    fn shows(&self, pool: &str, name: &str) -> bool {
        self.only.as_deref().is_none_or(|only| {
            only == pool || configured_name(only).split_once('/') == Some((pool, configured_name(name)))
        })
    }

    fn drains(&self, backends: &[Backend]) -> Result<Vec<Drain>> {
        // This view fails without the agent. So ask only if the agent has just reported a drain.
        if backends.iter().filter_map(|backend| backend.health.as_ref()).all(|health| health.drain.is_none()) {
            return Ok(Vec::new());
        }
        let mut drains = self.target.view("/v1/drains", view::drains)?;
        drains.retain(|drain| self.shows(&drain.pool, &drain.name));
        Ok(drains)
    }

    fn paths(&self) -> Result<Vec<Path>> {
        let filter = PoolFilter::around(self.only.as_deref());
        let mut paths = self.target.view(&filter.route("/v1/paths"), |source| view::paths(source, &filter))?;
        paths.retain(|path| self.shows(&path.pool, &path.backend));
        Ok(paths)
    }
}

fn entries<'a>(backends: &'a [Backend], drains: &'a [Drain], paths: &'a [Path]) -> Vec<BackendDetails<'a>> {
    let drains: HashMap<_, _> = drains.iter().map(|drain| ((&drain.pool, &drain.name), drain)).collect();
    let mut paths_of: HashMap<_, Vec<&Path>> = HashMap::new();
    for path in paths {
        paths_of.entry((&path.pool, &path.backend)).or_default().push(path);
    }
    let details = backends.iter().map(|backend| {
        let key = (&backend.pool, &backend.name);
        BackendDetails { backend, drain: drains.get(&key).copied(), path: paths_of.remove(&key).unwrap_or_default() }
    });
    details.collect()
}

const HEADER: &str = "POOL NAME STATE ADDRESS WEIGHT SHARE [ENTRIES] [ENTRIES-MIGRATING] [PATHS-ALIVE] CONN/S \
    OPEN [FLOWS] [PACKETS] [BYTES] [SNAT-PORTS] REASON";

fn row(backend: &Backend, rate: &str) -> Vec<String> {
    let port_usage = backend.health.iter().flat_map(|health| health.snat_port_usage.values().copied());
    cells![
        backend.pool,
        backend.name,
        backend.state,
        cell(backend.address),
        cell(backend.weight),
        format!("{:.1}%", backend.share),
        backend.entries,
        backend.entries_migrating,
        format!("{}/{}", backend.paths_alive, backend.paths),
        rate,
        match backend.max_connections {
            Some(limit) => format!("{}/{limit}", backend.open_connections.unwrap_or(0)),
            None => cell(backend.open_connections),
        },
        backend.flows,
        backend.packets,
        backend.bytes,
        cell(port_usage.reduce(f64::max).map(|ratio| format!("{:.0}%", ratio * 100.0))),
        cell(backend.health.as_ref().and_then(|health| health.reason.as_ref())),
    ]
}

fn drain_row(Drain { pool, name, status, unreported }: &Drain) -> Vec<String> {
    // Zero would be misleading while the count of a node is missing.
    let flows = cell((status.flows > 0 || unreported.is_empty()).then_some(status.flows));
    let timeout = cell(status.timeout_in_ms.map(duration));
    let action = cell(status.action.as_ref());
    cells![pool, name, status.phase(), flows, status.flows_here, list_cell(unreported, ","), timeout, action]
}
