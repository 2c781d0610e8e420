//! Pods are replaced, and parts of the control plane fail.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::Process;
use lab::testbed::kubernetes::{CONTROL_PLANE, Kubernetes, Pod};
use lab::traffic::{CONNECTION_TIMEOUT, Pattern};
use lab::workload::Workload;
use serde_json::json;

use super::{apply_all, service, targets, up};

/// How long a terminating pod goes on serving, as with a `preStop` hook.
const PRE_STOP: Duration = Duration::from_secs(5);

/// Starts a new pod and ends the old one, as a Deployment does. Connections to the old pod must work until its end.
fn replace(site: &Kubernetes, old: Pod, app: &str, number: u8, worker: &str) -> Result<Pod> {
    let mut connections = site.connect(&targets(site, app)?, 60)?;
    let new = site.start_pod(app, number, worker)?;
    site.kubectl(&format!("delete pod {} --wait=false", old.name))?;
    thread::sleep(PRE_STOP);
    for connection in &mut connections {
        connection.send()?;
        connection.receive(CONNECTION_TIMEOUT)?;
    }

    let name = old.name.clone();
    drop(old);
    site.kubectl(&format!("delete pod {name} --force"))?;
    Ok(new)
}

#[test]
fn rolling_replacement_of_all_pods_fails_no_request() -> Result<()> {
    let site = up("rolling")?;
    site.start_controllers(&site.controller_container()?)?;
    let old = [site.start_pod("web", 1, "n1")?, site.start_pod("web", 2, "n2")?, site.start_pod("web", 3, "n3")?];
    let single = site.start_pod("single", 4, "n1")?;
    let services = [
        service("web", json!({ "externalTrafficPolicy": "Local", "ipFamilyPolicy": "RequireDualStack" })),
        service("cluster", json!({})),
        service("single", json!({ "externalTrafficPolicy": "Local", "selector": { "app": "single" } })),
    ];
    apply_all(&site, &services)?;
    let all = [targets(&site, "web")?, targets(&site, "cluster")?, targets(&site, "single")?].concat();
    site.wait_until_served(&all, &old)?;

    let mut workload = Workload::new(&site.lab);
    workload.start_clients(Pattern::NatWeb, &all, 12)?;
    let mut new = vec![replace(&site, single, "single", 5, "n2")?];
    // The pods move to a new worker, to one that has a pod, and to one that has just lost its pod.
    for ((pod, worker), number) in old.into_iter().zip(["b2", "n3", "n2"]).zip(6..) {
        new.push(replace(&site, pod, "web", number, worker)?);
    }
    site.wait_until_served(&all, &new)?;

    let requests = workload.collect();
    let failed: Vec<_> = requests.iter().filter(|request| request.result.is_err()).collect();
    println!("{} of {} requests have failed", failed.len(), requests.len());
    ensure!(failed.is_empty(), "{failed:?}");
    Ok(())
}

#[test]
fn addresses_outlive_the_api_server_the_controllers_and_the_leader() -> Result<()> {
    let site = up("outage")?;
    let lab = &site.lab;
    let pods = site.start_pods("web")?;
    let container = site.controller_container()?;
    let controllers = site.start_controllers(&container)?;
    let local = |name| service(name, json!({ "externalTrafficPolicy": "Local" }));
    apply_all(&site, &[local("gone"), local("web")])?;
    let gone = targets(&site, "gone")?;
    let web = targets(&site, "web")?;
    site.wait_until_served(&web, &pods)?;

    // A new allocation would now give `web` the lower address.
    controllers.iter().try_for_each(Process::kill)?;
    site.kubectl("delete service gone")?;
    lab.process(&format!("{CONTROL_PLANE}-apiserver"))?.kill()?;
    lab.nodes().iter().try_for_each(|node| lab.kill_agent(node).map(drop))?;
    let controllers = site.start_controllers(&container)?;
    lab.heal()?;
    let has_tried = |controller: &Process| controller.log_tail().contains("cannot watch services");
    controllers[0].wait_until("a controller misses the API server", || Ok(controllers.iter().any(has_tried)))?;
    site.wait_until_served(&web, &pods)?;

    let leader = lab.leader()?;
    lab.kill(&leader)?;
    let pods: Vec<Pod> = pods.into_iter().filter(|pod| pod.worker != leader).collect();
    site.wait_until_served(&web, &pods)?;

    site.start_api_server(CONTROL_PLANE)?;
    ensure!(targets(&site, "web")? == web, "the address has changed");
    apply_all(&site, &[local("new")])?;
    ensure!(targets(&site, "new")? == gone, "the address of the deleted Service is not free");
    site.wait_until_served(&gone, &pods)
}
