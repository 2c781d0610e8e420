//! Flows as the agent reads them from the flow tables, with counts and table occupancy.

use std::net::SocketAddr;

use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord, FlowState, WAYS};
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::snat::{Binding, ReplyKey, SequenceNumbers, SnatSources};

use crate::address::ip;
use crate::desired::ids::Registry;

/// A flow, as read from a flow table.
#[derive(Clone, Copy, Debug)]
pub struct Flow {
    /// Whether it is IPv6.
    pub v6: bool,
    /// Bucket and way of its entry.
    pub place: (u32, usize),
    /// The flow entry: state, backend, age.
    pub entry: FlowEntry,
    /// The flow record: tuple and first packet.
    pub record: FlowRecord,
}

impl Flow {
    /// Returns the client's address and port.
    pub fn source(&self) -> SocketAddr {
        SocketAddr::new(ip(&self.record.tuple.src, self.v6), u16::from_be(self.record.tuple.sport))
    }

    /// Returns the VIP's address and port.
    pub fn destination(&self) -> SocketAddr {
        SocketAddr::new(ip(&self.record.tuple.dst, self.v6), u16::from_be(self.record.tuple.dport))
    }

    /// Returns the address and port that its backend sees in place of the client's, if it uses source NAT.
    pub fn translated_source(&self, sources: &SnatSources) -> Option<SocketAddr> {
        let binding = self.record.binding;
        Some(SocketAddr::new(ip(sources.address_of(binding, self.v6)?, self.v6), binding.port()))
    }

    /// Returns the flow's state.
    pub fn state(&self) -> FlowState {
        self.entry.state()
    }

    /// Returns the index of its record.
    pub fn index(&self) -> u32 {
        self.place.0 * WAYS as u32 + self.place.1 as u32
    }

    /// Returns its source NAT binding, with all that is known about the end of its connection.
    pub fn binding(&self) -> Binding {
        self.record.binding.as_of(self.entry)
    }

    /// Returns the place of its source port in the port table. `None` if it has none, or its source address or backend is
    /// gone.
    pub fn port_place(&self, hash_key: &HashKey, sources: &SnatSources, registry: &Registry) -> Option<u32> {
        let source = *sources.address_of(self.record.binding, self.v6)?;
        let path = registry.first_path(self.entry.backend()).filter(|path| path.kind == kind::SNAT)?;
        let tuple = &self.record.tuple;
        let key = ReplyKey {
            source,
            backend: path.remote,
            backend_port: path.backend_port(tuple.dport),
            protocol: tuple.protocol,
        };
        Some(key.places(hash_key).of(self.record.binding.port()))
    }
}

/// The port tables that a configuration needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableNeeds {
    /// Whether a TCP service may use source NAT.
    pub tcp_ports: bool,
    /// Whether a UDP service may use source NAT.
    pub udp_ports: bool,
}

/// Numbers of tracked flows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlowCounts {
    /// Entries in the IPv4 table, including replicas.
    pub v4: usize,
    /// Entries in the IPv6 table, including replicas.
    pub v6: usize,
    /// By backend id.
    by_backend: Vec<usize>,
}

impl FlowCounts {
    /// Counts one more flow.
    pub fn add(&mut self, v6: bool, entry: FlowEntry) {
        *(if v6 { &mut self.v6 } else { &mut self.v4 }) += 1;
        let backend = usize::from(entry.backend());
        if backend >= self.by_backend.len() {
            self.by_backend.resize(backend + 1, 0);
        }
        self.by_backend[backend] += 1;
    }

    /// Returns the number of flows on a backend.
    pub fn on(&self, backend: u16) -> usize {
        self.by_backend.get(usize::from(backend)).copied().unwrap_or(0)
    }
}

/// How full a part of a flow table is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Occupancy {
    /// Entries in use; at most `capacity`.
    pub used: u64,
    /// Entries that fit into the main buckets.
    pub capacity: u64,
}

impl Occupancy {
    /// Returns the used share in per cent.
    pub fn percent(self) -> u64 {
        self.used * 100 / self.capacity.max(1)
    }

    /// Returns the fuller of two tables. One that does not exist is the emptier one.
    #[must_use]
    pub fn fuller(self, other: Self) -> Self {
        if self.capacity == 0 || other.is_fuller_than(self) { other } else { self }
    }

    /// Compares the used shares. It cross-multiplies, so nothing is rounded.
    pub fn is_fuller_than(self, other: Self) -> bool {
        self.used * other.capacity > other.used * self.capacity
    }
}

/// A connection whose ends the agent must reset.
#[derive(Clone, Copy, Debug)]
pub struct Reset {
    /// The flow, already marked as ended.
    pub flow: Flow,
    /// Its sequence numbers, if this node has seen them.
    pub numbers: Option<SequenceNumbers>,
}
