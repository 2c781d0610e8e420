//! Divides the ports of a Service among pools. With a named `targetPort`, each port may have other pods.
//!
//! With policy `Local`, a worker needs a pod for each port. If no worker has that, each port gets its own pool.

use k8s_openapi::api::core::v1::Service;

use super::endpoints::Endpoints;
use crate::agent::shorten;
use crate::controller::service::{is_local, object_name, spec};

/// Ports of a Service that have the same workers.
pub(super) struct PortGroup {
    /// The name of its pool. Those of its services begin with it.
    pub(super) name: String,
    /// The Service, with only these ports.
    pub(super) service: Service,
}

impl PortGroup {
    /// Returns one group for all ports. With policy `Local` and no Node that serves all ports, returns one per port.
    pub(super) fn all(service: &Service, endpoints: &Endpoints<'_>) -> Vec<Self> {
        let name = object_name(service);
        let must_split = is_local(service) && endpoints.nodes_with_all_ports(service).is_some_and(|all| all.is_empty());
        if !must_split {
            return vec![Self { name, service: service.clone() }];
        }

        let mut groups = Vec::new();
        for port in spec(service).ports.iter().flatten() {
            let mut service = service.clone();
            service.spec.get_or_insert_default().ports = Some(vec![port.clone()]);
            let name = shorten(&format!("{name}.{}", port.name.as_deref().unwrap_or_default()));
            groups.push(Self { name, service });
        }
        groups
    }
}
