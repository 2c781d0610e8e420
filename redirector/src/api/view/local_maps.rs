//! Reads of the pinned maps that several views share.

use std::fmt;
use std::sync::Arc;

use aya::maps::MapError;
use redirector_dataplane::maps::{Maps, read};
use redirector_ebpf::tables::{LocalNode, Path};
use redirector_tables::error::MapsError;
use redirector_tables::flows::FlowCounts;
use redirector_types::node::NodeId;

use super::KnownShares;
use super::names::{self, Names};
use crate::api::Problem;

/// A node's maps, and the names of the objects in them.
#[derive(Clone)]
pub(crate) struct LocalMaps {
    pub(crate) maps: Arc<Maps>,
    pub(crate) names: Arc<Names>,
    pub(crate) node: LocalNode,
    /// Cache of each backend's number of Maglev entries.
    pub(in crate::api) shares: KnownShares,
    /// Flow counts from the agent's last scan, some seconds old. If `None`, views scan the flow tables themselves.
    pub(in crate::api) recent_flows: Option<Arc<FlowCounts>>,
}

impl fmt::Debug for LocalMaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalMaps").finish_non_exhaustive()
    }
}

impl LocalMaps {
    pub(crate) fn read(maps: Arc<Maps>) -> Result<Self, Problem> {
        let names = Arc::new(Names::read(&maps)?);
        let node = maps.node.get();
        Ok(Self { maps, names, node, shares: KnownShares::default(), recent_flows: None })
    }

    /// Returns the other nodes, alive or not. Witnesses have no data plane, and are left out.
    pub(crate) fn peers(&self) -> Result<Vec<NodeId>, MapsError> {
        let mut peers = Vec::new();
        for id in NodeId::all().filter(|id| id.0 != self.node.id) {
            if self.maps.peer(id)? != Path::default() {
                peers.push(id);
            }
        }
        Ok(peers)
    }

    pub(super) fn flow_counts(&self) -> Arc<FlowCounts> {
        self.recent_flows.clone().unwrap_or_else(|| Arc::new(self.maps.flows.count(&self.node.hash_key)))
    }

    /// Returns the MAC address of a next hop, if it is resolved.
    pub(super) fn mac(&self, neighbour: u32) -> Option<String> {
        names::mac(self.maps.neighbours.get(neighbour))
    }
}

/// Collects all entries of a map.
pub(crate) fn entries_of<T>(
    entries: impl Iterator<Item = Result<T, MapError>>,
    name: &'static str,
) -> Result<Vec<T>, MapsError> {
    entries.collect::<Result<_, _>>().map_err(read(name))
}
