//! Records what XDP decides about matching packets on this node.
//!
//! A [`Tracer`] writes the filter to a map and sets a flag in `LOCAL_NODE`. While it is set, the fast path leaves every
//! packet to the slow path, which records its decisions about matching packets. The command runs the tracer of its own
//! node, so that it needs no agent there. On the other nodes, the agent runs it as a [`PeerTrace`].

mod peer;
mod record;
mod records;

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, bail};
pub(crate) use peer::{PeerTrace, TraceAction, TraceRequest};
pub(crate) use record::TraceRecord;
use records::Records;
use redirector_base::clock::{TimeExt as _, now};
use redirector_dataplane::maps::{Maps, written};
use redirector_dataplane::program::attach;
use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::trace::{CAPTURE_BYTES, CapturedPacket, PackedTrace, TraceFilter, switch};
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use super::view::names::Names;

/// Interval for reading the ring buffer. It holds 2,000 decisions; more are lost.
pub(crate) const READ_INTERVAL: Duration = Duration::from_millis(5);

/// Most decisions, and most packets, of one read. Under load the ring buffers fill as fast as they are read.
const READ_MAX: usize = 2000;

/// How often the flag is set again. The agent clears it when it rewrites `LOCAL_NODE` for a new configuration.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// What to record.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct TraceOptions {
    #[serde(with = "FilterFields")]
    pub(crate) filter: TraceFilter,
    /// Whether the packets are recorded too.
    pub(crate) captures: bool,
    /// Whether to replace another trace.
    pub(crate) force: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "TraceFilter")]
struct FilterFields {
    #[serde(with = "AddressFields")]
    src: Address,
    #[serde(with = "AddressFields")]
    src_mask: Address,
    #[serde(with = "AddressFields")]
    dst: Address,
    #[serde(with = "AddressFields")]
    dst_mask: Address,
    sport: u16,
    dport: u16,
    protocol: u8,
    version: u8,
    pad: u16,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Address")]
struct AddressFields {
    words: [u32; 4],
}

/// What a node has recorded since the last read.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Traced {
    pub(crate) decisions: Vec<TraceRecord>,
    pub(crate) packets: Vec<TracedPacket>,
}

/// A packet as it has left a node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TracedPacket {
    /// Time since 1970, by the clock of that node.
    pub(crate) time: Duration,
    pub(crate) length: u32,
    /// Its first bytes.
    pub(crate) bytes: Vec<u8>,
}

/// A running trace. Dropping it clears the flag.
pub(crate) struct Tracer {
    maps: Maps,
    names: Names,
    /// Name of this node.
    node: String,
    decisions: Records<PackedTrace>,
    packets: Option<Records<CapturedPacket>>,
    refreshed_at: Time,
}

impl Tracer {
    /// Starts a trace in the data plane that is pinned in this directory.
    pub(crate) fn start(directory: &Path, options: &TraceOptions) -> Result<Self> {
        let mut maps = Maps::open(directory)?;
        let names = Names::read(&maps)?;
        let local = maps.node.get();
        let node = names.node(NodeId(local.id));
        if local.trace != switch::OFF && !options.force {
            bail!("another trace is running on {node}, or was killed: add --force to replace it");
        }
        if !attach::is_attached(directory)? {
            bail!("the data plane is not attached to any interface: run `systemctl start redirector`");
        }

        let decisions = Records::open(directory, "TRACE_RECORD")?;
        let packets = options.captures.then(|| Records::open(directory, "CAPTURED")).transpose()?;
        maps.trace.set(0, options.filter, 0).map_err(written("TRACE_FILTER"))?;
        let tracer = Self { maps, names, node, decisions, packets, refreshed_at: Time::now() };
        tracer.set_flag(tracer.mode());
        Ok(tracer)
    }

    /// Returns what XDP has recorded since the last call. Call it every [`READ_INTERVAL`].
    pub(crate) fn read(&mut self) -> Traced {
        if self.refreshed_at.elapsed() >= REFRESH_INTERVAL {
            self.refreshed_at = Time::now();
            self.set_flag(self.mode());
        }

        let time = SystemTime::now();
        let decisions = self.decisions.by_ref().take(READ_MAX);
        let decisions = decisions.map(|decision| TraceRecord::new(&decision, &self.names, &self.node, time)).collect();

        let boot = time.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(Duration::from_nanos(now()));
        let packets = self.packets.iter_mut().flatten().take(READ_MAX).map(|captured| TracedPacket {
            time: boot + Duration::from_nanos(captured.time),
            length: captured.length,
            bytes: captured.bytes[..CAPTURE_BYTES.min(captured.captured_len as usize)].to_vec(),
        });
        Traced { decisions, packets: packets.collect() }
    }

    /// Returns the value of the flag while the trace runs, one of [`switch`].
    fn mode(&self) -> u8 {
        if self.packets.is_some() { switch::CAPTURE } else { switch::LOG }
    }

    fn set_flag(&self, wanted: u8) {
        let mut node = self.maps.node.get();
        if node.trace != wanted {
            node.trace = wanted;
            self.maps.node.set(node);
        }
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        self.set_flag(switch::OFF);
    }
}
