//! `cargo xtask demo kubernetes`: `helm install`, a Deployment and a Service, and then a node loses power.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use xtask::{setup, step};

use super::run_step;
use crate::testbed::kubernetes::{CONTROL_PLANE, Kubernetes, Pod};
use crate::testbed::{Topology, retry};
use crate::traffic::{CONNECTION_TIMEOUT, ECHO_PORT, HTTP_PORT, KeptConnection, Stream};
use crate::workload::Workload;

const MANIFEST: &str = "redirector/examples/kubernetes/service.yaml";
const WORKERS: [&str; 3] = ["n1", "n2", "n3"];
const CONNECTIONS: usize = 120;

/// Each of the UDP flows that measure the gap sends every 30 ms.
const FLOWS: usize = 30;
const DATAGRAMS_PER_SECOND: u32 = 1000;

/// Runs the demo, with default settings.
pub fn run() -> Result<()> {
    let (site, pods) = start(Topology::for_test("kube"))?;
    let vips = site.addresses("web")?;
    let connections = run_step("requests by IPv4 and IPv6", || open_connections(&site, &vips, &pods))?;
    run_step("the API server stops, and the holder of the VIP loses power", || {
        kill_holder(&site, vips[0], pods, connections)
    })
}

/// Runs the demo until the Service has its addresses, and leaves the lab up.
pub(super) fn start_and_keep() -> Result<()> {
    let (mut site, _) = start(Topology::new("kube"))?;
    let kubectl = setup::find("kubectl").context("kubectl is missing")?;
    let kubeconfig = site.lab.directory().join("admin.kubeconfig");
    let client = "cargo xtask lab exec --name kube c1 --";
    println!("\nThe cluster stays up. Try:");
    println!("  {client} curl http://{}", site.addresses("web")?[0]);
    println!("  {client} {} --kubeconfig {} get pods -A", kubectl.display(), kubeconfig.display());
    println!("  cargo xtask lab down --name kube");
    site.lab.keep()
}

fn start(topology: Topology) -> Result<(Kubernetes, Vec<Pod>)> {
    let site = run_step("lab: a control plane, and 3 workers with kubelet, containerd and kube-proxy", || {
        let site = Kubernetes::up(topology)?;
        site.boot(&WORKERS)?;
        Ok(site)
    })?;
    run_step("helm install", || {
        site.helm("install", &[])?;
        site.wait_for_chart()?;
        print_indented(&site.kubectl("get pods --namespace=kube-system")?);
        Ok(())
    })?;
    let pods = run_step("a Deployment with a pod on each worker", || site.deploy("web", &WORKERS))?;
    run_step(&format!("kubectl apply -f {MANIFEST}"), || create_service(&site))?;
    Ok((site, pods))
}

fn create_service(site: &Kubernetes) -> Result<()> {
    let started = Instant::now();
    site.apply(&fs::read_to_string(step::workspace().join(MANIFEST))?)?;
    let vips = site.addresses("web")?;
    ensure!(vips.len() == 2, "the Service has not one address of each family: {vips:?}");
    println!("   the Service has its addresses after {:.2} s", started.elapsed().as_secs_f32());
    print_indented(&site.kubectl("get service web")?);
    Ok(())
}

fn open_connections(site: &Kubernetes, vips: &[IpAddr], pods: &[Pod]) -> Result<Vec<KeptConnection>> {
    let targets: Vec<SocketAddr> = vips.iter().map(|vip| SocketAddr::new(*vip, HTTP_PORT)).collect();
    site.wait_until_served(&targets, pods)?;
    print_indented(&retry(|| site.redirector("n1", "status"))?);
    let connections = site.connect(&targets, CONNECTIONS)?;
    for Pod { name, worker, .. } in pods {
        let count = connections.iter().filter(|connection| connection.backend == *name).count();
        println!("   {count} of {CONNECTIONS} connections have reached {name} on {worker}");
    }
    Ok(connections)
}

fn kill_holder(site: &Kubernetes, vip: IpAddr, mut pods: Vec<Pod>, mut connections: Vec<KeptConnection>) -> Result<()> {
    let lab = &site.lab;
    lab.process(&format!("{CONTROL_PLANE}-apiserver"))?.kill()?;
    let holder = site.holder(vip)?;
    let lost = pods.remove(pods.iter().position(|pod| pod.worker == holder).context("the holder has no pod")?);
    connections.retain(|connection| connection.backend != lost.name);

    let stream = Stream::new(DATAGRAMS_PER_SECOND, &[(vip, ECHO_PORT).into()], FLOWS);
    let web = [SocketAddr::new(vip, HTTP_PORT)];
    let mut workload = Workload::for_failover(lab, &stream, &web, 0)?;
    site.power_off(&[&holder])?;
    // Half of the connections send into the gap, and the others are idle until the cluster has recovered.
    let (busy, idle) = connections.split_at(connections.len() / 2);
    busy.iter().try_for_each(KeptConnection::send)?;
    let flows = workload.measure_outage()?.flows;
    println!("   {holder} is dead, with {}; {} holds {vip}", lost.name, site.holder(vip)?);

    let (moved, stayed): (Vec<_>, Vec<_>) = flows.iter().partition(|flow| flow.backends.contains_key(&lost.name));
    for (flows, which) in [(stayed, "to other workers"), (moved, "that needed another pod")] {
        let gap_us = flows.iter().map(|flow| flow.gap_max_us).max().unwrap_or(0);
        println!("   longest gap of {} UDP flows {which}: {} ms", flows.len(), gap_us / 1000);
    }

    site.wait_until_served(&web, &pods)?;
    idle.iter().try_for_each(KeptConnection::send)?;
    let deadline = Instant::now() + CONNECTION_TIMEOUT;
    let responses = connections.iter_mut().map(|one| one.receive(deadline.saturating_duration_since(Instant::now())));
    let broken = responses.filter(Result::is_err).count();
    println!("   {broken} of {} connections to other workers are broken, and new ones work", connections.len());
    ensure!(broken == 0, "connections to surviving workers have broken");
    Ok(())
}

fn print_indented(text: &str) {
    text.lines().for_each(|line| println!("   │ {line}"));
}
