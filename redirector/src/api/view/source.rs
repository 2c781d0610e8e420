//! The inputs of views: the maps, this node's agent, and the agents of its peers.

use std::thread;

use redirector_agent::request::inspect::InspectResult;
use redirector_agent::request::{PeerResponse, Rejection, Status, StatusPart, StatusResponse};
use redirector_config::Config;
use redirector_types::node::NodeId;

use super::{LocalMaps, PoolFilter};
use crate::api::Problem;
use crate::api::inspect::InspectPeers;

/// Where a view gets its data. `AgentSource` implements it inside the agent's process, and `Target` for commands.
pub(crate) trait Source: Sync {
    /// Opens the maps, and reads the names in them. A source may do that once for several views.
    fn local_maps(&self) -> Result<LocalMaps, Problem>;

    /// Asks the agent for a part of its state. Views use the typed `status` instead.
    fn request_status(&self, status: Status) -> Result<StatusResponse, Problem>;

    /// As [`Source::request_status`], with a short time limit, for views that also work without the agent.
    fn request_status_soon(&self, status: Status, filter: &PoolFilter) -> Option<StatusResponse>;

    /// Asks all other nodes and witnesses for a part of their state, within two seconds. It needs this node's agent.
    fn request_peers(&self, status: Status) -> Result<Vec<PeerResponse>, Problem>;

    /// Asks other nodes about their maps, and returns one result for each. It needs this node's agent.
    fn inspect_peers(&self, asked: &InspectPeers) -> Result<Vec<InspectResult>, Problem>;

    /// Reads the node's configuration file, if there is one.
    fn config(&self) -> Result<Option<Config>, Problem>;

    /// Returns the node's id, if it is known without the maps.
    fn node_id(&self) -> Result<Option<NodeId>, Problem>;
}

/// The requests of [`Source`], for a part that is named by its type. Generic methods would make the trait
/// unusable as `dyn Source`.
impl dyn Source + '_ {
    pub(crate) fn status<T: StatusPart>(&self) -> Result<T, Problem> {
        Ok(self.request_status(T::STATUS)?.into_part::<T>()?)
    }

    pub(in crate::api) fn status_soon<T: StatusPart>(&self) -> Option<T> {
        self.status_soon_of(&PoolFilter::ALL)
    }

    /// The response may still have other pools, since a busy agent takes it from its cache.
    pub(super) fn status_soon_of<T: StatusPart>(&self, filter: &PoolFilter) -> Option<T> {
        self.request_status_soon(T::STATUS, filter)?.into_part().ok()
    }

    pub(super) fn ask_peers<T: StatusPart>(&self) -> Result<Vec<PeerResponse<T, Rejection>>, Problem> {
        Ok(self.request_peers(T::STATUS)?.into_iter().map(|peer| peer.into_part()).collect())
    }
}

/// Runs `ask`, a request to the agent, in parallel with `read`, which reads the maps. In large sites, both are slow.
pub(in crate::api) fn while_asking<A: Default + Send, M>(
    ask: impl FnOnce() -> A + Send,
    read: impl FnOnce() -> M,
) -> (A, M) {
    thread::scope(|scope| {
        let response = scope.spawn(ask);
        let from_maps = read();
        (response.join().unwrap_or_default(), from_maps)
    })
}
