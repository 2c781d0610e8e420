//! Backends fail, drain, leave and return.

mod backups;
mod by_name;
mod dead;
mod deployment;
mod drains;
mod long;
mod recovery;
mod removed;
mod resets;
mod schedulers;
mod unhealthy;

use std::sync::atomic::Ordering;

use anyhow::Result;
use lab::testbed::{Config, Topology};

use crate::harness::Cluster;
use crate::harness::servers::HealthEndpoint;

/// Asks a [`HealthEndpoint`]. A busy machine may respond late.
const PROBE: &str = "kind = 'http'\nport = 8080\npath = '/health'\ninterval = '500ms'\ntimeout = '500ms'";

/// Starts a cluster, with a health endpoint on each backend.
fn start_with_endpoints(topology: &Topology, config: Config) -> Result<(Cluster, Vec<HealthEndpoint>)> {
    let cluster = Cluster::without_agents(topology, config)?;
    let start = |backend: &String| HealthEndpoint::start(&cluster, backend);
    let endpoints = cluster.lab.backends().iter().map(start).collect::<Result<_>>()?;
    cluster.lab.start_agents()?;
    Ok((cluster, endpoints))
}

fn fail_probes(endpoints: &[HealthEndpoint]) {
    endpoints.iter().for_each(|endpoint| endpoint.is_unhealthy.store(true, Ordering::Relaxed));
}

fn pass_probes(endpoints: &[HealthEndpoint]) {
    endpoints.iter().for_each(|endpoint| endpoint.is_unhealthy.store(false, Ordering::Relaxed));
}
