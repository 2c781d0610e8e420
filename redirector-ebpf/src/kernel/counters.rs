//! Counts packets in the [block](redirector_ebpf::tables::cpu_block) of their CPU, or else in counters that all CPUs share.

use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::Traffic;
use redirector_ebpf::tables::cpu_block::{BACKENDS_PER_CPU, CpuBlock, REASONS, SERVICES_PER_CPU, TrafficCounter};
use redirector_ebpf::verifier::masked;

use super::maps;

#[inline(always)]
pub(super) fn count(reason: Reason) {
    if let Some(block) = maps::cpu_block() {
        count_reason(block, reason);
    }
}

#[inline(always)]
pub(super) fn count_reason(block: &CpuBlock, reason: Reason) {
    block.reasons[masked::<REASONS>(reason as usize)].add(1);
}

#[inline(always)]
pub(super) fn count_service(block: &CpuBlock, service: u32, bytes: u64) {
    if service as usize >= SERVICES_PER_CPU {
        add_to_shared_service(service, bytes);
        return;
    }
    add_packet(&block.services[masked::<SERVICES_PER_CPU>(service as usize)], bytes);
}

#[inline(always)]
pub(super) fn count_backend(block: &CpuBlock, backend: u32, rank: u32, bytes: u64) {
    if backend as usize >= BACKENDS_PER_CPU {
        add_to_shared_backend(backend, rank, bytes);
        return;
    }
    let counters = block.backends.as_flattened();
    add_packet(&counters[masked::<{ 4 * BACKENDS_PER_CPU }>((4 * backend + rank) as usize)], bytes);
}

#[inline(always)]
fn add_packet(counter: &TrafficCounter, bytes: u64) {
    counter.packets.add(1);
    counter.bytes.add(bytes);
}

/// A global function like the next ones, which the verifier checks once for all callers.
#[inline(never)]
#[unsafe(no_mangle)]
pub(super) extern "C" fn count_connection(service: u32, backend: u32) -> u32 {
    let Some(block) = maps::cpu_block() else { return 0 };
    block.services[Traffic::ALL_SERVICES as usize].connections.add(1);
    if (service as usize) < SERVICES_PER_CPU {
        block.services[masked::<SERVICES_PER_CPU>(service as usize)].connections.add(1);
    } else {
        add_shared_connection(maps::SERVICE_TRAFFIC.get(service));
    }
    if (backend as usize) < BACKENDS_PER_CPU {
        block.backends[masked::<BACKENDS_PER_CPU>(backend as usize)][0].connections.add(1);
    } else {
        add_shared_connection(maps::BACKEND_TRAFFIC.get(backend).map(|ranks| &ranks[0]));
    }
    1
}

#[inline(always)]
fn add_shared_connection(counter: Option<&TrafficCounter>) {
    if let Some(counter) = counter {
        counter.connections.fetch_add(1);
    }
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn add_to_shared_service(service: u32, bytes: u64) -> u32 {
    add_shared_packet(maps::SERVICE_TRAFFIC.get(service), bytes)
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn add_to_shared_backend(backend: u32, rank: u32, bytes: u64) -> u32 {
    add_shared_packet(maps::BACKEND_TRAFFIC.get(backend).map(|ranks| &ranks[masked::<4>(rank as usize)]), bytes)
}

/// Returns whether there is such a counter.
#[inline(always)]
fn add_shared_packet(counter: Option<&TrafficCounter>, bytes: u64) -> u32 {
    let Some(counter) = counter else { return 0 };
    counter.packets.fetch_add(1);
    counter.bytes.fetch_add(bytes);
    1
}
