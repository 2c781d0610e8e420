//! State that the threads of replication share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use redirector_base::error::with_causes;
use redirector_base::waker::ThreadWaker;
use redirector_dataplane::maps::Maps;
use redirector_ebpf::tables::LocalNode;
use redirector_tables::desired::ids::Registry;
use redirector_tables::error::MapsError;
use redirector_transport::quic::Transport;
use redirector_types::node::NodeId;

use super::counters::PeerCounters;
use super::events::EventCounts;
use super::identity::Identity;
use super::placement::View;
use super::receiver::FlowReceiver;
use super::replicated_flows::ReplicatedFlows;
use super::store::Mapped;

/// Longest time that a change waits to be sent. Peers lag at most twice that, which is less than TCP's first
/// retransmission. An open connection waits so long only while the agent is busy.
pub const FLUSH_INTERVAL: Duration = Duration::from_millis(50);

/// Flows per second that a full sync sends to a peer: a million in 20 s, with a quarter of what replication can carry.
pub const RESYNC_RATE: u32 = 50_000;

/// Interval of the sender while flows wait: a tenth of [`FLUSH_INTERVAL`].
pub(super) const TICK: Duration = Duration::from_millis(5);

/// Settings from the maps: names, the backends' addresses, and idle timeouts.
pub(super) struct MapSettings {
    pub(super) names: Registry,
    pub(super) idle: [u32; 8],
}

pub(super) struct Shared {
    pub(super) own: Identity,
    pub(super) transport: Transport,
    pub(super) replicas: Arc<ReplicatedFlows>,
    pub(super) event_counts: EventCounts,
    pub(super) receiver: Mutex<FlowReceiver>,
    /// A new slot table that the sender has not applied yet.
    pub(super) next_view: Mutex<Option<View>>,
    /// Version of the slot table that was set last.
    pub(super) view_version: Mutex<u64>,
    /// The counters of each peer. The sender publishes them.
    pub(super) peers: Mutex<BTreeMap<NodeId, PeerCounters>>,
    /// The last value of [`pool_changes`](redirector_node::flow_sync::pool_changes).
    pub(super) pool_changes: AtomicU64,
    /// Set when names may have changed.
    pub(super) has_new_names: AtomicBool,
    pub(super) settings: RwLock<Arc<MapSettings>>,
    pub(super) maps: Maps,
    pub(super) stopping: AtomicBool,
    /// Set with a wake-up of the sender, so that it ticks soon.
    pub(super) has_work: AtomicBool,
    pub(super) waker: ThreadWaker,
}

impl Shared {
    /// Wakes the sender, so that it processes a change.
    pub(super) fn wake_sender(&self) {
        self.has_work.store(true, Relaxed);
        self.waker.wake();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Relaxed)
    }

    pub(super) fn settings(&self) -> Arc<MapSettings> {
        self.settings.read().clone()
    }

    /// Returns the flow tables with the current idle timeouts.
    pub(super) fn flows(&self, settings: &MapSettings) -> Mapped<'_> {
        Mapped {
            tables: &self.maps.flows,
            hash_key: self.own.hash_key,
            idle: settings.idle,
            entry_by_hash: Box::new(self.maps.entry_by_hash(self.own.hash_key)),
        }
    }

    pub(super) fn reload_settings(&self) {
        match read_settings(&self.maps) {
            Ok((settings, _)) => *self.settings.write() = Arc::new(settings),
            Err(error) => {
                tracing::error!("cannot read names and idle timeouts from the maps: {}", with_causes(&error));
            }
        }
    }
}

/// Reads names, idle timeouts and the description of this node from the maps.
pub(super) fn read_settings(maps: &Maps) -> Result<(MapSettings, LocalNode), MapsError> {
    let node = maps.node.get();
    Ok((MapSettings { names: maps.registry()?, idle: node.idle }, node))
}
