//! The Services of the site, and what a faulty worker may do to each.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use promises::Exemption;
use serde_json::{Value, json};

use super::fault::Fault;
use crate::testbed::kubernetes::{Kubernetes, Pod, translating_worker};
use crate::traffic::{ECHO_PORT, Flow, HTTP_PORT};

/// The kind of a Service. All have both IP versions.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Cluster,
    /// Policy `Cluster` with `trafficDistribution: PreferSameNode`.
    SameNode,
    Local,
    /// Policy `Local` without a TCP port.
    OnlyUdp,
}

impl Kind {
    fn spec(self) -> Value {
        let udp = json!({ "name": "echo", "port": ECHO_PORT, "protocol": "UDP" });
        let both = json!([{ "name": "http", "port": HTTP_PORT }, udp]);
        match self {
            Self::Cluster => json!({ "ports": both }),
            Self::SameNode => json!({ "ports": both, "trafficDistribution": "PreferSameNode" }),
            Self::Local => json!({ "ports": both, "externalTrafficPolicy": "Local" }),
            Self::OnlyUdp => json!({ "ports": [udp], "externalTrafficPolicy": "Local" }),
        }
    }
}

/// A Service and its pods.
pub(super) struct Application {
    pub(super) name: &'static str,
    pub(super) vips: Vec<IpAddr>,
    pub(super) pods: Vec<Pod>,
    kind: Kind,
}

impl Application {
    pub(super) fn deploy(site: &Kubernetes, name: &'static str, kind: Kind, workers: &[&str]) -> Result<Self> {
        let pods = site.deploy(name, workers)?;
        let mut spec = kind.spec();
        spec["type"] = json!("LoadBalancer");
        spec["loadBalancerClass"] = json!("redirector");
        spec["ipFamilyPolicy"] = json!("RequireDualStack");
        spec["selector"] = json!({ "app": name });
        let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec });
        site.apply(&service.to_string())?;
        Ok(Self { name, vips: site.addresses(name)?, pods, kind })
    }

    pub(super) fn targets(&self, port: u16) -> impl Iterator<Item = SocketAddr> {
        let has_port = port == ECHO_PORT || self.kind != Kind::OnlyUdp;
        self.vips.iter().filter(move |_| has_port).map(move |vip| SocketAddr::new(*vip, port))
    }

    /// Returns why no balancer can serve all new clients during a fault. An Event must then say so.
    pub(super) fn exemption(&self, fault: &Fault) -> Option<Exemption> {
        if self.pod_on(&fault.worker).is_none() || fault.spares_pods() {
            None
        } else if self.pods.len() == 1 {
            Some(Exemption::NO_GOOD_NODE)
        } else {
            (self.kind == Kind::Cluster && fault.stops_packets()).then_some(Exemption::KUBE_PROXY_PICKS_POD)
        }
    }

    /// Returns why a fault may break an open connection to this Service.
    pub(super) fn connection_exemption(&self, flow: &Flow, fault: &Fault) -> Option<Exemption> {
        if !fault.stops_packets() {
            return None;
        }
        if flow.backend == self.pod_on(&fault.worker)?.name {
            return Some(Exemption::BACKEND_FAILED);
        }
        let crosses_worker = self.kind == Kind::Cluster && translating_worker(flow.snat_address?) == fault.worker;
        crosses_worker.then_some(Exemption::KUBE_PROXY_PICKS_POD)
    }

    fn pod_on(&self, worker: &str) -> Option<&Pod> {
        self.pods.iter().find(|pod| pod.worker == worker)
    }
}
