//! Pools, shared addresses, and Services that MetalLB has served.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::kubernetes::{CONTROL_PLANE, Kubernetes, Pod};
use lab::testbed::{Between, Place, retry, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT, RESPONSE_TIMEOUT, ask};
use serde_json::{Value, json};

use super::harness::{WORKERS, apply_all, boot, ensure_unbroken, patch, serve, service, step, targets, wait_for_event};
use crate::harness::wait_until;

/// The address of a host on the second interface that is not a Node.
const ROUTER: &str = "10.78.100.254";

/// Several times as long as a node needs to take a VIP from a peer.
const OBSERVATION: Duration = Duration::from_secs(5);

fn annotated(mut service: Value, annotation: &str, value: &str) -> Value {
    service["metadata"]["annotations"][annotation] = value.into();
    service
}

fn in_pool(name: &str, pool: &str) -> Value {
    annotated(service(name, json!({})), "metallb.io/address-pool", pool)
}

#[test]
fn services_of_metallb_keep_their_addresses_pools_and_sharing() -> Result<()> {
    let site = boot("pools")?;
    let pods = site.deploy("web", &WORKERS)?;
    // The state that MetalLB leaves: an address in the status, for which a Node answers ARP.
    let old = vip4(77);
    apply_all(&site, &[service("old", json!({ "loadBalancerClass": null }))])?;
    let status = json!({ "status": { "loadBalancer": { "ingress": [{ "ip": old }] } } });
    site.kubectl(&format!("patch service old --subresource=status --patch={status}"))?;
    site.shell("n2", &format!("ip address add {old}/32 dev lo"))?;
    site.wait_until_served(&targets(&site, "old")?, &pods)?;

    site.helm("install", &["--set=defaultClass=true"])?;
    site.wait_for_chart()?;
    site.wait_until_served(&[(old, HTTP_PORT).into()], &pods)?;
    site.shell("n2", &format!("ip address delete {old}/32 dev lo"))?;
    site.lab.client().ip(&["neighbour flush dev eth0"])?;
    site.wait_until_served(&[(old, HTTP_PORT).into()], &pods)?;

    let pools = json!([
        { "name": "shop", "addresses": ["10.77.110.0/28"], "namespaces": ["shop"] },
        { "name": "second", "addresses": ["10.78.100.1"], "autoAssign": false, "interface": "eth1" },
        { "name": "typo", "addresses": ["10.99.0.1-10.99.0.9"], "autoAssign": false },
    ]);
    // The agents must attach to the interface of `second`.
    site.helm("upgrade", &["--set=defaultClass=true", &format!("--set-json=pools={pools}")])?;
    step("pools", || use_pools(&site))?;
    step("the workers have a strict rp_filter", || report_strict_rp_filter(&site))?;
    step("the interface of a pool has no carrier", || {
        site.lab.unlink(&Place::fabric(Between::A))?;
        wait_for_event(&site, "service/second", "no carrier")
    })?;
    step("a shared address", || share_address(&site, &pods))?;
    step("another host has the address", || {
        site.lab.host(CONTROL_PLANE)?.ip(&[format!("address add {}/32 dev eth0", vip4(88))])?;
        let taken = annotated(service("taken", json!({})), "metallb.io/loadBalancerIPs", &vip4(88).to_string());
        apply_all(&site, &[taken])?;
        wait_for_event(&site, "service/taken", "answers for it")
    })
}

#[test]
fn addresses_of_hosts_stay_theirs_through_joins_and_restarts() -> Result<()> {
    let site = boot("hosts")?;
    site.lab.host(CONTROL_PLANE)?.ip(&[format!("address add {ROUTER}/32 dev eth1")])?;
    let pods = site.deploy("web", &WORKERS)?;
    // The first member cannot know the addresses of the others.
    let owners = [("router", ROUTER), ("n1", "10.78.1.1"), ("n2", "10.78.1.2"), ("n3", "10.78.1.3")];
    apply_all(&site, &owners.map(|(name, address)| service(name, json!({ "loadBalancerIP": address }))))?;
    let pools = json!([{ "name": "second", "addresses": ["10.78.0.0/16"], "autoAssign": false, "interface": "eth1" }]);
    site.helm("install", &[&format!("--set-json=pools={pools}")])?;

    let ensure_not_taken = |new_service: &str| {
        site.wait_for_chart()?;
        serve(&site, service(new_service, json!({})), &pods)?;
        thread::sleep(OBSERVATION);
        for worker in WORKERS {
            let log = site.kubectl(&format!("logs -n kube-system {}", site.chart_pod(worker)?))?;
            for (owner, address) in owners.iter().filter(|(owner, _)| *owner != worker) {
                let is_taken = log.contains(&format!("VIP acquired vip={address}"));
                ensure!(!is_taken, "{worker} has taken the address of {owner}");
            }
        }
        owners.iter().try_for_each(|(owner, _)| ensure_never_assigned(&site, owner))
    };
    step("the Nodes join", || ensure_not_taken("first"))?;
    site.kubectl("delete pods --all -n kube-system")?;
    step("all pods restart", || ensure_not_taken("second"))?;
    owners.iter().try_for_each(|(owner, address)| wait_for_event(&site, &format!("service/{owner}"), address))
}

