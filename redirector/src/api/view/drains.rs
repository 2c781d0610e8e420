//! Draining backends, how many flows are left on them, and for how long.

use redirector_agent::request::BackendsStatus;
use redirector_agent::{BackendStatus, DrainStatus};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Source;
use crate::api::Problem;

/// A draining backend.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Drain {
    pub pool: String,
    pub name: String,
    #[serde(flatten)]
    pub status: DrainStatus,
    /// Names of the nodes that have not reported a count.
    pub unreported: Vec<String>,
}

/// Returns the draining backends. It needs the agent.
pub(crate) fn drains(source: &dyn Source) -> Result<Vec<Drain>, Problem> {
    let local = source.local_maps()?;
    let mut drains = Vec::new();
    for BackendStatus { backend, drain, .. } in source.status::<BackendsStatus>()?.backends {
        let Some(status) = drain else { continue };
        let (pool, name) = local.names.backend(backend);
        let unreported = status.unreported_nodes.iter().map(|id| local.names.node(*id)).collect();
        drains.push(Drain { pool, name, status, unreported });
    }
    drains.sort_by(|a, b| (&a.pool, &a.name).cmp(&(&b.pool, &b.name)));
    Ok(drains)
}
