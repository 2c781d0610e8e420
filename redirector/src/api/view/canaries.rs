//! The view of canaries. A canary sends some new flows of a service to another pool; this compares the two pools.

use redirector_config::CanaryShare;
use redirector_ebpf::tables::service::WHOLE_SHARE;
use redirector_policy::backend::record::BackendPhase;
use redirector_status::backend_state;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Backend, CanaryRule, PoolFilter, Service, Source, backends, services};
use crate::api::Problem;

/// A service with a canary.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Canary {
    /// Name of the service.
    pub service: String,
    /// Prefixes of the clients whose new flows all go to the canary.
    pub clients: Vec<String>,
    /// The service's own pool.
    pub stable: CanarySide,
    /// The pool on trial.
    pub canary: CanarySide,
}

/// One of the two pools. Its counts are this node's, and include the other services of the pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct CanarySide {
    pub pool: String,
    /// Its configured share of the new flows, in per cent.
    pub share: f64,
    pub backends: usize,
    /// Those of them that pass their checks, and get new flows.
    pub healthy_backends: usize,
    /// Flows that this node tracks.
    pub flows: usize,
    pub packets: u64,
    pub bytes: u64,
}

impl Canary {
    /// Returns both sides with their names.
    pub fn sides(&self) -> [(&'static str, &CanarySide); 2] {
        [("stable", &self.stable), ("canary", &self.canary)]
    }
}

pub(crate) fn canaries(source: &dyn Source) -> Result<Vec<Canary>, Problem> {
    Ok(join(&services(source)?, &backends(source, &PoolFilter::ALL)?))
}

/// Returns the canaries of these services.
pub(super) fn join(services: &[Service], backends: &[Backend]) -> Vec<Canary> {
    services.iter().filter_map(|service| canary_of(service, backends)).collect()
}

fn canary_of(service: &Service, backends: &[Backend]) -> Option<Canary> {
    let CanaryRule { pool, share_parts, clients } = service.canary.clone()?;
    Some(Canary {
        service: service.name.clone(),
        clients,
        stable: side(&service.pool, WHOLE_SHARE.saturating_sub(share_parts), backends),
        canary: side(&pool, share_parts, backends),
    })
}

fn side(pool: &str, share_parts: u16, backends: &[Backend]) -> CanarySide {
    let mut side =
        CanarySide { pool: pool.to_owned(), share: CanaryShare(share_parts).percent(), ..Default::default() };
    for backend in backends.iter().filter(|backend| backend.pool == pool) {
        side.backends += usize::from(backend.state != BackendPhase::Removed);
        side.healthy_backends += usize::from(backend_state::is_healthy(backend.state));
        side.flows += backend.flows;
        side.packets += backend.packets;
        side.bytes += backend.bytes;
    }
    side
}
