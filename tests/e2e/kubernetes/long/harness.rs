//! What the tests of Kubernetes share.

use std::net::{SocketAddr, UdpSocket};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::kubernetes::{Kubernetes, Pod, PodNetwork};
use lab::testbed::{Topology, retry};
use lab::traffic::{CONNECTION_TIMEOUT, Clients, ECHO_PORT, HTTP_PORT, KeptConnection, RESPONSE_TIMEOUT};
use serde_json::{Value, json};

pub(super) const WORKERS: [&str; 3] = ["n1", "n2", "n3"];
pub(super) const POLICIES: [&str; 2] = ["Cluster", "Local"];
pub(super) const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Starts [`WORKERS`], without the chart. The workers up to `n6` can boot later.
pub(super) fn boot(name: &str) -> Result<Kubernetes> {
    boot_with(name, PodNetwork::Vxlan)
}

pub(super) fn boot_with(name: &str, pod_network: PodNetwork) -> Result<Kubernetes> {
    let mut site = Kubernetes::up(Topology { nodes: 6, between: true, ..Topology::for_test(name) })?;
    site.pod_network = pod_network;
    site.boot(&WORKERS)?;
    Ok(site)
}

/// Also installs the chart with further arguments, and deploys `web` on each worker.
pub(super) fn up(name: &str, arguments: &[&str]) -> Result<(Kubernetes, Vec<Pod>)> {
    install(boot(name)?, arguments)
}

pub(super) fn install(site: Kubernetes, arguments: &[&str]) -> Result<(Kubernetes, Vec<Pod>)> {
    site.helm("install", arguments)?;
    let pods = site.deploy("web", &WORKERS)?;
    site.wait_for_chart()?;
    Ok((site, pods))
}

/// Runs a step of a test, and prints its time.
pub(super) fn step<T>(name: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    let result = work().with_context(|| name.to_owned());
    println!("{:5.1} s  {name}", started.elapsed().as_secs_f32());
    result
}

/// Returns a Service for the pods of `web`. `spec` has the fields that differ from the usual ones.
pub(super) fn service(name: &str, mut spec: Value) -> Value {
    for (field, usual) in [
        ("type", json!("LoadBalancer")),
        ("loadBalancerClass", json!("redirector")),
        ("selector", json!({ "app": "web" })),
        (
            "ports",
            json!([{ "name": "http", "port": HTTP_PORT }, { "name": "echo", "port": ECHO_PORT, "protocol": "UDP" }]),
        ),
    ] {
        if spec.get(field).is_none() {
            spec[field] = usual;
        }
    }
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec })
}

/// Returns a Service with policy `Local`, for the pods with the same name.
pub(super) fn local_service(app: &str) -> Value {
    service(app, json!({ "externalTrafficPolicy": "Local", "selector": { "app": app } }))
}

pub(super) fn apply_all(site: &Kubernetes, items: &[Value]) -> Result<()> {
    site.apply(&json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string())
}

pub(super) fn patch(site: &Kubernetes, service: &str, spec: Value) -> Result<()> {
    site.kubectl(&format!("patch service {service} --type=merge --patch={}", json!({ "spec": spec }))).map(drop)
}

/// Waits for the addresses of a Service, and returns them with the port of the web server.
pub(super) fn targets(site: &Kubernetes, service: &str) -> Result<Vec<SocketAddr>> {
    Ok(site.addresses(service)?.into_iter().map(|vip| SocketAddr::new(vip, HTTP_PORT)).collect())
}

/// Applies a Service, waits until it reaches these pods, and returns its [`targets`].
pub(super) fn serve(site: &Kubernetes, service: Value, pods: &[Pod]) -> Result<Vec<SocketAddr>> {
    site.apply(&service.to_string())?;
    let targets = targets(site, service["metadata"]["name"].as_str().context("a Service has a name")?)?;
    site.wait_until_served(&targets, pods)?;
    Ok(targets)
}

/// Waits for an Event of an object, such as `service/web`.
pub(super) fn wait_for_event(site: &Kubernetes, object: &str, text: &str) -> Result<()> {
    retry(|| {
        let events = site.kubectl(&format!("events --all-namespaces --for {object}"))?;
        let event = events.lines().find(|event| event.contains(text));
        println!("{}", event.with_context(|| format!("{object} has no Event with `{text}`: {events}"))?);
        Ok(())
    })
}

/// Waits until several requests in a row fail.
pub(super) fn wait_until_closed(site: &Kubernetes, targets: &[SocketAddr]) -> Result<()> {
    retry(|| {
        ensure!((0..3).all(|_| site.connect(targets, 1).is_err()), "{targets:?} is still served");
        Ok(())
    })
}

pub(super) fn ensure_unbroken(connections: &mut [KeptConnection]) -> Result<()> {
    ensure!(!connections.is_empty(), "there is no connection to check");
    connections.iter().try_for_each(KeptConnection::send)?;
    for connection in connections {
        let result = connection.receive(CONNECTION_TIMEOUT);
        result.with_context(|| {
            format!("{} to {} at {} is broken", connection.source, connection.backend, connection.target)
        })?;
    }
    Ok(())
}

/// Opens new connections throughout a change, and fails if one of them does.
pub(super) fn without_failed_requests<T>(
    site: &Kubernetes,
    targets: &[SocketAddr],
    change: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let mut clients = Clients::new(&site.lab);
    clients.start_requests(targets, 60)?;
    let result = change()?;
    let requests = clients.collect();
    let failed: Vec<_> = requests.iter().filter(|request| request.result.is_err()).collect();
    println!("{} of {} requests have failed", failed.len(), requests.len());
    ensure!(failed.is_empty() && !requests.is_empty(), "{failed:?}");
    Ok(result)
}

/// UDP flows of the client that keep their ports.
pub(super) struct UdpFlows(Vec<UdpSocket>);

impl UdpFlows {
    pub(super) fn open(site: &Kubernetes, target: SocketAddr) -> Result<Self> {
        let open = |_| {
            let socket = UdpSocket::bind("[::]:0")?;
            socket.connect(target)?;
            socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            Ok(socket)
        };
        site.lab.client().run(|| (0..10).map(open).collect::<Result<_>>().map(Self))?
    }

    /// Sends on all flows without a pause, until each gets its reply from a pod that is `expected`.
    pub(super) fn wait_for(&self, expected: impl Fn(&str) -> bool) -> Result<()> {
        retry(|| {
            self.0.iter().try_for_each(|socket| socket.send(b"echo").map(drop))?;
            let pods: Vec<String> = self.0.iter().map(last_reply).collect::<Result<_>>()?;
            ensure!(pods.iter().all(|pod| expected(pod)), "the flows reach {pods:?}");
            Ok(())
        })
    }
}

/// Waits for a reply, and returns the pod of the newest one.
fn last_reply(socket: &UdpSocket) -> Result<String> {
    let mut reply = [0; 128];
    let mut length = socket.recv(&mut reply).context("a flow gets no reply")?;
    socket.set_nonblocking(true)?;
    while let Ok(next) = socket.recv(&mut reply) {
        length = next;
    }
    socket.set_nonblocking(false)?;
    Ok(String::from_utf8_lossy(&reply[..length]).trim_end_matches(" echo").to_owned())
}
