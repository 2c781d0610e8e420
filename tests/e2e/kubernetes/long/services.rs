//! Kinds of Services, and many of them.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Result, ensure};
use lab::testbed::kubernetes::Kubernetes;
use lab::testbed::{Role, retry, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT, RESPONSE_TIMEOUT, ask};
use serde_json::json;

use super::harness::{apply_all, ensure_unbroken, patch, service, targets, up, wait_for_event};
use crate::harness::wait_until;

#[test]
fn each_kind_of_service_is_served_beside_refused_ones() -> Result<()> {
    let (site, pods) = up("kinds", &[])?;
    let command = |line| site.redirector("n1", line);
    command("add pool default.clash")?;
    let long_name = "a".repeat(63);
    let services = [
        service("outside", json!({ "loadBalancerIP": Role::Fabric.v4() })),
        service("sctp", json!({ "ports": [{ "port": 9, "protocol": "SCTP" }] })),
        service("clash", json!({ "externalTrafficPolicy": "Local" })),
        service("unnamed", json!({ "ports": [{ "port": HTTP_PORT, "targetPort": "typo" }] })),
        service("foreign", json!({ "loadBalancerClass": null })),
        service("dual", json!({ "ipFamilyPolicy": "RequireDualStack"})),
        service("asks", json!({ "loadBalancerIP": vip4(77) })),
        service(&long_name, json!({ "externalTrafficPolicy": "Local", "ipFamilies": ["IPv6"] })),
    ];
    apply_all(&site, &services)?;

    for name in ["dual", "asks", &long_name] {
        site.wait_until_served(&targets(&site, name)?, &pods)?;
    }
    for vip in site.addresses("dual")? {
        retry(|| site.lab.client().run(|| ask((vip, ECHO_PORT).into(), None, b"echo", RESPONSE_TIMEOUT))?)?;
    }
    ensure!(site.addresses("asks")? == [vip4(77)]);

    wait_for_event(&site, "service/outside", "outside the ranges")?;
    wait_for_event(&site, "service/unnamed", "targetPort")?;
    wait_for_event(&site, "service/sctp", "neither TCP nor UDP")?;
    wait_for_event(&site, "service/clash", "pool default.clash")?;
    ensure!(site.kubectl("get services outside sctp clash foreign")?.matches("<pending>").count() == 4);

    command("rollback")?;
    apply_all(&site, &[service("heir", json!({ "loadBalancerIP": vip4(77) }))])?;
    wait_for_event(&site, "service/heir", "another Service")?;
    site.kubectl("delete service asks")?;
    site.kubectl(r#"patch service dual --patch={"spec":{"externalTrafficPolicy":"Local"}}"#)?;
    for name in ["heir", "clash", "dual"] {
        site.wait_until_served(&targets(&site, name)?, &pods)?;
    }
    for (name, policy) in [("clash", "Cluster"), ("heir", "Local")] {
        let mut connections = site.connect(&targets(&site, name)?, 60)?;
        let before = count_commits(&site)?;
        patch(&site, name, json!({ "externalTrafficPolicy": policy }))?;
        wait_until("the policy applies", || Ok(count_commits(&site)? > before))?;
        site.wait_until_served(&targets(&site, name)?, &pods)?;
        ensure_unbroken(&mut connections)?;
    }
    // `status` names only the first few.
    ensure!(retry(|| command("status"))?.contains("up (default.aaa"));
    ensure!(command("get services")?.contains("default.dual.udp6"));

    site.kubectl("delete services --field-selector=spec.type=LoadBalancer")?;
    wait_until("no service is left", || Ok(!command("get services")?.contains("default.")))
}

/// Returns how many changes the controller has made.
fn count_commits(site: &Kubernetes) -> Result<usize> {
    let log = site.kubectl(&format!("logs -n kube-system {}", site.chart_pod(&site.lease_holder()?)?))?;
    Ok(log.matches("committed revision").count())
}

#[test]
fn five_hundred_services_are_served() -> Result<()> {
    const COUNT: usize = 500;
    let (site, _) = up("many", &[])?;
    let numbered = |number: usize| {
        let policy = if number.is_multiple_of(10) { "Local" } else { "Cluster" };
        service(&format!("web{number}"), json!({ "externalTrafficPolicy": policy, "ports": [{ "port": HTTP_PORT }] }))
    };

    let started = Instant::now();
    apply_all(&site, &(0..COUNT).map(numbered).collect::<Vec<_>>())?;
    println!("kubectl has created {COUNT} Services after {:.1?}", started.elapsed());
    let vips = retry(|| {
        let vips = site.kubectl("get services -o jsonpath={.items[*].status.loadBalancer.ingress[*].ip}")?;
        let count = vips.split_whitespace().count();
        ensure!(count == COUNT, "only {count} Services have an address");
        Ok(vips)
    })?;
    println!("all have an address after {:.1?}", started.elapsed());

    for (number, vip) in vips.split_whitespace().enumerate() {
        retry(|| site.connect(&[SocketAddr::new(vip.parse()?, HTTP_PORT)], 1))?;
        // All network namespaces share one neighbour table of 1,024 entries.
        if number.is_multiple_of(100) {
            site.lab.client().ip(&["neighbour flush dev eth0"])?;
        }
    }
    println!("all have served a request after {:.1?}", started.elapsed());
    retry(|| site.redirector("n1", "status")).map(drop)
}
