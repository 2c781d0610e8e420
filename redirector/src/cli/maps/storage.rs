//! Which pins hold a map of the catalog. Small tables are fields of a pin that they share, and a flow table has several.

use redirector_dataplane::program::load::PINNED;
use redirector_ebpf::abi::INTERFACES_MAX;
use redirector_ebpf::tables::cpu_block::{
    BACKENDS_PER_CPU, BackendCounters, REASONS, SERVICES_PER_CPU, TrafficCounter,
};
use redirector_ebpf::tables::deferred_flows::DeferredFlows;
use redirector_ebpf::tables::globals::{IDS, NEIGHBOURS};
use redirector_ebpf::tables::liveness::TimerState;
use redirector_ebpf::tables::passive_check::{FlowSample, SAMPLE_CELLS};
use redirector_ebpf::tables::service_cache::{SETS, ServiceCacheSet, VIP_FILTER_WORDS};
use redirector_ebpf::tables::{
    Backend, CachedRoute, LocalNode, NodeSet, Path, Pool, RATE_LIMITS, ROUTE_CACHE_BITS, RouteRanges, XdpInterface,
};

const GLOBALS: &str = "GLOBALS";
const CPU_BLOCKS: &str = "CPU_BLOCKS";

/// An array within each value of a shared pin.
pub(super) struct Field {
    pub(super) map: &'static str,
    pub(super) pin: &'static str,
    pub(super) value_bytes: usize,
    pub(super) values: usize,
}

const fn field<V>(map: &'static str, pin: &'static str, values: usize) -> Field {
    Field { map, pin, value_bytes: size_of::<V>(), values }
}

pub(super) const FIELDS: &[Field] = &[
    field::<LocalNode>("LOCAL_NODE", GLOBALS, 1),
    field::<XdpInterface>("INTERFACES", GLOBALS, INTERFACES_MAX),
    field::<NodeSet>("ALIVE_NODES", GLOBALS, 1),
    field::<NodeSet>("UNFIT_NODES", GLOBALS, 1),
    field::<RouteRanges>("ROUTE_RANGES", GLOBALS, 2),
    field::<u64>("VIP_FILTER", GLOBALS, VIP_FILTER_WORDS),
    field::<TimerState>("TIMER_STATE", GLOBALS, 1),
    field::<ServiceCacheSet>("SERVICE_CACHE", GLOBALS, 2 * SETS),
    field::<Path>("PATHS", GLOBALS, IDS),
    field::<u64>("PATH_ALIVE", GLOBALS, IDS),
    field::<Backend>("BACKENDS", GLOBALS, IDS),
    field::<Pool>("POOLS", GLOBALS, IDS),
    field::<u64>("NEIGHBOURS", GLOBALS, NEIGHBOURS),
    field::<FlowSample>("FLOW_SAMPLES", GLOBALS, SAMPLE_CELLS),
    field::<u64>("REASONS", CPU_BLOCKS, REASONS),
    field::<u64>("SHED_RELIEF", CPU_BLOCKS, 1),
    field::<TrafficCounter>("SERVICE_TRAFFIC", CPU_BLOCKS, SERVICES_PER_CPU),
    field::<BackendCounters>("BACKEND_TRAFFIC", CPU_BLOCKS, BACKENDS_PER_CPU),
    field::<[u64; RATE_LIMITS]>("RATE_LIMITS", CPU_BLOCKS, SERVICES_PER_CPU),
    field::<CachedRoute>("ROUTE_CACHE", CPU_BLOCKS, 1 << ROUTE_CACHE_BITS),
    field::<DeferredFlows>("DEFERRED_FLOWS", CPU_BLOCKS, 1),
];

impl Field {
    /// Returns the field of a map, if it has one.
    pub(super) fn of(map: &str) -> Option<&'static Self> {
        FIELDS.iter().find(|field| field.map == map)
    }

    /// Returns its size in one value of its pin.
    pub(super) fn bytes(&self) -> usize {
        self.value_bytes * self.values
    }
}

/// Returns the pins that hold nothing but this map.
pub(super) fn own_pins(map: &'static str) -> Vec<&'static str> {
    match map {
        "FLOWS4" => vec![map, "RECORDS4", "COUNTED4"],
        "FLOWS6" => vec![map, "RECORDS6", "COUNTED6"],
        _ if PINNED.contains(&map) => vec![map],
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use redirector_ebpf::tables::cpu_block::CpuBlock;
    use redirector_ebpf::tables::globals::Globals;

    use super::*;

    #[test]
    fn fields_add_up_to_their_pin() {
        const PADDING_MAX: usize = 512;
        for (pin, size) in [(GLOBALS, size_of::<Globals>()), (CPU_BLOCKS, size_of::<CpuBlock>())] {
            let bytes: usize = FIELDS.iter().filter(|field| field.pin == pin).map(Field::bytes).sum();
            assert!((bytes..bytes + PADDING_MAX).contains(&size), "{pin} has {size} bytes, and its fields {bytes}");
        }
    }
}
