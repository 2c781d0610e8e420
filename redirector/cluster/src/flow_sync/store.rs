//! Access to the flow tables for replication. Tests use their own implementation.

use std::sync::Arc;

use redirector_base::clock::Time;
use redirector_dataplane::flows::{Flow, FlowInsert, FlowTables, InsertResult};
use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord, Timestamp};
use redirector_ebpf::tables::snat::Binding;

use super::key::FlowKey;

/// Flow tables of a node.
pub trait Flows {
    /// Number of positions, including empty ones.
    fn places(&self) -> u64;

    /// Returns the flow at a position.
    fn at(&self, place: u64) -> Option<Flow>;

    /// Returns the flow with this key.
    fn find(&self, key: &FlowKey) -> Option<Flow>;

    /// Inserts a flow. `entry` builds the flow entry from the flow's tag. If the flow exists, it is replaced only if
    /// `takes` returns true.
    fn put(
        &self,
        record: &FlowRecord,
        v6: bool,
        now: Time,
        entry: &dyn Fn(u32) -> FlowEntry,
        takes: &dyn Fn(&Flow) -> bool,
    ) -> InsertResult;

    /// Idle timeouts in seconds, indexed by the number of the flow state.
    fn idle(&self) -> &[u16; 8];

    /// Returns the flow that has a port of source NAT. The defaults from here on are for tables without ports.
    fn port_holder(&self, _port: Binding) -> Option<Flow> {
        None
    }

    /// See [`FlowTables::claim_port`].
    fn claim_port(&self, _flow: &Flow, _now: Time) -> bool {
        true
    }

    /// See [`FlowTables::reserve_port`].
    fn reserve_port(&self, _flow: &Flow) {}

    /// See [`FlowTables::end_binding`].
    fn end_binding(&self, _flow: &Flow) {}
}

/// The pinned flow tables, and the settings of this node that they need.
pub struct Mapped {
    /// Memory-mapped tables.
    pub tables: Arc<FlowTables>,
    /// Key of the flow hash.
    pub hash_key: HashKey,
    /// Idle timeouts in seconds, by flow state.
    pub idle: [u16; 8],
}

impl Flows for Mapped {
    fn places(&self) -> u64 {
        self.tables.places()
    }

    fn at(&self, place: u64) -> Option<Flow> {
        self.tables.at(&self.hash_key, place)
    }

    fn find(&self, key: &FlowKey) -> Option<Flow> {
        self.tables.find(&self.hash_key, &key.tuple(), key.v6())
    }

    fn put(
        &self,
        record: &FlowRecord,
        v6: bool,
        now: Time,
        entry: &dyn Fn(u32) -> FlowEntry,
        takes: &dyn Fn(&Flow) -> bool,
    ) -> InsertResult {
        self.tables.insert(
            &self.hash_key,
            &FlowInsert { record, v6, idle: &self.idle, now: now.as_nanos() },
            entry,
            takes,
        )
    }

    fn idle(&self) -> &[u16; 8] {
        &self.idle
    }

    fn port_holder(&self, port: Binding) -> Option<Flow> {
        self.tables.port_holder(&self.hash_key, port)
    }

    fn claim_port(&self, flow: &Flow, now: Time) -> bool {
        self.tables.claim_port(&self.hash_key, flow, Timestamp::at(now.as_nanos()).seconds)
    }

    fn reserve_port(&self, flow: &Flow) {
        self.tables.reserve_port(flow);
    }

    fn end_binding(&self, flow: &Flow) {
        self.tables.end_binding(flow);
    }
}
