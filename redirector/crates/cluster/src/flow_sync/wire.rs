//! Wire format of flow batches and responses: `postcard` in a [frame](redirector_policy::codec) keyed by cluster id.

#[cfg(test)]
mod tests;

use std::collections::HashMap;

use postcard::ser_flavors::Size;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::flow::{COARSE_RANGE_S, FlowState};
use redirector_ebpf::tables::snat::{Binding, CHECK_PORTS, Places};
use redirector_policy::codec;
use redirector_policy::codec::{FrameError, Kind};
use redirector_types::node::NodeId;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::key::FlowKey;

/// Longest batch that is accepted, in bytes.
pub(crate) const BATCH_BYTES_MAX: usize = 256 << 10;
/// Longest name in bytes, limited by the map of names.
pub(crate) const NAME_BYTES_MAX: usize = 135;
/// Most bytes of a batch without names and flows.
const BATCH_OVERHEAD_BYTES: usize = 80;
/// Longest idle time in seconds. Packet times in flow entries wrap here.
const IDLE_MAX_S: u32 = COARSE_RANGE_S as u32 - 1;

/// Why a batch or a response was rejected. A rejected message has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("invalid {0}")]
    Invalid(&'static str),
}

/// Header of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The cluster id. It is sent as the key of the frame.
    #[serde(skip)]
    pub cluster: u32,
    /// Must be the node that the transport has authenticated.
    pub sender: NodeId,
    /// The sender's incarnation. Sequence numbers start again when it changes.
    pub incarnation: u64,
    /// Sequence number, counted per receiver.
    pub sequence: u64,
    /// 0 if the sender does not know it yet.
    pub receiver_incarnation: u64,
    /// Whether the receiver has all flows that it needs from the sender, for `slot_table_version`.
    pub is_in_sync: bool,
    /// Version of the sender's slot table.
    pub slot_table_version: u64,
}

/// A flow in a batch. Ids of services and backends differ between nodes, so a batch contains their names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowCopy {
    /// Key of the flow.
    pub key: FlowKey,
    /// Only the states of assured flows are valid.
    #[serde(serialize_with = "write_state", deserialize_with = "read_state")]
    pub state: FlowState,
    /// Index into [`Batch::services`].
    pub service: u16,
    /// Index into [`Batch::backends`].
    pub backend: u16,
    /// Seconds since the last packet.
    pub idle_s: u32,
    /// Milliseconds since the first packet.
    pub age_ms: u64,
    /// The flow's [`Serial`](redirector_ebpf::tables::flow::Serial).
    pub serial: u32,
    /// The source NAT port, or [`Source::NONE`].
    pub source: Source,
}

/// The source port of a flow. It is encoded as one number, which takes one byte without source NAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
pub struct Source {
    pub binding: Binding,
    /// Index of the port in the port table. It is sent because the receiver may not yet have the addresses to compute
    /// it.
    pub place: u32,
}

impl Source {
    /// The value for a flow without source NAT.
    pub const NONE: Self = Self { binding: Binding::NONE, place: 0 };
}

impl From<u64> for Source {
    fn from(word: u64) -> Self {
        Self { binding: Binding(word as u32), place: (word >> 32) as u32 }
    }
}

impl From<Source> for u64 {
    fn from(source: Source) -> Self {
        Self::from(source.place) << 32 | Self::from(source.binding.0)
    }
}

/// A batch of flows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// Sender, sequence number and sync status.
    pub header: Header,
    pub services: Vec<String>,
    /// Names of backends, `pool/backend`.
    pub backends: Vec<String>,
    /// Empty in a keepalive. [`Response::missed`] has indexes into this list.
    pub flows: Vec<FlowCopy>,
}

/// What the receiver did with a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchStatus {
    /// It stored the flows, except those listed in the response.
    Stored,
    /// The batch was damaged: send it again.
    Damaged,
    /// A later batch arrived first: send the flows again, with their current state.
    Stale,
    /// The batch is invalid, or of another version or cluster. Sending it again does not help.
    Rejected,
    /// As `Stored`, but some flows were missed because the receiver does not know their service or backend yet.
    UnknownNames,
}

/// Response to a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// What the receiver did with the batch.
    pub status: BatchStatus,
    /// Node id of the receiver.
    pub node: NodeId,
    /// The cluster id. It is sent as the key of the frame.
    #[serde(skip)]
    pub cluster: u32,
    /// Incarnation of the receiver.
    pub incarnation: u64,
    /// Sequence number of the batch. For a stale batch, that of the last accepted one.
    pub sequence: u64,
    /// Positions of the flows that were not stored, because a name was unknown or the flow table was full.
    pub missed: Vec<u16>,
}

fn write_state<S: Serializer>(state: &FlowState, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u8(*state as u8)
}

fn read_state<'a, D: Deserializer<'a>>(deserializer: D) -> Result<FlowState, D::Error> {
    let bits = u8::deserialize(deserializer)?;
    Ok(if bits == FlowState::Reset as u8 { FlowState::Reset } else { FlowState::from_bits(bits) })
}

fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains('\0')
}

impl FlowCopy {
    /// Returns whether a member can have allocated its port, if it has one.
    fn has_valid_binding(&self) -> bool {
        let Source { binding, place } = self.source;
        let is_valid_port = binding.port() >= CHECK_PORTS.end && Places::is_valid(place);
        !binding.is_bound() || (NodeId(binding.member()).is_valid() && is_valid_port)
    }

