//! Explains what happens to a client of which only the address is known.

use std::collections::BTreeMap;
use std::net::IpAddr;

use redirector_config::{Prefix, Protocol};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::cluster::explain_all;
use super::query::FlowEnd;
use super::{Explanation, WhyRequest};
use crate::api::Problem;
use crate::api::types::{optional_text, text};
use crate::api::view::{self, Flow, FlowFilter, FlowPage, Service, Source};

/// Most services that are explained. Each costs every node a copy of a Maglev table.
const SERVICES_MAX: usize = 16;

/// The client's port in the explanations, if the request has none: the first of the dynamic ports.
const EXAMPLE_PORT: u16 = 49_152;

/// A client, and as much of its flow as is known.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ClientRequest {
    /// The client's address, with or without a port.
    #[serde(deserialize_with = "text")]
    #[param(value_type = String)]
    pub(crate) client: FlowEnd,
    /// Only this VIP, with or without a port.
    #[serde(default, deserialize_with = "optional_text")]
    #[param(value_type = Option<String>)]
    pub(crate) vip: Option<FlowEnd>,
    /// Only this protocol.
    #[param(value_type = Option<String>, pattern = "tcp|udp|icmp")]
    pub(crate) protocol: Option<Protocol>,
    /// DSCP of the packets.
    #[serde(default)]
    pub(crate) dscp: u8,
}

/// What the cluster does with the packets of one client.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ClientReport {
    #[schema(value_type = String)]
    pub client: IpAddr,
    /// What happens to a new flow to each service. The backend is only an example, unless the request has a port.
    pub services: Vec<Explanation>,
    /// Number of further services. Those to which the client has flows are explained first.
    pub omitted_services: usize,
    /// The client's flows, from all nodes. The open ones come first.
    pub flows: Vec<Flow>,
    /// Whether the client has more than the 1,000 flows that were read.
    pub has_more_flows: bool,
    /// Why nodes have not responded, by their names.
    pub missing_nodes: BTreeMap<String, String>,
}

/// Returns a client's flows, and what happens to its new ones.
pub(crate) fn explain_client(source: &dyn Source, request: ClientRequest) -> Result<ClientReport, Problem> {
    let client = request.client.address;
    let local = source.local_maps()?;
    let mut new_flows = request.new_flows(&view::services_in_maps(&local.maps, &local.names)?)?;

    let filter = FlowFilter { source: Some(client.into()), ..FlowFilter::default() };
    let FlowPage { mut flows, next, mut missing_nodes, .. } = view::flow_page(source, &filter)?;
    flows.retain(|flow| request.includes(flow));
    flows.sort_by_key(|flow| matches!(flow.state.as_str(), "closing" | "closed"));

    new_flows.sort_by_key(|new| !flows.iter().any(|flow| new.vip.includes(flow.destination)));
    let omitted_services = new_flows.len().saturating_sub(SERVICES_MAX);
    new_flows.truncate(SERVICES_MAX);
    let services = explain_all(source, &new_flows)?;
    missing_nodes.extend(services.first().into_iter().flat_map(|service| service.missing_nodes.clone()));
    Ok(ClientReport { client, services, omitted_services, flows, has_more_flows: next.is_some(), missing_nodes })
}

impl ClientRequest {
    fn includes(&self, flow: &Flow) -> bool {
        self.client.includes(flow.source)
            && self.vip.is_none_or(|vip| vip.includes(flow.destination))
            && self.protocol.is_none_or(|protocol| protocol == protocol_of(&flow.protocol))
    }