fn use_pools(site: &Kubernetes) -> Result<()> {
    site.kubectl("create namespace shop")?;
    let mut cart = service("cart", json!({}));
    cart["metadata"]["namespace"] = "shop".into();
    apply_all(site, &[cart, in_pool("second", "second"), in_pool("stranger", "shop"), in_pool("typo", "typo")])?;
    ensure!(site.addresses("cart --namespace=shop")? == [IpAddr::from([10, 77, 110, 1])]);
    wait_for_event(site, "service/stranger", "has no pool shop")?;
    wait_for_event(site, "service/typo", "in no subnet of the nodes")?;
    wait_for_event(site, "service/cart", "no ready endpoint")?;
    ensure!(site.kubectl("get services stranger typo")?.matches("<pending>").count() == 2);

    let second = SocketAddr::from(([10, 78, 100, 1], ECHO_PORT));
    let neighbour = site.lab.host(CONTROL_PLANE)?;
    retry(|| neighbour.run(|| (0..30).try_for_each(|_| ask(second, None, b"echo", RESPONSE_TIMEOUT).map(drop)))?)
}

/// A Service keeps its condition after it has lost its address.
fn ensure_never_assigned(site: &Kubernetes, service: &str) -> Result<()> {
    let conditions = site.kubectl(&format!("get service {service} -o jsonpath={{.status.conditions}}"))?;
    ensure!(conditions.is_empty(), "{service} has had the address of a host: {conditions}");
    Ok(())
}

fn report_strict_rp_filter(site: &Kubernetes) -> Result<()> {
    for worker in WORKERS {
        site.shell(worker, "echo 1 | tee /proc/sys/net/ipv4/conf/*/rp_filter")?;
    }
    let socket = || UdpSocket::bind("0.0.0.0:0");
    let send = || (0..30).try_for_each(|_| socket()?.send_to(b"echo", ("10.78.100.1", ECHO_PORT)).map(drop));
    wait_until("an Event names the setting", || {
        site.lab.host(CONTROL_PLANE)?.run(send)??;
        Ok(site.kubectl("events --for service/second")?.contains("rp_filter=2"))
    })
}

fn share_address(site: &Kubernetes, web_pods: &[Pod]) -> Result<()> {
    const OTHER_PORT: u16 = 8080;
    let shared = |name, spec| annotated(service(name, spec), "metallb.universe.tf/allow-shared-ip", "key");
    let first = serve(site, shared("first", json!({})), web_pods)?[0].ip();
    let pods = site.deploy("other", &["n3"])?;
    let other = json!({
        "externalTrafficPolicy": "Local",
        "selector": { "app": "other" },
        "ports": [{ "port": OTHER_PORT, "targetPort": HTTP_PORT }],
    });
    apply_all(site, &[shared("other", other), shared("clash", json!({ "loadBalancerIP": first }))])?;
    let target = [SocketAddr::new(first, OTHER_PORT)];
    site.wait_until_served(&target, &pods)?;
    wait_for_event(site, "service/clash", "port 80/tcp")?;

    let mut connections = site.connect(&target, 20)?;
    site.kubectl("delete service first")?;
    site.wait_until_served(&targets(site, "clash")?, web_pods)?;

    // While it has the address in its status, kube-proxy may give it the clients of `other`.
    patch(site, "clash", json!({ "ports": [{ "port": OTHER_PORT, "targetPort": HTTP_PORT }] }))?;
    wait_until("it loses the address", || Ok(site.kubectl("get service clash")?.contains("<pending>")))?;
    wait_until("only `other` answers", || {
        Ok(site.connect(&target, 30).is_ok_and(|all| all.iter().all(|one| one.backend == pods[0].name)))
    })?;
    ensure_unbroken(&mut connections)
}
