//! The agent's access to the maps of peer monitoring. They are mapped into memory, because the heartbeat sender writes
//! them every few milliseconds.

use std::path::Path as FilePath;

use aya::maps::{Array, MapData};
use redirector_ebpf::abi::NODES;
use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::liveness::{
    HeartbeatConfig, LINKS, LinkRx, LinkTx, LocalStatus, SuspectLatch, TimerState, TrackedPeerCell, link,
};
use redirector_tables::error::MapsError;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;

use super::{Globals, Value};
use crate::bpf::mmap::Mapped;
use crate::bpf::pinned::{open_array, read, written};

/// The pinned maps of peer monitoring.
pub struct LivenessMaps {
    heartbeat_config: Array<MapData, HeartbeatConfig>,
    local_status: Mapped<LocalStatus>,
    link_tx: Mapped<LinkTx>,
    link_rx: Mapped<LinkRx>,
    tracked_peers: Mapped<TrackedPeerCell>,
    latches: Mapped<SuspectLatch>,
    timer_state: Mapped<TimerState>,
    alive: Value<NodeSet>,
    unfit: Value<NodeSet>,
}

impl LivenessMaps {
    /// Opens the maps that are pinned in `directory`.
    pub fn open(directory: &FilePath) -> Result<Self, MapsError> {
        let globals = Globals::open(directory)?;
        Ok(Self {
            heartbeat_config: open_array(directory, "HEARTBEAT_CONF")?,
            local_status: Mapped::of_size(directory, "LOCAL_STATUS", 1)?,
            link_tx: Mapped::of_size(directory, "LINK_TX", LINKS)?,
            link_rx: Mapped::of_size(directory, "LINK_RX", LINKS)?,
            tracked_peers: Mapped::of_size(directory, "TRACKED_PEERS", NODES)?,
            latches: Mapped::of_size(directory, "PEER_LATCHES", NODES)?,
            timer_state: globals.timer(),
            alive: globals.alive(),
            unfit: globals.unfit(),
        })
    }

    /// Returns the timer's state, which it writes in each round.
    pub fn timer_state(&self) -> &TimerState {
        self.timer_state.shared(0)
    }
}

impl LivenessTables for LivenessMaps {
    fn heartbeat_config(&self) -> Result<HeartbeatConfig, MapsError> {
        self.heartbeat_config.get(&0, 0).map_err(read("HEARTBEAT_CONF"))
    }

    fn set_heartbeat_config(&mut self, config: &HeartbeatConfig) -> Result<(), MapsError> {
        self.heartbeat_config.set(0, config, 0).map_err(written("HEARTBEAT_CONF"))
    }

    fn local_status(&self) -> &LocalStatus {
        self.local_status.shared(0)
    }

    fn link_tx(&self, node: NodeId, interface: u8) -> &LinkTx {
        self.link_tx.shared(link(node.0, interface) as usize)
    }

    fn link_rx(&self, node: NodeId, interface: u8) -> &LinkRx {
        self.link_rx.shared(link(node.0, interface) as usize)
    }

    fn latch(&self, node: NodeId) -> &SuspectLatch {
        self.latches.shared(usize::from(node))
    }

    fn unfit(&self) -> NodeSet {
        self.unfit.get()
    }

    fn alive(&self) -> NodeSet {
        self.alive.get()
    }

    fn tracked_peer(&self, row: usize) -> &TrackedPeerCell {
        self.tracked_peers.shared(row)
    }
}
