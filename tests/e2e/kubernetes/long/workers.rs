//! Workers that are set up differently, or are under maintenance.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::kubernetes::{Kubernetes, Pod, translating_worker};
use lab::testbed::retry;
use lab::traffic::{ECHO_PORT, KeptConnection};
use serde_json::json;

use super::harness::{
    EXCLUDE_LABEL, UdpFlows, WORKERS, apply_all, ensure_unbroken, local_service, serve, service, step, up,
    wait_for_event, without_failed_requests,
};
use crate::harness::wait_until;

/// The members after one more worker has joined.
const MEMBERS: [&str; 4] = ["n1", "n2", "n3", "n5"];

/// Several times as long as a new worker with a healthy kube-proxy would need to pass its probes.
const ADMISSION_TIME: Duration = Duration::from_secs(10);

#[test]
fn unusual_workers_are_served_or_reported() -> Result<()> {
    let (site, pods) = up("unusual", &[])?;
    step("workers lose the rules of a Service with only UDP", || flush_udp_rules(&site, &pods))?;
    let web = serve(&site, service("web", json!({})), &pods)?;
    step("a Node joins before its CNI plugin runs", || without_failed_requests(&site, &web, || join_slowly(&site)))?;
    step("a Node behind a router is skipped", || skip_routed_node(&site, &pods))?;
    step("all Nodes are excluded", || {
        site.kubectl(&format!("label nodes --all {EXCLUDE_LABEL}="))?;
        wait_for_event(&site, "service/web", "no Node can get traffic")?;
        site.kubectl(&format!("label nodes --all {EXCLUDE_LABEL}-"))?;
        wait_for_event(&site, "service/web", "Resolved")?;
        site.wait_until_served(&web, &pods)
    })?;
    step("the members have the address on another device", || bind_address_as_ipvs(&site, &web, &pods))?;
    step("kube-proxy has its health port on localhost", || hide_health_port(&site, &web, &pods))
}

/// Unlike in the sweep, no other Service shows the fault. The controller checks its own host in another way.
fn flush_udp_rules(site: &Kubernetes, pods: &[Pod]) -> Result<()> {
    let ports = json!([{ "port": ECHO_PORT, "protocol": "UDP" }]);
    apply_all(site, &[service("udp", json!({ "externalTrafficPolicy": "Local", "ports": ports }))])?;
    let target = SocketAddr::new(site.addresses("udp")?[0], ECHO_PORT);
    for Pod { name, worker, .. } in pods {
        // kube-proxy rewrites this chain when it learns the Service's address, which would undo the fault.
        retry(|| {
            site.shell(worker, &format!("iptables --table nat --list-rules KUBE-SERVICES | grep {}/", target.ip()))
        })?;
        site.shell(worker, "iptables --table nat --flush KUBE-SERVICES")?;
        wait_for_event(site, "service/udp", &format!("a node port of {worker} reaches"))?;
        UdpFlows::open(site, target)?.wait_for(|pod| pod != name)?;
        site.start_kube_proxy(worker, &[])?;
    }
    site.kubectl("delete service udp").map(drop)
}

fn join_slowly(site: &Kubernetes) -> Result<()> {
    site.boot_without_cni(&["n5"])?;
    retry(|| site.shell("n5", "curl --fail --noproxy '*' http://127.0.0.1:10256/healthz"))?;
    thread::sleep(ADMISSION_TIME);
    site.start_cni("n5")?;
    site.wait_for_members(&MEMBERS)
}

/// In mode `ipvs`, kube-proxy has the addresses of all Services on a dummy device. Not each kernel has that driver.
fn bind_address_as_ipvs(site: &Kubernetes, web: &[SocketAddr], pods: &[Pod]) -> Result<()> {
    let bind = format!("ip link add kube-ipvs0 type bridge && ip address add {} dev kube-ipvs0", web[0].ip());
    MEMBERS.iter().try_for_each(|worker| site.shell(worker, &bind).map(drop))?;
    wait_for_event(site, "service/web", "is an address of the node")?;
    MEMBERS.iter().try_for_each(|worker| site.shell(worker, "ip link delete kube-ipvs0").map(drop))?;
    site.wait_until_served(web, pods)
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
    for worker in MEMBERS {
        site.start_kube_proxy(worker, &["--healthz-bind-address=127.0.0.1:10256"])?;
    }
    let leader = site.chart_pod(&site.lease_holder()?)?;
    wait_until("the probe changes", || {
        Ok(site.kubectl(&format!("logs -n kube-system {leader}"))?.contains("Neighbour"))
    })?;
    let ipv6 = json!({ "externalTrafficPolicy": "Local", "ipFamilies": ["IPv6"] });
    let local = serve(site, service("ipv6", ipv6), pods)?;
    site.wait_until_served(web, pods)?;
    site.wait_for_members(&MEMBERS)?;
    ensure_unbroken(&mut connections)?;

    site.power_off(&["n3"])?;
    site.wait_until_served(&local, &[])
}

#[test]
fn drained_worker_is_switched_off_without_a_broken_connection() -> Result<()> {
    let (site, pods) = up("cordon", &[])?;
    let web = serve(&site, service("web", json!({})), &pods)?;
    let worker = site.holder(web[0].ip())?;
    let others: Vec<&str> = WORKERS.into_iter().filter(|other| *other != worker).collect();
    let elsewhere = service("elsewhere", json!({ "selector": { "app": "elsewhere" } }));
    let mut older = site.connect(&serve(&site, elsewhere, &site.deploy("elsewhere", &others)?)?, 100)?;
    let near = serve(&site, service("near", json!({ "trafficDistribution": "PreferSameNode" })), &pods)?;
    older.extend(site.connect(&near, 100)?);
    older.retain(|one| !pods.iter().any(|pod| pod.name == one.backend && pod.worker == worker));
    let passes_worker = |one: &KeptConnection| one.snat_address().is_some_and(|it| translating_worker(it) == worker);
    let mut before = site.connect(&web, 100)?;
    before.retain(|one| passes_worker(one) && pods.iter().any(|pod| pod.name == one.backend && pod.worker != worker));

    site.kubectl(&format!("drain {worker} --ignore-daemonsets --timeout=90s"))?;
    wait_until("the VIP leaves the worker", || Ok(site.holder(web[0].ip())? != worker))?;
    step("open connections stay while it drains", || ensure_unbroken(&mut before))?;
    let mut after = site.connect(&web, 100)?;
    site.power_off(&[&worker])?;
    step("newer connections outlive it", || ensure_unbroken(&mut after))?;
    step("older ones do if their Service had no pod there, or prefers the same Node", || ensure_unbroken(&mut older))?;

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
