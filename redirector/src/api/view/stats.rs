//! Packet counters by reason, and how full the flow tables are.

use std::collections::BTreeMap;

use redirector_dataplane::maps::{Maps, ReasonCounts};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::names::kind;
use redirector_health::doctor::driver_drops;
use redirector_tables::error::MapsError;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::names::priority_name;
use super::{LocalMaps, Names, Source};
use crate::api::Problem;

/// Packet counters, and how full the flow tables are.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Stats {
    /// Packets by reason.
    pub reasons: BTreeMap<String, u64>,
    /// Packets that the driver dropped after XDP had sent them, by interface. `reasons` counts them as sent. `None` if
    /// the driver does not count them.
    pub driver_drops: BTreeMap<String, Option<u64>>,
    /// Packets denied because of load or rate limits.
    pub denied: Vec<DeniedPackets>,
    pub flows: FlowTables,
}

/// Packets of one service denied because of load or rate limits.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeniedPackets {
    pub service: String,
    /// Their priority, which can differ from their service's.
    pub priority: String,
    pub reason: String,
    pub packets: u64,
}

/// How full the flow tables are.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowTables {
    pub ipv4: Fill,
    pub ipv6: Fill,
}

impl FlowTables {
    pub(crate) fn read(local: &LocalMaps) -> Self {
        let (capacity4, capacity6) = local.maps.flows.capacity();
        let used = local.flow_counts();
        Self { ipv4: Fill { used: used.v4, capacity: capacity4 }, ipv6: Fill { used: used.v6, capacity: capacity6 } }
    }
}

/// Entries of a flow table.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Fill {
    pub used: usize,
    pub capacity: usize,
}

pub(crate) fn stats(source: &dyn Source) -> Result<Stats, Problem> {
    let local = source.local_maps()?;
    let counts = ReasonCounts::read(&local.maps);
    let reasons = Reason::ALL.iter().map(|reason| (reason.name().to_owned(), counts.sum([*reason]))).collect();
    let interfaces = local.names.registry.names().filter(|(key, _)| key.kind == kind::INTERFACE);
    let driver_drops = interfaces.map(|(_, name)| (name.to_owned(), driver_drops(name))).collect();
    Ok(Stats { reasons, driver_drops, denied: denied(&local.maps, &local.names)?, flows: FlowTables::read(&local) })
}

/// Returns the denied packets so far, by service, priority and reason.
pub(in crate::api) fn denied(maps: &Maps, names: &Names) -> Result<Vec<DeniedPackets>, MapsError> {
    let denied = maps.denied()?.into_iter().map(|(key, packets)| {
        let (service, priority, why) = key.parts();
        DeniedPackets {
            service: names.service(service),
            priority: priority_name(priority).to_owned(),
            reason: why.reason().name().to_owned(),
            packets,
        }
    });
    Ok(denied.collect())
}
