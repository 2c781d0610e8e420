//! The controller with a real control plane and kube-proxy. It has only the rights that the chart gives it.

mod faults;
mod installation;
mod services;

use std::net::SocketAddr;

use anyhow::Result;
use lab::testbed::Topology;
use lab::testbed::kubernetes::Kubernetes;
use lab::traffic::HTTP_PORT;
use serde_json::{Value, json};

/// Starts three workers with an agent, and the worker `b2` without one.
fn up(name: &str) -> Result<Kubernetes> {
    Kubernetes::up(&Topology { backends: 2, ..Topology::for_test(name) })
}

/// Returns a Service for the pods of `web`. `spec` has the fields that differ from the usual ones.
fn service(name: &str, mut spec: Value) -> Value {
    for (field, usual) in [
        ("type", json!("LoadBalancer")),
        ("loadBalancerClass", json!("redirector")),
        ("selector", json!({ "app": "web" })),
        ("ports", json!([{ "port": HTTP_PORT }])),
    ] {
        if spec.get(field).is_none() {
            spec[field] = usual;
        }
    }
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec })
}

fn apply_all(site: &Kubernetes, items: &[Value]) -> Result<()> {
    site.apply(&json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string())
}

/// Waits for the addresses of a Service, and returns them with the port of the web server.
fn targets(site: &Kubernetes, service: &str) -> Result<Vec<SocketAddr>> {
    Ok(site.addresses(service)?.into_iter().map(|vip| SocketAddr::new(vip, HTTP_PORT)).collect())
}

#[test]
fn controller_passes_its_lints_and_unit_tests() -> Result<()> {
    xtask::controller::check()
}

#[test]
fn demo_breaks_no_connection_to_other_workers() -> Result<()> {
    lab::demo::kubernetes::run()
}
