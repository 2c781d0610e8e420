//! Which heartbeats a node sends to monitor its paths to backends. The sender thread follows this plan.

use redirector_ebpf::heartbeat::Heartbeat;
use redirector_ebpf::tables::liveness::slot;
use redirector_ebpf::tables::path_monitor::PathMonitorTx;
use redirector_tables::desired::PathMonitor;
use redirector_types::node::NodeId;

/// A path monitor that sends requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MonitorTarget {
    /// The monitor's id, which is its index in the maps.
    pub number: u16,
    /// Its path and addresses.
    pub monitor: PathMonitor,
    /// The kernel's index of the interface.
    pub interface: u32,
    /// The interface's MAC address.
    pub mac: u64,
    /// Nanoseconds between two requests.
    pub interval: u64,
}

/// Which path monitors send requests, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathMonitorPlan {
    pub node: NodeId,
    pub cluster: u32,
    /// This host's boot id.
    pub boot_id: u64,
    /// The key and its id.
    pub key: ([u64; 2], u8),
    /// The path monitors, sorted by id.
    pub ends: Vec<MonitorTarget>,
}

impl PathMonitorPlan {
    /// Creates the next request of a path monitor. Its time and number are stored before it is sent, since the reply can
    /// arrive at once. It counts even if the next hop is unresolved: a path that cannot be reached must become suspect.
    pub fn next_request(&self, monitor: u16, tx: &PathMonitorTx, nonce_base: u64, time: u64) -> Heartbeat {
        let number = tx.sequence.load() + 1;
        let turn = [number, nonce_base.wrapping_add(number), time];
        let (key, key_id) = &self.key;
        let mut heartbeat =
            Heartbeat::path_request(*key_id, self.cluster, self.node.0, self.boot_id, u32::from(monitor), turn);
        heartbeat.seal_with(key);
        slot(&tx.times, number).store(time);
        tx.sequence.store(number);
        heartbeat
    }
}
