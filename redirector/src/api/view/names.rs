//! Translates the ids and constants in the BPF maps to the names that users see.

use std::collections::BTreeMap;

use redirector_config::configured_name;
use redirector_dataplane::maps::Maps;
use redirector_ebpf::packet::headers::Mac;
use redirector_ebpf::packet::protocol as number;
use redirector_ebpf::tables::BackendState;
use redirector_ebpf::tables::flow::FlowState;
use redirector_ebpf::tables::names::{NameKey, kind};
use redirector_ebpf::tables::path::{RESOLVED, kind as path_kind};
use redirector_ebpf::tables::service::{echo as echo_action, unmatched as default_action};
use redirector_ebpf::tables::snat::Binding;
use redirector_tables::desired::ids::Registry;
use redirector_tables::error::MapsError;
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;

/// The next hop of a backend on this node.
pub(crate) const NO_NEXT_HOP: &str = "-";

/// Names of all objects that have a number in the maps.
#[derive(Debug)]
pub(crate) struct Names {
    /// The names and objects that were read from the maps.
    pub(crate) registry: Registry,
}

impl Names {
    pub(crate) fn new(mut registry: Registry) -> Self {
        for (name, id) in current_dns_backends(&registry) {
            registry.insert(NameKey { kind: kind::BACKEND, id }, name);
        }
        Self { registry }
    }

    pub(crate) fn read(maps: &Maps) -> Result<Self, MapsError> {
        Ok(Self::new(maps.registry()?))
    }

    /// Returns the name of an object, or its number if it has no name.
    fn name(&self, kind: u32, id: u32) -> String {
        self.registry.name(kind, id).map_or_else(|| format!("#{id}"), str::to_owned)
    }

    /// Returns the name of a node, or `n` and its id if it has no name.
    pub(crate) fn node(&self, id: NodeId) -> String {
        self.registry.name(kind::NODE, u32::from(id.0)).map_or_else(|| format!("n{id}"), str::to_owned)
    }

    /// Returns the name of a node, or `None` for id 0.
    pub(crate) fn node_if(&self, id: NodeId) -> Option<String> {
        (id != NodeId::NONE).then(|| self.node(id))
    }

    pub(crate) fn vip(&self, id: u32) -> String {
        self.name(kind::VIP, id)
    }

    pub(crate) fn service(&self, id: u16) -> String {
        self.name(kind::SERVICE, u32::from(id))
    }

    pub(crate) fn pool(&self, id: u16) -> String {
        self.name(kind::POOL, u32::from(id))
    }

    /// Returns the name of a pool, or `None` for id 0.
    pub(crate) fn pool_if(&self, id: u16) -> Option<String> {
        (id != 0).then(|| self.pool(id))
    }

    /// Returns a backend's pool and its name in the pool.
    pub(crate) fn backend(&self, id: u16) -> (String, String) {
        let full_name = self.name(kind::BACKEND, u32::from(id));
        match full_name.split_once('/') {
            Some((pool, backend)) => (pool.to_owned(), backend.to_owned()),
            None => ("-".to_owned(), full_name),
        }
    }

    /// Returns a backend's name as `pool/name`, or `None` for id 0.
    pub(crate) fn backend_if(&self, id: u16) -> Option<String> {
        (id != 0).then(|| self.name(kind::BACKEND, u32::from(id)))
    }

    pub(crate) fn path(&self, id: u16) -> String {
        self.name(kind::PATH, u32::from(id))
    }

    /// Returns the name of a backend's path with this rank.
    pub(crate) fn path_of(&self, backend: u16, rank: u8) -> String {
        format!("{}/{}", self.name(kind::BACKEND, u32::from(backend)), rank + 1)
    }

    /// Returns the name of an interface. Interface numbers start at 0, but their ids in the registry at 1.
    pub(crate) fn interface(&self, number: u8) -> String {
        self.name(kind::INTERFACE, u32::from(number) + 1)
    }