    /// Returns a new flow for each service that fits the request.
    fn new_flows(&self, services: &[Service]) -> Result<Vec<WhyRequest>, Problem> {
        let mut flows: Vec<WhyRequest> = services.iter().filter_map(|service| self.new_flow_to(service)).collect();
        // The client tries this address, so the user needs to know what happens there, even without a service.
        if let Some(vip) = self.vip.filter(|_| flows.is_empty()) {
            let protocol = self.protocol.unwrap_or(Protocol::Tcp);
            flows.push(self.new_flow(protocol, FlowEnd { port: vip.port.or(Some(EXAMPLE_PORT)), ..vip }));
        }
        for flow in &flows {
            flow.query()?;
        }
        Ok(flows)
    }

    fn new_flow_to(&self, service: &Service) -> Option<WhyRequest> {
        let protocol = protocol_of(&service.protocol);
        let vips: Prefix = service.vip.parse().ok()?;
        let address = self.vip.map_or(vips.address(), |vip| vip.address);
        let is_wanted = self.protocol.is_none_or(|wanted| wanted == protocol) && vips.contains(address);
        if !is_wanted || address.is_ipv6() != self.client.address.is_ipv6() {
            return None;
        }

        let mut ranges = service.ports.iter().filter_map(|range| port_range(range));
        let port = match self.vip.and_then(|vip| vip.port) {
            Some(port) if ranges.any(|(first, last)| (first..=last).contains(&port)) => Some(port),
            Some(_) => return None,
            // No client uses port 0.
            None => ranges.next().map(|(first, _)| first.max(1)),
        };
        Some(self.new_flow(protocol, FlowEnd { address, port }))
    }

    fn new_flow(&self, protocol: Protocol, vip: FlowEnd) -> WhyRequest {
        let client = FlowEnd { port: self.client.port.or(Some(EXAMPLE_PORT)), ..self.client };
        WhyRequest { protocol, client, vip, syn: protocol == Protocol::Tcp, dscp: self.dscp }
    }
}

/// Reads a protocol as views name it.
fn protocol_of(name: &str) -> Protocol {
    match name {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        _ => Protocol::Icmp,
    }
}

/// Reads `80` or `5000-5999`.
fn port_range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some((first.parse().ok()?, last.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(vip: &str, protocol: &str, ports: &[&str]) -> Service {
        let fields = json!({
            "name": "web", "vip": vip, "protocol": protocol, "ports": ports, "scheduler": "hash", "priority": "normal",
            "stateful": false, "pool": "web", "is_panic_mode": false, "has_override": false, "packets": 0, "bytes": 0,
        });
        serde_json::from_value(fields).unwrap()
    }

    /// Returns the destinations that are explained for a query string.
    fn destinations(query: &str) -> Result<Vec<String>, Problem> {
        let services = [
            service("192.0.2.1", "tcp", &["80", "443"]),
            service("192.0.2.0/28", "udp", &["0-999"]),
            service("2001:db8::1", "tcp", &["80"]),
        ];
        let flows = serde_urlencoded::from_str::<ClientRequest>(query).unwrap().new_flows(&services)?;
        Ok(flows.iter().map(|flow| flow.query().unwrap().destination.to_string()).collect())
    }

    #[test]
    fn client_is_explained_for_the_services_that_fit() {
        for (query, expected) in [
            ("client=10.0.0.1", &["192.0.2.1:80", "192.0.2.0:1"][..]),
            ("client=::ffff:10.0.0.1&protocol=tcp", &["192.0.2.1:80"]),
            ("client=2001:db8:1::7", &["[2001:db8::1]:80"]),
            ("client=10.0.0.1&vip=192.0.2.1:443", &["192.0.2.1:443", "192.0.2.1:443"]),
            ("client=10.0.0.1&vip=192.0.2.9", &["192.0.2.9:1"]),
            ("client=10.0.0.1&vip=192.0.2.1:8080", &["192.0.2.1:8080"]),
            ("client=10.0.0.1&protocol=icmp", &[]),
        ] {
            assert_eq!(destinations(query).unwrap(), expected, "{query}");
        }
        assert!(destinations("client=10.0.0.1&vip=2001:db8::1").unwrap_err().error.contains("different families"));
    }
}
