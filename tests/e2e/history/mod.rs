//! What a cluster says about its faults: incidents, downtime and hooks.

mod dns;
mod drills;
mod hooks;
mod incidents;

use anyhow::Result;
use lab::testbed::{Config, Pool, Topology};
use redirector::api::view::Service;
use serde::de::DeserializeOwned;

use crate::harness::{Cluster, wait_until};

/// Returns a configuration with one stateless service and its pool, both called `web`.
fn one_service(topology: &Topology) -> Config {
    let mut config = Config::standard(topology);
    config.vip.truncate(1);
    config.service.truncate(1);
    config.service[0].name = "web".to_owned();
    config.service[0].pool = "web".to_owned();
    config.pool = vec![Pool::of_all(topology, "web", "l2", false)];
    config
}

/// Runs a command, and reads its JSON into a type of the API.
fn view<T: DeserializeOwned>(cluster: &Cluster, node: &str, command: &[&str]) -> Result<T> {
    Ok(serde_json::from_str(&cluster.run_ok(node, &[command, &["-o", "json"]].concat())?)?)
}

/// Waits until a node says that `web` is up, or that it is down.
fn wait_for_service(cluster: &Cluster, node: &str, is_up: bool) -> Result<()> {
    wait_until(&format!("`is_up` of the service is {is_up} on {node}"), || {
        let services: Vec<Service> = view(cluster, node, &["get", "services"])?;
        Ok(services.iter().any(|service| service.name == "web" && service.is_up == Some(is_up)))
    })
}
