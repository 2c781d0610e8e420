//! The name of a node in its certificate.

use std::fmt;

use redirector_types::node::NodeId;

/// The name of a node, such as `node-3.cluster-7.redirector`. It is a DNS name (subject alternative name) that is never
/// resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct NodeName {
    /// The node's id, 1 to 254.
    pub node: NodeId,
    /// `cluster.id` of the configuration.
    pub cluster: u32,
}

/// The common domain of a cluster's nodes.
pub(super) fn domain(cluster: u32) -> String {
    format!("cluster-{cluster}.redirector")
}

/// Returns the name under which nodes respond to hosts that join. No member's certificate has it. So only a holder of
/// the CA's key can use it, and a witness cannot collect join tokens.
pub(crate) fn join_server_name(cluster: u32) -> String {
    format!("join.{}", domain(cluster))
}

/// Returns the cluster of a domain, or `None` if the domain belongs to no cluster.
pub(super) fn cluster_of(domain_name: &str) -> Option<u32> {
    let cluster = domain_name.strip_prefix("cluster-")?.strip_suffix(".redirector")?.parse().ok()?;
    (domain(cluster) == domain_name).then_some(cluster)
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node-{}.{}", self.node, domain(self.cluster))
    }
}

impl NodeName {
    /// Reads a name. Accepts only the canonical form, so that two different texts never mean the same node.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (node, domain) = text.strip_prefix("node-")?.split_once('.')?;
        let name = Self { node: node.parse().ok()?, cluster: cluster_of(domain)? };
        (name.node.is_valid() && name.to_string() == text).then_some(name)
    }
}
