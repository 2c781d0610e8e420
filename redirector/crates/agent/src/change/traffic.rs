//! Finds out which services have traffic on this node, so that no change removes one by accident.

use std::collections::HashMap;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_ebpf::tables::names::kind;
use redirector_types::time::Time;

use crate::reconcile::installer::DataPlane;

/// Interval of the samples. A service has traffic for one to two intervals after its last packet.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);

/// Earlier values of the services' packet counters, by service id.
#[derive(Default)]
pub(crate) struct TrafficSamples {
    older: HashMap<u32, u64>,
    newer: HashMap<u32, u64>,
    taken_at: Option<Time>,
}

impl TrafficSamples {
    /// Takes a sample if one is due.
    pub(crate) fn update(&mut self, data_plane: &DataPlane) {
        if self.taken_at.is_some_and(|at| at.elapsed() < SAMPLE_INTERVAL) {
            return;
        }
        let services = data_plane.desired.registry.of(kind::SERVICE).into_iter();
        let sample = services.filter_map(|(id, _)| Some((id, packets(data_plane, id)?))).collect();
        self.older = std::mem::replace(&mut self.newer, sample);
        self.taken_at = Some(Time::now());
    }

    /// Returns whether a service has got packets since the older sample. Without that sample, all its packets count.
    pub(super) fn has_traffic(&self, data_plane: &DataPlane, service: &str) -> bool {
        let Some(id) = data_plane.desired.registry.id(kind::SERVICE, service) else { return false };
        packets(data_plane, id) != Some(self.older.get(&id).copied().unwrap_or(0))
    }
}

/// Returns the packet counter of a service. `None` if the map cannot be read.
fn packets(data_plane: &DataPlane, id: u32) -> Option<u64> {
    let per_cpu = data_plane.maps.service_traffic.get(&id, 0).ok()?;
    Some(per_cpu.iter().map(|traffic| traffic.packets).sum())
}
