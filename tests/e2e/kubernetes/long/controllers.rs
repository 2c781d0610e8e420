//! Controllers and kube-proxy that are late, or cut off from the API server.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::kubernetes::{API_PORT, CONTROL_PLANE, Kubernetes, Pod};
use lab::testbed::retry;
use lab::traffic::HTTP_PORT;
use serde_json::json;

use super::harness::{
    WORKERS, apply_all, local_service, patch, serve, service, step, targets, up, wait_for_event, wait_until_closed,
};
use crate::harness::wait_until;

const SSH_PORT: u16 = 22;

/// Cuts the chart's pod off from the API server. Kubelet and kube-proxy do not use its cluster IP.
fn cut_off(site: &Kubernetes, worker: &str) -> Result<()> {
    let chain =
        |hook| format!("chain {hook} {{ type filter hook {hook} priority 0; ct original ip daddr 198.19.0.1 drop; }}");
    site.shell(worker, &format!("nft 'table ip cut {{ {}; {}; }}'", chain("input"), chain("output"))).map(drop)
}

fn reconnect(site: &Kubernetes, worker: &str) -> Result<()> {
    site.shell(worker, "nft delete table ip cut").map(drop)
}

#[test]
fn sockets_of_the_hosts_never_answer_at_the_address_of_a_service() -> Result<()> {
    let (site, pods) = up("sshd", &[])?;
    let listen = |worker| Ok(site.lab.host(worker)?.run(|| TcpListener::bind(("::", SSH_PORT)))??);
    let listeners: Vec<TcpListener> = WORKERS.into_iter().map(listen).collect::<Result<_>>()?;
    let count_answers = |targets: &[SocketAddr]| {
        let connect = |target: &&SocketAddr| TcpStream::connect_timeout(target, Duration::from_millis(100)).is_ok();
        site.lab.client().run(|| targets.iter().cycle().take(40).filter(connect).count())
    };

    // The Service is created while kube-proxy has no rule for it.
    WORKERS.iter().try_for_each(|worker| site.lab.process(&format!("{worker}-kube-proxy"))?.kill())?;
    let ports = json!([{ "port": SSH_PORT, "targetPort": HTTP_PORT }]);
    apply_all(&site, &[service("git", json!({ "ports": ports, "ipFamilyPolicy": "RequireDualStack" }))])?;
    let git: Vec<SocketAddr> = site.addresses("git")?.into_iter().map(|vip| (vip, SSH_PORT).into()).collect();
    site.wait_for_members(&WORKERS)?;
    ensure!(count_answers(&git)? == 0);
    WORKERS.iter().try_for_each(|worker| site.start_kube_proxy(worker, &[]))?;
    site.wait_until_served(&git, &pods)?;

    // It is deleted while no controller can notice that, and then with one.
    WORKERS.iter().try_for_each(|worker| cut_off(&site, worker))?;
    site.kubectl("delete service git")?;
    wait_until("nothing answers", || Ok(count_answers(&git)? == 0))?;
    ensure!(site.redirector("n1", "get services")?.contains("default.git"));
    WORKERS.iter().try_for_each(|worker| reconnect(&site, worker))?;
    wait_until("it is gone", || {
        Ok(count_answers(&git)? == 0 && !site.redirector("n1", "get services")?.contains("git"))
    })?;

    for listener in listeners {
        listener.set_nonblocking(true)?;
        ensure!(listener.accept().is_err(), "a host has accepted a connection");
    }
    let own = SocketAddr::from((site.lab.member("n1")?.v4(), SSH_PORT));
    let _listener = listen("n1")?;
    ensure!(count_answers(&[own])? > 0, "the host does not answer at its own address");
    Ok(())
}

#[test]
fn services_outlive_a_controller_and_the_api_server() -> Result<()> {
    let (site, pods) = up("lease", &[])?;
    step("the controller's Node loses the API server", || take_over(&site, &pods))?;
    step("the controller's Node stops forwarding", || stop_forwarding(&site, &pods))?;
    step("the controller's Node cannot check the others", || block_checks(&site))?;
    step("the API server stops, and a node dies", || stop_api_server(&site, pods))
}

fn take_over(site: &Kubernetes, pods: &[Pod]) -> Result<()> {
    let leader = site.lease_holder()?;
    let others: Vec<&str> = WORKERS.into_iter().filter(|worker| *worker != leader).collect();
    let single = serve(site, local_service("single"), &site.deploy("single", &others[..1])?)?;
    let web = serve(site, local_service("web"), pods)?;
    patch(site, "web", json!({ "loadBalancerSourceRanges": ["255.0.0.0/32"] }))?;
    wait_until_closed(site, &web)?;

    let chain = format!("chain input {{ type filter hook input priority 0; tcp sport {API_PORT} drop; }}");
    site.shell(&leader, &format!("nft 'table ip cut {{ {chain}; }}'"))?;
    patch(site, "web", json!({ "loadBalancerSourceRanges": null }))?;
    wait_for_event(site, "service/web", &format!("{leader} has not applied"))?;
    site.wait_until_served(&web, &[])?;
    site.wait_until_served(&single, &site.deploy("single", &others[1..])?)?;
    retry(|| {
        let status = site.redirector("n1", "status").unwrap_or_else(|error| format!("{error:#}"));
        ensure!(status.contains("controller-missing"), "{status}");
        Ok(())
    })?;
    reconnect(site, &leader)?;
    site.wait_for_members(&WORKERS)
}

/// The checks of the controller reach the pods of its own Node even then.
fn stop_forwarding(site: &Kubernetes, pods: &[Pod]) -> Result<()> {
    let web = serve(site, local_service("web"), pods)?;
    let leader = site.lease_holder()?;
    site.shell(&leader, "echo 0 > /proc/sys/net/ipv4/ip_forward")?;
    wait_for_event(site, "service/web", &format!("a node port of {leader} reaches"))?;
    site.wait_until_served(&web, &[])?;
    site.shell(&leader, "echo 1 > /proc/sys/net/ipv4/ip_forward").map(drop)
}

fn block_checks(site: &Kubernetes) -> Result<()> {
    let leader = site.lease_holder()?;
    let chain = "chain output { type filter hook output priority -300; oif != lo tcp dport 30000-32767 drop; }";
    site.shell(&leader, &format!("nft 'table inet checks {{ {chain}; }}'"))?;
    wait_until("another pod leads", || Ok(site.lease_holder()? != leader))?;
    site.shell(&leader, "nft delete table inet checks").map(drop)
}

fn stop_api_server(site: &Kubernetes, mut pods: Vec<Pod>) -> Result<()> {
    let web = serve(site, local_service("web"), &pods)?;
    let leader = site.lease_holder()?;
    // A new allocation would now give `web` the lower address.
    let freed = targets(site, "single")?;
    site.kubectl("delete service single")?;
    site.lab.process(&format!("{CONTROL_PLANE}-apiserver"))?.kill()?;
    site.power_off(&[&leader])?;
    pods.retain(|pod| pod.worker != leader);
    site.wait_until_served(&web, &pods)?;

    site.start_api_server(CONTROL_PLANE)?;
    let new = serve(site, service("new", json!({ "externalTrafficPolicy": "Local" })), &pods)?;
    ensure!(new == freed, "the address of the deleted Service is not free");
    ensure!(targets(site, "web")? == web, "the address has changed");
    Ok(())
}
