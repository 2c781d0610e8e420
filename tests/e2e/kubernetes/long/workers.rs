//! Workers that are set up differently, or are under maintenance.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use lab::testbed::kubernetes::{Kubernetes, Pod};
use lab::testbed::retry;
use lab::traffic::KeptConnection;
use serde_json::json;

use super::harness::{
    EXCLUDE_LABEL, WORKERS, apply_all, ensure_unbroken, local_service, serve, service, step, up, wait_for_event,
};
use crate::harness::wait_until;

#[test]
fn unusual_workers_are_served_or_reported() -> Result<()> {
    let (site, pods) = up("unusual", &[])?;
    let web = serve(&site, service("web", json!({})), &pods)?;
    step("a Node behind a router is skipped", || skip_routed_node(&site, &pods))?;
    step("all Nodes are excluded", || {
        site.kubectl(&format!("label nodes --all {EXCLUDE_LABEL}="))?;
        wait_for_event(&site, "service/web", "no Node can get traffic")?;
        site.kubectl(&format!("label nodes --all {EXCLUDE_LABEL}-"))?;
        wait_for_event(&site, "service/web", "Resolved")?;
        site.wait_until_served(&web, &pods)
    })?;
    step("kube-proxy has its health port on localhost", || hide_health_port(&site, &web, &pods))
}

fn skip_routed_node(site: &Kubernetes, pods: &[Pod]) -> Result<()> {
    site.boot_behind_router("n4")?;
    wait_for_event(site, "node/n4", "cannot cross routers")?;
    serve(site, service("new", json!({})), pods)?;
    site.deploy("far", &["n4"])?;
    apply_all(site, &[local_service("far")])?;
    wait_for_event(site, "service/far", "(n4) cannot get traffic")?;
    site.kubectl("delete service far")?;
    site.wait_for_chart()
}

fn hide_health_port(site: &Kubernetes, web: &[SocketAddr], pods: &[Pod]) -> Result<()> {
    let mut connections = site.connect(web, 30)?;
    for worker in WORKERS {
        site.start_kube_proxy(worker, &["--healthz-bind-address=127.0.0.1:10256"])?;
    }
    let leader = site.chart_pod(&site.lease_holder()?)?;
    wait_until("the probe changes", || {
        Ok(site.kubectl(&format!("logs -n kube-system {leader}"))?.contains("Neighbour"))
    })?;
    let ipv6 = json!({ "externalTrafficPolicy": "Local", "ipFamilies": ["IPv6"] });
    let local = serve(site, service("ipv6", ipv6), pods)?;
    site.wait_until_served(web, pods)?;
    site.wait_for_members(&WORKERS)?;
    ensure_unbroken(&mut connections)?;

    site.power_off(&["n3"])?;
    site.wait_until_served(&local, &[])
}

#[test]
fn drained_worker_is_switched_off_without_a_broken_connection() -> Result<()> {
    let (site, pods) = up("cordon", &[])?;
    let web = serve(&site, service("web", json!({})), &pods)?;
    let worker = site.holder(web[0].ip())?;
    let address = IpAddr::from(site.lab.member(&worker)?.v4());
    // kube-proxy gives a connection the address of its worker, if the pod is on another one.
    let passes_worker = |one: &KeptConnection| one.seen_source.is_some_and(|source| source.ip() == address);
    let mut before = site.connect(&web, 100)?;
    before.retain(passes_worker);

    site.kubectl(&format!("drain {worker} --ignore-daemonsets --timeout=90s"))?;
    wait_until("the VIP leaves the worker", || Ok(site.holder(web[0].ip())? != worker))?;
    step("open connections stay while it drains", || ensure_unbroken(&mut before))?;
    let mut after = site.connect(&web, 100)?;
    site.power_off(&[&worker])?;
    step("newer connections outlive it", || ensure_unbroken(&mut after))?;

    step("it serves again after a boot", || {
        site.boot(&[&worker])?;
        site.kubectl(&format!("uncordon {worker}"))?;
        retry(|| {
            ensure!(site.connect(&web, 100)?.iter().any(passes_worker), "{worker} gets no connections");
            ensure!(site.holder(web[0].ip())? == worker, "{worker} has not taken its VIP back");
            Ok(())
        })?;
        ensure_unbroken(&mut after)
    })
}
