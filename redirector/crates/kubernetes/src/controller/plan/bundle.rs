//! Writes the VIPs, services and pool of a Service as TOML. Backends are workers, on which kube-proxy accepts the VIP.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::{EXCLUDE_LABEL, Resources, WORKERS, full_name, internal_addresses, is_local, spec};

const PROTOCOLS: [&str; 2] = ["tcp", "udp"];

/// The port at which kube-proxy reports its own health.
const KUBE_PROXY_PORT: i32 = 10256;

/// The form of `loadBalancerSourceRanges` that older manifests have.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Redirector's names have 63 characters, and `.tcp6` needs five.
const NAME_LENGTH_MAX: usize = 58;

/// The Nodes that may get traffic, and the endpoints on them.
pub(super) struct Workers<'a> {
    /// By the Node's name. Frames go to a MAC address, so one address serves both families.
    addresses: BTreeMap<String, IpAddr>,
    /// By the full name of their Service.
    slices: HashMap<String, Vec<&'a EndpointSlice>>,
}

impl<'a> Workers<'a> {
    pub(super) fn new(resources: &'a Resources) -> Self {
        // Probes decide about health. The condition `Ready` is slow, and wrong while the control plane has a fault.
        let nodes = resources.nodes.iter().filter(|node| !node.labels().contains_key(EXCLUDE_LABEL));
        let addresses = nodes.filter_map(|node| Some((node.name_any(), internal_addresses(node).next()?))).collect();

        let mut slices: HashMap<String, Vec<&EndpointSlice>> = HashMap::new();
        for slice in &resources.slices {
            if let Some(service) = slice.labels().get("kubernetes.io/service-name") {
                slices.entry(format!("{}/{service}", slice.namespace().unwrap_or_default())).or_default().push(slice);
            }
        }
        Self { addresses, slices }
    }

    /// Returns the bundle with the pool of all workers.
    pub(super) fn shared_bundle(&self) -> String {
        let backends = self.addresses.keys().map(|worker| self.backend(worker)).collect();
        to_toml(&json!({ "pool": [pool(WORKERS, KUBE_PROXY_PORT, backends)] }))
    }

    /// Returns whether a Service has the family of each worker's address.
    fn are_in_families_of(&self, service: &Service) -> bool {
        let has_family = |name: &str| spec(service).ip_families.iter().flatten().any(|family| family == name);
        self.addresses.values().all(|address| has_family(if address.is_ipv4() { "IPv4" } else { "IPv6" }))
    }

    fn backend(&self, worker: &str) -> Value {
        json!({ "name": shorten(worker), "address": self.addresses[worker] })
    }

    /// Returns the backends of a Service with policy `Local`.
    fn local_backends(&self, service: &Service) -> Vec<Value> {
        let ready_pods = self.ready_pods(service);
        let is_any_ready = ready_pods.values().any(|pods| !pods.is_empty());
        let mut backends = Vec::new();
        for (worker, pods) in ready_pods {
            let mut backend = self.backend(worker);
            // A pool needs an active backend, so the last pods do not drain.
            if pods.is_empty() && is_any_ready {
                backend["state"] = "draining".into();
            }
            // A new weight would move clients to workers that do not know their pods.
            if pods.len() > 1 && !has_affinity(service) {
                backend["weight"] = pods.len().into();
            }
            backends.push(backend);
        }
        backends
    }

    /// Returns the addresses of a Service's ready pods on each worker that has a ready or a terminating one.
    fn ready_pods(&self, service: &Service) -> BTreeMap<&'a String, BTreeSet<&'a String>> {
        // A pod is in a slice of each family.
        let family = spec(service).ip_families.iter().flatten().next();
        let slices = self.slices.get(&full_name(service)).into_iter().flatten();
        let slices = slices.filter(|slice| Some(&slice.address_type) == family);

        let mut pods: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for endpoint in slices.flat_map(|slice| &slice.endpoints) {
            let Some(worker) = endpoint.node_name.as_ref().filter(|name| self.addresses.contains_key(*name)) else {
                continue;
            };
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            if conditions.ready.unwrap_or(true) {
                pods.entry(worker).or_default().extend(endpoint.addresses.first());
            } else if conditions.terminating == Some(true) {
                pods.entry(worker).or_default();
            }
        }
        pods
    }
}