    /// Returns whether an assured flow of this protocol can have this state.
    fn has_valid_state(&self) -> bool {
        let transport = self.key.tuple().protocol;
        match self.state {
            FlowState::Established | FlowState::Midstream | FlowState::Closing | FlowState::Reset => {
                transport == protocol::TCP
            }
            FlowState::UdpStream => transport == protocol::UDP,
            FlowState::Other => !matches!(transport, protocol::TCP | protocol::UDP),
            FlowState::SynSent | FlowState::UdpNew => false,
        }
    }
}

impl Batch {
    /// Decodes a batch of this cluster, and checks all values. The peer may be faulty.
    pub fn read(bytes: &[u8], cluster: u32) -> Result<Self, BatchError> {
        if bytes.len() > BATCH_BYTES_MAX {
            return Err(BatchError::Invalid("length"));
        }
        let mut batch: Self = codec::open_packed(Kind::Flows, cluster.into(), bytes)?;
        batch.header.cluster = cluster;
        let services = batch.services.len();
        let backends = batch.backends.len();
        let flows = &batch.flows;
        for (is_valid, what) in [
            (batch.header.sender.is_valid(), "node id"),
            (batch.services.iter().chain(&batch.backends).all(|name| is_valid_name(name)), "name"),
            (flows.iter().all(FlowCopy::has_valid_state), "state"),
            (flows.iter().all(|flow| usize::from(flow.service) < services), "service"),
            (flows.iter().all(|flow| usize::from(flow.backend) < backends), "backend"),
            (flows.iter().all(|flow| flow.idle_s <= IDLE_MAX_S), "idle time"),
            (flows.iter().all(FlowCopy::has_valid_binding), "binding"),
        ] {
            if !is_valid {
                return Err(BatchError::Invalid(what));
            }
        }
        Ok(batch)
    }
}

impl Response {
    /// Decodes a response of this cluster.
    pub fn read(bytes: &[u8], cluster: u32) -> Result<Self, BatchError> {
        let response: Self = codec::open_packed(Kind::FlowsResponse, cluster.into(), bytes)?;
        if response.node.is_valid() { Ok(Self { cluster, ..response }) } else { Err(BatchError::Invalid("node id")) }
    }

    pub(crate) fn write(&self) -> Vec<u8> {
        codec::seal_packed(Kind::FlowsResponse, self.cluster.into(), self)
    }
}

pub struct BatchWriter {
    header: Header,
    services: Names,
    backends: Names,
    flows: Vec<FlowCopy>,
    size: usize,
    limit: usize,
}

/// Names in a batch, with their positions by id on this node.
#[derive(Default)]
struct Names {
    indexes: HashMap<u16, u16>,
    names: Vec<String>,
}

impl Names {
    /// Returns the position of a name, and how many bytes it adds to the batch.
    fn index_of(&self, id: u16, name: &str) -> (u16, usize) {
        match self.indexes.get(&id) {
            Some(&index) => (index, 0),
            None => (self.names.len() as u16, name.len() + 2),
        }
    }

    fn add(&mut self, id: u16, name: &str) {
        self.indexes.entry(id).or_insert_with(|| {
            self.names.push(name.to_owned());
            self.names.len() as u16 - 1
        });
    }
}

/// Why a flow was not added to a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushError {
    /// The batch is full.
    Full,
    /// A name is empty or too long.
    InvalidName,
    /// The state does not fit the protocol. The receiver would reject the whole batch.
    InvalidState,
}

impl BatchWriter {
    /// Creates an empty batch of at most `limit` bytes.
    pub fn new(header: Header, limit: usize) -> Self {
        let (services, backends, flows) = Default::default();
        Self { header, services, backends, flows, size: BATCH_OVERHEAD_BYTES, limit: limit.min(BATCH_BYTES_MAX) }
    }

    pub(crate) fn set_in_sync(&mut self, is_in_sync: bool) {
        self.header.is_in_sync = is_in_sync;
    }

    /// Adds a flow. `flow.service` and `flow.backend` are ids on this node; `service` and `backend` are their names.
    ///
    /// # Errors
    /// Fails if a name or the flow's state is invalid, or if the batch is full. The batch is then unchanged.
    pub fn push(&mut self, flow: &FlowCopy, service: &str, backend: &str) -> Result<(), PushError> {
        if !is_valid_name(service) || !is_valid_name(backend) {
            return Err(PushError::InvalidName);
        }
        if !flow.has_valid_state() {
            return Err(PushError::InvalidState);
        }
        let (service_index, service_size) = self.services.index_of(flow.service, service);
        let (backend_index, backend_size) = self.backends.index_of(flow.backend, backend);
        let copy = FlowCopy { service: service_index, backend: backend_index, ..*flow };
        let flow_size = postcard::serialize_with_flavor(&copy, Size::default()).expect("flows have a known length");
        let size = self.size + flow_size + service_size + backend_size;
        if size > self.limit {
            return Err(PushError::Full);
        }
        self.services.add(flow.service, service);
        self.backends.add(flow.backend, backend);
        self.flows.push(copy);
        self.size = size;
        Ok(())
    }

    /// Returns the encoded batch.
    pub fn finish(self) -> Vec<u8> {
        let Self { header, services, backends, flows, .. } = self;
        let batch = Batch { header, services: services.names, backends: backends.names, flows };
        codec::seal_packed(Kind::Flows, header.cluster.into(), &batch)
    }
}