    /// Returns a next hop's address.
    pub(crate) fn neighbour(&self, id: u32) -> String {
        if id == 0 {
            return NO_NEXT_HOP.to_owned();
        }
        let name = self.name(kind::NEIGHBOUR, id);
        name.split_once('%').map_or(name.clone(), |(address, _)| address.to_owned())
    }
}

/// A backend with a DNS name has one id per address, such as `web/db1@10.0.0.7`. Maps its configured name, `web/db1`,
/// to the id of its current address: the active one, or else the newest.
fn current_dns_backends(registry: &Registry) -> BTreeMap<String, u32> {
    let mut backends = registry.of(kind::BACKEND);
    backends.retain(|(_, name)| registry.id(kind::BACKEND, configured_name(name)).is_none());
    // Of several entries with one name, the map keeps the last.
    backends.sort_by_key(|&(id, _)| {
        let is_active =
            registry.backends.get(&(id as u16)).is_some_and(|backend| backend.state == BackendState::Active as u32);
        (is_active, id)
    });
    backends.into_iter().map(|(id, name)| (configured_name(name).to_owned(), id)).collect()
}

/// Returns the name of an IP protocol.
pub(crate) fn protocol(protocol: u8) -> &'static str {
    match protocol {
        number::TCP => "tcp",
        number::UDP => "udp",
        number::ICMP => "icmp",
        number::ICMPV6 => "icmpv6",
        _ => "other",
    }
}

/// The state of a connection whose client has sent a FIN, and is known to wait for more data.
pub(super) const HALF_CLOSED: &str = "half-closed";

/// Returns the name of a flow's state.
pub(crate) fn state(flow: &Flow) -> &'static str {
    let entry = flow.entry;
    match entry.state() {
        FlowState::Midstream if entry.is_handshake_only() => "handshake",
        FlowState::SynSent => "syn-sent",
        FlowState::Established => "established",
        FlowState::Closing if entry.is_reset() || flow.record.binding.is_finished() => "closed",
        FlowState::Closing if flow.record.binding == Binding::HALF_CLOSED => HALF_CLOSED,
        FlowState::Closing | FlowState::Reset => "closing",
        FlowState::UdpStream => "udp-stream",
        FlowState::UdpNew => "udp-new",
        FlowState::Midstream => "midstream",
        FlowState::Other => "other",
    }
}

/// Returns the name of the mode in which a path sends packets.
pub(crate) fn mode(kind: u8) -> &'static str {
    match kind {
        path_kind::L2 => "l2",
        path_kind::IPIP => "ipip",
        path_kind::GUE => "gue",
        path_kind::NAT => "nat",
        path_kind::SNAT => "snat",
        path_kind::NODE => "node",
        path_kind::LOCAL => "local",
        _ => "hop",
    }
}

/// Returns the name of a priority.
pub(crate) fn priority_name(priority: u8) -> &'static str {
    match priority {
        0 => "critical",
        1 => "high",
        2 => "normal",
        _ => "low",
    }
}

/// Returns the name of a VIP's action for packets that match no service.
pub(crate) fn unmatched(value: u8) -> &'static str {
    match value {
        default_action::PASS => "pass",
        default_action::REJECT => "reject",
        default_action::SNAT => "snat",
        _ => "drop",
    }
}

/// Returns the name of a VIP's action for echo requests.
pub(crate) fn echo(value: u8) -> &'static str {
    match value {
        echo_action::ANSWER => "answer",
        echo_action::PASS => "pass",
        _ => "drop",
    }
}

/// Formats a MAC address from the maps. `None`: it is not resolved.
pub(crate) fn mac(word: u64) -> Option<String> {
    if word & !RESOLVED == 0 {
        return None;
    }
    let bytes = Mac::from_word(word).0.map(u16::to_ne_bytes);
    Some(bytes.as_flattened().iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":"))
}

/// Returns the name that an enum's variant has in JSON.
pub(crate) fn variant_name(variant: impl serde::Serialize) -> String {
    match serde_json::to_value(variant) {
        Ok(serde_json::Value::String(text)) => text,
        _ => String::new(),
    }
}