/// Refuses a port whose protocol the data plane cannot balance.
pub(super) fn check_ports(service: &Service) -> Result<(), String> {
    match spec(service).ports.iter().flatten().find(|port| !PROTOCOLS.contains(&protocol_of(port).as_str())) {
        Some(port) => Err(format!("port {} is neither TCP nor UDP: move it to a Service of type NodePort", port.port)),
        None => Ok(()),
    }
}

/// Returns the bundle of a Service, or why it cannot have one.
pub(super) fn of_service(
    service: &Service,
    addresses: &[IpAddr],
    advertise: &str,
    workers: &Workers<'_>,
) -> Result<String, String> {
    let name = shorten(&full_name(service).replace('/', "."));
    let mut pools = Vec::new();
    if is_local(service) {
        let port = spec(service).health_check_node_port.ok_or("policy Local needs a healthCheckNodePort: set one")?;
        // kube-proxy opens that port only in the Service's families, so all probes would fail.
        let port = if workers.are_in_families_of(service) { port } else { KUBE_PROXY_PORT };
        pools.push(pool(&name, port, workers.local_backends(service)));
    }

    let sources = source_ranges(service)?;
    let services: Vec<Value> = addresses.iter().flat_map(|vip| services_at(*vip, service, &name, &sources)).collect();
    let vips: Vec<Value> = addresses.iter().map(|vip| json!({ "address": vip, "advertise": advertise })).collect();
    Ok(to_toml(&json!({ "vip": vips, "service": services, "pool": pools })))
}

/// Returns a service for each protocol at one address.
fn services_at(vip: IpAddr, service: &Service, name: &str, sources: &BTreeSet<IpNet>) -> Vec<Value> {
    let clients: Vec<&IpNet> = sources.iter().filter(|range| range.addr().is_ipv4() == vip.is_ipv4()).collect();
    // An empty list would admit all clients of this family.
    if clients.is_empty() && !sources.is_empty() {
        return Vec::new();
    }

    let mut services = Vec::new();
    for protocol in PROTOCOLS {
        let ports = spec(service).ports.iter().flatten().filter(|port| protocol_of(port) == protocol);
        let ports: BTreeSet<i32> = ports.map(|port| port.port).collect();
        if ports.is_empty() {
            continue;
        }
        let mut table = json!({
            "name": format!("{name}.{protocol}{}", if vip.is_ipv6() { "6" } else { "" }),
            "vip": vip,
            "protocol": protocol,
            "ports": ports,
            "pool": if is_local(service) { name } else { WORKERS },
        });
        if has_affinity(service) {
            table["hash"] = "client".into();
        }
        if !clients.is_empty() && clients.iter().all(|range| range.prefix_len() > 0) {
            table["clients"] = json!(clients);
        }
        services.push(table);
    }
    services
}

fn pool(name: &str, health_port: i32, backends: Vec<Value>) -> Value {
    json!({
        "name": name,
        // L4 checks do not get through kube-proxy. Panic mode would send clients to workers without a pod.
        "health": { "l4_check": "off", "panic_threshold": 0 },
        "probe": { "kind": "http", "port": health_port, "path": "/healthz", "interval": "1s", "rise": 1 },
        "backend": backends,
    })
}

fn protocol_of(port: &ServicePort) -> String {
    port.protocol.as_deref().unwrap_or("TCP").to_lowercase()
}

fn has_affinity(service: &Service) -> bool {
    spec(service).session_affinity.as_deref() == Some("ClientIP")
}

fn source_ranges(service: &Service) -> Result<BTreeSet<IpNet>, String> {
    let list = match &spec(service).load_balancer_source_ranges {
        Some(ranges) if !ranges.is_empty() => ranges.join(","),
        _ => service.annotations().get(SOURCE_RANGES_ANNOTATION).cloned().unwrap_or_default(),
    };
    let parse = |text: &str| match text.parse::<IpNet>() {
        Ok(range) => Ok(range.trunc()),
        Err(_) => Err(format!("{text:?} in loadBalancerSourceRanges is not a prefix: write one such as 192.0.2.0/24")),
    };
    list.split(',').map(str::trim).filter(|text| !text.is_empty()).map(parse).collect()
}

/// Replaces the end of a long name by its hash (FNV-1a). No name of Kubernetes has an underscore.
fn shorten(name: &str) -> String {
    if name.len() <= NAME_LENGTH_MAX {
        return name.to_owned();
    }
    let hash = name.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let end = format!("_{hash:08x}");
    name.chars().take(NAME_LENGTH_MAX - end.len()).chain(end.chars()).collect()
}

fn to_toml(tables: &Value) -> String {
    toml::to_string(tables).expect("the tables have no null")
}
