//! A traced decision, formatted for people and for programs.

use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::time::SystemTime;

use redirector_ebpf::packet::Tuple;
use redirector_ebpf::reason::XdpAction;
use redirector_ebpf::tables::trace::PackedTrace;
use redirector_tables::address::ip;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use crate::api::view::names::{Names, protocol};

/// A decision about one packet.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TraceRecord {
    /// Time at which the decision was read, shortly after XDP made it.
    time: String,
    /// The node that made it.
    node: String,
    /// Addresses and protocol. `None` for packets that were not parsed.
    client: Option<SocketAddr>,
    vip: Option<SocketAddr>,
    protocol: Option<String>,
    reason: String,
    service: Option<String>,
    /// For a tracked flow: its slot, and the node that serves the packet or gets it next.
    slot: Option<u32>,
    owner: Option<String>,
    has_flow_entry: bool,
    /// The node that forwarded the packet to this one.
    from: Option<String>,
    backend: Option<String>,
    /// The backend that the flow was redispatched from, because no path to it is alive.
    redispatched_from: Option<String>,
    pool: Option<String>,
    /// Rank of the path.
    path: Option<u8>,
    /// The interface that sends the packet.
    port: Option<String>,
    length: u16,
}

impl TraceRecord {
    pub(super) fn new(traced: &PackedTrace, names: &Names, node: &str, time: SystemTime) -> Self {
        let tuple = traced.tuple();
        let is_parsed = tuple != Tuple::default();
        let (pool, backend) = (traced.backend() != 0).then(|| names.backend(traced.backend())).unzip();
        let is_sent = traced.reason().is_some_and(|reason| reason.action() == XdpAction::Transmit);
        Self {
            time: humantime::format_rfc3339_millis(time).to_string(),
            node: node.to_owned(),
            client: is_parsed.then(|| SocketAddr::new(ip(&tuple.src, traced.v6()), u16::from_be(tuple.sport))),
            vip: is_parsed.then(|| SocketAddr::new(ip(&tuple.dst, traced.v6()), u16::from_be(tuple.dport))),
            protocol: is_parsed.then(|| protocol(tuple.protocol).to_owned()),
            reason: traced.reason().map_or("unknown", |reason| reason.name()).to_owned(),
            service: traced.service().map(|id| names.service(id)),
            slot: (traced.owner() != 0).then(|| traced.slot()),
            owner: names.node_if(NodeId(traced.owner())),
            has_flow_entry: traced.has_flow_entry(),
            from: names.node_if(NodeId(traced.forwarded_by().sender())),
            path: backend.is_some().then(|| traced.rank() + 1),
            backend,
            redispatched_from: Some(traced.redispatched_from()).filter(|id| *id != 0).map(|id| names.backend(id).1),
            pool,
            port: is_sent.then(|| names.interface(traced.interface())),
            length: traced.length(),
        }
    }
}

impl Display for TraceRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { time, node, reason, length, .. } = self;
        match (&self.protocol, self.client, self.vip) {
            (Some(protocol), Some(client), Some(vip)) => {
                write!(f, "{time} {node} {protocol} {client} → {vip} {length} B: {reason}")?
            }
            _ => write!(f, "{time} {node} {reason}")?,
        }
        if let Some(from) = &self.from {
            write!(f, ", from {from}")?;
        }
        if let Some(service) = &self.service {
            write!(f, ", service {service}")?;
        }
        if let (Some(slot), Some(owner)) = (self.slot, &self.owner) {
            write!(f, ", slot {slot}{}", if self.has_flow_entry { ", tracked" } else { "" })?;
            if owner != node {
                write!(f, ", to {owner}")?;
            }
        }
        if let (Some(pool), Some(backend), Some(path)) = (&self.pool, &self.backend, self.path) {
            write!(f, ", backend {pool}/{backend} on path {path}")?;
        }
        if let Some(original) = &self.redispatched_from {
            write!(f, ", redispatched from {original}")?;
        }
        match &self.port {
            Some(port) => write!(f, ", egress {port}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use redirector_ebpf::packet::{Address, Packet, Tuple, protocol as number};
    use redirector_ebpf::pipeline::PacketContext;
    use redirector_ebpf::reason::{Reason, Verdict};
    use redirector_ebpf::tables::names::{NameKey, kind};
    use redirector_ebpf::tables::{ForwardedBy, Service};
    use redirector_tables::desired::ids::Registry;

    use super::*;

    fn context() -> PacketContext {
        let tuple = Tuple {
            src: Address::v4(u32::from_ne_bytes([10, 0, 0, 1])),
            dst: Address::v4(u32::from_ne_bytes([10, 77, 0, 1])),
            sport: 1234u16.to_be(),
            dport: 80u16.to_be(),
            protocol: number::TCP,
        };
        PacketContext {
            packet: Packet { tuple, l3_len: 60, ..Packet::default() },
            service: Some(Service { id: 2, pool: 3, tracking: 1, ..Service::default() }),
            forwarded_by: ForwardedBy::new(3, redirector_ebpf::pipeline::mark::Mark::FIRST),
            slot: 777,
            owner: 1,
            has_flow_entry: true,
            backend: 5,
            rank: 1,
            verdict: Verdict { reason: Reason::Served, interface: 0 },
            ..PacketContext::default()
        }
    }

    fn names() -> Names {
        let named = [(kind::SERVICE, 2, "web"), (kind::BACKEND, 5, "ipip4/b1"), (kind::INTERFACE, 1, "eth0")];
        Names::new(Registry::new(named.map(|(kind, id, name)| (NameKey { kind, id }, name.to_owned()))))
    }

    #[test]
    fn decision_is_printed_in_one_line() {
        let record = TraceRecord::new(&PackedTrace::of(&context()), &names(), "n1", SystemTime::UNIX_EPOCH);
        assert_eq!(
            record.to_string(),
            "1970-01-01T00:00:00.000Z n1 tcp 10.0.0.1:1234 → 10.77.0.1:80 60 B: served, from n3, service web, \
             slot 777, tracked, backend ipip4/b1 on path 2, egress eth0"
        );
    }

    #[test]
    fn redispatched_flow_names_its_first_backend() {
        let context = PacketContext { backend: 6, redispatched_from: 5, has_flow_entry: false, ..context() };
        let record = TraceRecord::new(&PackedTrace::of(&context), &names(), "n1", SystemTime::UNIX_EPOCH);
        assert!(record.to_string().contains(" on path 2, redispatched from b1, egress eth0"), "{record}");
    }

    #[test]
    fn missing_fields_are_not_printed() {
        let mut context = context();
        context.service = None;
        context.owner = 0;
        context.backend = 0;
        context.forwarded_by = ForwardedBy::NONE;
        context.verdict = Verdict { reason: Reason::NoServiceDrop, interface: 0 };
        let record = TraceRecord::new(&PackedTrace::of(&context), &names(), "n1", SystemTime::UNIX_EPOCH);
        assert!(record.to_string().ends_with("60 B: no-service-drop"), "{record}");
        assert!(record.service.is_none() && record.slot.is_none() && record.port.is_none());
        let record =
            TraceRecord::new(&PackedTrace::of(&PacketContext::default()), &names(), "n1", SystemTime::UNIX_EPOCH);
        assert_eq!(record.to_string(), "1970-01-01T00:00:00.000Z n1 tables-missing");
    }
}
