//! Lookups in the kernel's routing table.

use aya_ebpf::bindings::{
    BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS, BPF_FIB_LKUP_RET_UNSUPP_LWT,
    bpf_fib_lookup,
};
use aya_ebpf::helpers::generated::bpf_fib_lookup as fib_lookup;
use aya_ebpf::programs::XdpContext;
use redirector_ebpf::packet::Address;
use redirector_ebpf::packet::headers::Mac;
use redirector_ebpf::tables::cpu_block::CpuBlock;
use redirector_ebpf::tables::{CachedRoute, NeighbourKey, NextHopUse, ROUTE_CACHE_BITS, Route};
use redirector_ebpf::verifier::{masked, store_volatile};

use super::maps;

/// How long a route is used without asking the kernel again. A lookup costs more than all the rest of a packet.
const LIFETIME_NS: u64 = 20_000_000;

/// Resolution of the times in `NEXT_HOP_USE`. All CPUs share them, so they must seldom change.
const USE_RESOLUTION_NS: u64 = 250_000_000;

/// How long after its last use a MAC address may replace a neighbour entry. Idle connections send keepalives after two
/// hours (RFC 9293, section 3.8.4). After a longer time, the IP address may well belong to another host.
const MAC_LIFETIME_NS: u64 = 3 * 3_600 * 1_000_000_000;

/// The kernel's index of the loopback, in every network namespace.
const LOOPBACK: u32 = 1;

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// Returns the kernel's route to `address`. Routing rules may select it by the `source`.
///
/// Its parameters are in a map, since they need too much stack.
#[inline(never)]
pub(super) fn look_up(ctx: &XdpContext, source: Option<&Address>, address: &Address, v6: bool, ifindex: u32) -> Route {
    let Some(params) = maps::FIB_LOOKUP.get_ptr_mut(0) else { return Route::NONE };
    // SAFETY: a per-CPU value that only this function uses.
    let params = unsafe { &mut *params };
    params.family = if v6 { AF_INET6 } else { AF_INET };
    params.l4_protocol = 0;
    params.sport = 0;
    params.dport = 0;
    params.__bindgen_anon_1.tot_len = 0;
    params.__bindgen_anon_2.flowinfo = 0;
    // SAFETY: all fields of the union are integers.
    for (index, word) in unsafe { &mut params.__bindgen_anon_3.ipv6_src }.iter_mut().enumerate() {
        store_volatile(word, source.map_or(0, |source| source.words[index]));
    }
    params.ifindex = ifindex;
    params.__bindgen_anon_4.ipv6_dst = address.words;
    let size = core::mem::size_of::<bpf_fib_lookup>() as i32;
    // SAFETY: the context is this program's own, and the parameters have the given size.
    let query = |params: &mut bpf_fib_lookup| unsafe { fib_lookup(ctx.ctx.cast(), params, size, 0) } as u32;
    let mut result = query(params);
    // For source NAT only the loopback forwards, so that the host does not become a router.
    if result == BPF_FIB_LKUP_RET_FWD_DISABLED {
        params.ifindex = LOOPBACK;
        result = query(params);
    }
    match result {
        BPF_FIB_LKUP_RET_SUCCESS => {}
        BPF_FIB_LKUP_RET_NO_NEIGH => params.dmac = [0; 6],
        BPF_FIB_LKUP_RET_UNSUPP_LWT => return Route::BY_KERNEL,
        _ => return Route::NONE,
    }
    let d = params.dmac;
    let mac =
        Mac([u16::from_ne_bytes([d[0], d[1]]), u16::from_ne_bytes([d[2], d[3]]), u16::from_ne_bytes([d[4], d[5]])]);
    // SAFETY: copied at once. If the entry is replaced at the same time, the copy is the old or the new value.
    match unsafe { maps::IFINDEX_TO_ID.get(params.ifindex).copied() } {
        Some(segment) => Route::new(segment.interface(), segment.vlan(), mac.word()),
        None => Route::BY_KERNEL,
    }
}

/// As [`look_up`], but remembers the routes on which XDP can send. The clients of a range share one entry.
#[inline(always)]
pub(super) fn look_up_cached(
    ctx: &XdpContext,
    block: &CpuBlock,
    address: &Address,
    v6: bool,
    ifindex: u32,
    now: u64,
) -> Route {
    let [ranges4, ranges6] = &maps::globals().route_ranges;
    let address = if v6 { ranges6 } else { ranges4 }.sample(address, now).unwrap_or(address);
    let [a, b, c, d] = address.words;
    // Fibonacci hashing.
    let place = (a ^ b ^ c ^ d).wrapping_mul(0x9e37_79b9) >> (u32::BITS - ROUTE_CACHE_BITS);
    let cell = &block.routes[masked::<{ 1 << ROUTE_CACHE_BITS }>(place as usize)];
    let cached = cell.get();
    if now < cached.until_ns && cached.v6 == u64::from(v6) && cached.address.same(address) {
        return cached.route;
    }
    let route = look_up(ctx, None, address, v6, ifindex);
    if route.is_direct() {
        cell.set(CachedRoute { address: *address, v6: v6.into(), until_ns: now + LIFETIME_NS, route });
        record_next_hop(route.mac(), now);
    }
    route
}

/// Records that the next hop of the last lookup is in use. The kernel does not notice that, so the agent verifies its
/// MAC address. Global, so that the verifier checks it once.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn record_next_hop(mac: u64, now: u64) -> u32 {
    let Some(key) = last_next_hop() else { return 0 };
    // SAFETY: copied at once. The kernel keeps a map's value until the program ends.
    let last = unsafe { maps::NEXT_HOP_USE.get(key).copied() };
    if last.is_none_or(|last| last.mac != mac || now > last.at_ns + USE_RESOLUTION_NS) {
        // If this fails, the next lookup tries again.
        let _ = maps::NEXT_HOP_USE.insert(key, NextHopUse { at_ns: now, mac }, 0);
    }
    0
}

/// Returns the recorded MAC address of the next hop that the last lookup has left unresolved. 0 if there is none, or if
/// the agent runs and so can resolve it. Global, so that the verifier checks it once.
#[inline(never)]
#[unsafe(no_mangle)]
pub(super) extern "C" fn recorded_mac(now: u64) -> u64 {
    let is_agent_late = maps::LOCAL_STATUS.get(0).is_some_and(|status| status.is_agent_late(now));
    let Some(key) = last_next_hop().filter(|_| is_agent_late) else { return 0 };
    // SAFETY: as in `record_next_hop`.
    match unsafe { maps::NEXT_HOP_USE.get(key).copied() } {
        Some(last) if now < last.at_ns + MAC_LIFETIME_NS => last.mac,
        _ => 0,
    }
}

/// Returns the next hop that the last lookup on this CPU has found.
#[inline(always)]
fn last_next_hop() -> Option<NeighbourKey> {
    let params = maps::FIB_LOOKUP.get(0)?;
    // SAFETY: all fields of the union are integers. A lookup replaces the destination by its gateway, if it has one.
    let words = unsafe { params.__bindgen_anon_4.ipv6_dst };
    let address = if params.family == AF_INET6 { Address { words } } else { Address::mapped(words[0]) };
    Some(NeighbourKey { address, ifindex: params.ifindex, pad: 0 })
}
