//! The view of standby groups: applications that run on several nodes, with one active instance at a time.

use redirector_cluster::groups::GroupStatus;
use redirector_status::diagnosis::groups::{absent, join};
use redirector_status::snapshot::NodeSnapshot;

use super::Source;
use crate::api::Problem;

/// Returns all standby groups. It needs the agent.
pub(crate) fn groups(source: &dyn Source) -> Result<Vec<GroupStatus>, Problem> {
    let own: NodeSnapshot = source.status()?;
    // Peers are asked only if this node lacks the state of an instance.
    if own.groups.iter().all(|group| absent(group) == 0) {
        return Ok(own.groups);
    }
    let peers = source.ask_peers::<NodeSnapshot>()?;
    let peers = peers.iter().filter_map(|peer| peer.response.as_ref().ok());
    Ok(join([&own].into_iter().chain(peers)))
}
