//! Differential tests: the packet logic as host code against the compiled BPF program.
//!
//! Both get the same tables and the same packets, and must give the same results. Both keep their flow tables during a
//! seed, so the effects of a packet on later packets are compared as well.

mod counters;
mod decapsulation;
mod flow_events;
mod full_table;
mod garbage_collection;
mod heartbeats;
mod jumbo;
mod kernel;
mod linux;
mod replicas;
mod routes;
mod schedulers;
mod sites;
mod snat;
mod snat_fast_path;
mod two_cpus;

use std::collections::HashSet;
use std::ops::Range;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use fixtures::generate::{REQUESTED4, REQUESTED6, Source, VLAN};
use fixtures::node;
use fixtures::node::{Done, Family};
use fixtures::random::Random;
use kernel::Kernel;
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::flow::FlowEntry;
use redirector_ebpf::tables::path::alive::{BYPASSED, OFF, ON, UNPLUGGED};
use redirector_ebpf::tables::service::option;
use redirector_ebpf::tables::{BackendState, MaglevEntry, SegmentId, XdpInterface};
use redirector_policy::backend::BackendId;
use rustix::time::{ClockId, clock_gettime};

const SEEDS: u64 = 8;
const PACKETS: usize = 15_000;

/// Environment variables: `SEED` runs one seed only, `SEEDS` sets the number of seeds.
const SEED_ENV: &str = "SEED";
const SEEDS_ENV: &str = "SEEDS";

const NOT_ROOT: &str = "running BPF programs needs root: run `cargo xtask test`";

/// Returns the seeds that the environment asks for, if it does.
fn chosen_seeds() -> Option<Range<u64>> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    match number(SEED_ENV) {
        Some(seed) => Some(seed..seed + 1),
        None => Some(0..number(SEEDS_ENV)?),
    }
}

/// Runs a command whose arguments are separated by white space. Panics if it fails.
fn run(command: &str) {
    let mut words = command.split_whitespace();
    let status = Command::new(words.next().expect("a command")).args(words).status();
    assert!(status.unwrap_or_else(|error| panic!("{command}: {error}")).success(), "{command}");
}

/// Changes the node's tables at random.
fn randomize(tables: &mut MemoryTables, random: &mut Random) {
    let me = tables.desired.node.id;
    for slot in &mut tables.desired.slots {
        slot.ranks = [0; 4].map(|_: u8| random.pick(&[0, 1, 2, 3, 4, me, me, me]));
        slot.previous = random.pick(&[0, 0, 1, 2, 3, 4]);
    }
    (1..=5).for_each(|id| tables.desired.alive.set(id, !random.once_in(4)));
    for path in tables.desired.paths.keys() {
        let word = random.pick(&[ON, ON, ON, ON, OFF, OFF, UNPLUGGED, BYPASSED]);
        if word != ON {
            tables.paths_off.insert(*path, word);
        }
    }
    tables.desired.node.shed_level = random.pick(&[0, 0, 1, 2, 3]);
    tables.desired.node.is_stale = u8::from(random.once_in(5));
    (1..=5).for_each(|id| tables.unfit.set(id, random.once_in(4)));
    tables.desired.node.reply_to_denied = random.pick(&[0, 1]);
    // Sort by key: the order in a hash map would make a seed unrepeatable.
    let mut services: Vec<_> = tables.desired.services.iter_mut().collect();
    services.sort_by_key(|(key, _)| key.words());
    for (_, service) in services {
        service.options |= random.pick(&[0, option::DSCP]);
        service.class = random.pick(&[0, 1, 2, 3]);
    }
    node::override_pools_randomly(tables, random);
    let migrating_until = random.pick(&[0, u64::MAX]);
    for id in tables.desired.neighbours.keys().filter(|_| random.once_in(12)) {
        tables.neighbours.borrow_mut().remove(id);
    }
    if random.once_in(4) {
        tables.desired.interfaces[1].ifindex = 0;
    }
    if random.once_in(4) {
        let id = node::backend(tables, "gue4/a");
        Arc::make_mut(&mut tables.desired.backends).get_mut(&id).expect("the backend exists").paths = [0; 3];
    }
    let nic = tables.desired.interfaces[0];
    let vlan = XdpInterface { ifindex: 100, ..nic };
    tables.desired.vlans.insert(SegmentId::new(0, VLAN), vlan);
    let held = REQUESTED4.iter().chain(&REQUESTED6).filter_map(|vip| {
        Some((vip.parse().expect("an address"), random.pick(&[None, Some(nic), Some(vlan)])?.ifindex))
    });
    tables.held = held.collect();
    let backends = tables.desired.backends.clone();
    let states = backends.keys().map(|id| (BackendId(*id), BackendState::from_number(random.below(24) as u32)));
    tables.desired.overlay.states = states.collect();
    // Iterate over the ordered map: the order in a hash map would make a seed unrepeatable.
    for id in tables.desired.pools.keys() {
        let pool = tables.pools.get_mut(id).expect("the pool exists");
        pool.migrating_until = migrating_until;
        pool.is_panic_mode = random.pick(&[0, 0, 0, 1]);
        let mut own: Vec<u16> = backends.iter().filter(|(_, backend)| backend.pool == *id).map(|(id, _)| *id).collect();
        // List the pool's own backends twice, so that they are picked more often than invalid ones.
        // Backend 0 means none, and 1 and 2 mostly belong to other pools. XDP must use neither.
        own.extend(own.clone());
        own.extend([0, 1, 2].iter().filter(|_| random.once_in(3)));
        for maglev_entry in tables.tables.get_mut(&pool.table).expect("each pool has a table") {
            if random.once_in(2) {
                *maglev_entry = MaglevEntry::new(random.pick(&own), random.pick(&own), random.once_in(2));
            }
        }
    }
}

/// The expected return value of the program (`enum xdp_action`).
fn xdp_action(action: XdpAction, same_interface: bool) -> u32 {
    match action {
        XdpAction::Drop => 1,
        XdpAction::Pass => 2,
        XdpAction::Transmit | XdpAction::Redirect if same_interface => 3,
        XdpAction::Transmit | XdpAction::Redirect => 4,
    }
}

/// Runs a frame on the host and in the kernel, and compares their actions and reasons.
/// Returns the host's result and the kernel's frame. The error describes the difference.
fn run_both(
    host: &MemoryTables,
    kernel: &Kernel,
    counted: &mut [u64],
    frame: &[u8],
) -> Result<(Done, Vec<u8>), String> {
    let done = node::send(host, frame);
    let reason = done.verdict.reason;
    done.notes.iter().chain([&reason]).for_each(|reason| counted[*reason as usize] += 1);
    let (verdict, bytes) = kernel.run(frame);
    let expected = xdp_action(reason.action(), done.verdict.interface == host.ingress);
    if verdict != expected {
        return Err(format!("{reason:?} is {expected} on the host, {verdict} in the kernel\n{:?}", done.context));
    }
    if kernel.counted(reason) != counted[reason as usize] {
        let own: Vec<_> = Reason::ALL.iter().filter(|own| kernel.counted(**own) > counted[**own as usize]).collect();
        return Err(format!("{reason:?} on the host, but {own:?} in the kernel\n{:?}", done.context));
    }
    Ok((done, bytes))
}

/// Like [`run_both`], and compares the frames too.
fn send(host: &MemoryTables, kernel: &Kernel, counted: &mut [u64], frame: &[u8]) -> Result<(), String> {
    let (done, bytes) = run_both(host, kernel, counted, frame)?;
    let reason = done.verdict.reason;
    // The bytes of a dropped packet do not matter.
    if reason.action() != XdpAction::Drop && bytes != done.bytes {
        return Err(format!("`{}`, the bytes\nhost   {:02x?}\nkernel {bytes:02x?}", reason.name(), done.bytes));
    }
    Ok(())
}

/// Returns the time that the kernel's program reads, in nanoseconds. It changes with the kernel's tick.
fn coarse_time() -> u64 {
    let time = clock_gettime(ClockId::MonotonicCoarse);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Runs one seed. Adds the reasons that occurred to `reached`, and returns the number of packets.
fn compare(seed: u64, reached: &mut HashSet<&'static str>) -> usize {
    let (family, me) = [(Family::V4, 1), (Family::V4, 3), (Family::V6, 4)][seed as usize % 3];
    let mut config = node::configuration_in(family, me);
    // Make the flow tables so large that no entry is evicted. Eviction depends on the clocks, which differ.
    config.map_sizes.flows4 = 1 << 18;
    config.map_sizes.flows6 = 1 << 18;
    let mut host = node::tables(&config);
    randomize(&mut host, &mut Random::new(seed));
    host.desired.node.is_in_drill = u8::from(seed == 6);
    let kernel = Kernel::load(&config, &host);
    let mut source = Source::new(seed, family, me);
    let mut counted = vec![0u64; Reason::ALL.len()];
    for at in 0..PACKETS {
        let frame = source.frame();
        host.now.set(coarse_time());
        send(&host, &kernel, &mut counted, &frame).unwrap_or_else(|difference| {
            let again = format!("{SEED_ENV}={seed} cargo xtask test program_gives_same_results");
            panic!("seed {seed}, packet {at}: {difference}\nframe  {frame:02x?}\nagain: {again}")
        });
    }
    for reason in Reason::ALL {
        assert_eq!(kernel.counted(*reason), counted[*reason as usize], "seed {seed}: `{}` counted", reason.name());
    }
    let mut denied: Vec<_> = host.denied.borrow().iter().map(|(key, count)| (key.parts(), *count)).collect();
    denied.sort_unstable_by_key(|(key, _)| (key.0, key.1, key.2 as u8));
    assert_eq!(kernel.denied(), denied, "seed {seed}: denied packets by service, priority and reason");
    for (cell, (in_kernel, on_host)) in kernel.flow_samples().zip(&*host.flow_samples).enumerate() {
        // Which flow has a cell depends on the clocks, which differ.
        assert_eq!(in_kernel.key().cell(), on_host.key().cell(), "seed {seed}: use of the sample {cell}");
    }
    let of = |v6| host.entries(v6).into_iter().map(move |(_, word)| fields((v6, FlowEntry(word))));
    let mut flows: Vec<_> = of(false).chain(of(true)).collect();
    flows.sort_unstable();
    assert_eq!(kernel.flows(), flows, "seed {seed}: flow entries");
    println!("seed {seed}: node {me}, {} flow entries", flows.len());
    reached.extend(Reason::ALL.iter().filter(|reason| counted[**reason as usize] > 0).map(|reason| reason.name()));
    PACKETS
}

/// The fields of a flow entry that do not depend on the clock.
fn fields((v6, entry): (bool, FlowEntry)) -> (bool, u32, u16, bool) {
    (v6, entry.tag(), entry.backend(), entry.ambiguous())
}

#[test]
#[ignore = "needs root"]
fn program_gives_same_results_as_host_code() {
    let started = Instant::now();
    let mut reached = HashSet::new();
    let packets: usize = chosen_seeds().unwrap_or(0..SEEDS).map(|seed| compare(seed, &mut reached)).sum();
    let never: Vec<_> = Reason::ALL.iter().map(|reason| reason.name()).filter(|name| !reached.contains(name)).collect();
    println!("reasons never reached: {}", never.join(", "));
    let is_custom_run = chosen_seeds().is_some();
    assert!(
        is_custom_run || reached.contains(Reason::FlowRedispatched.name()),
        "no new flow was redispatched from a suspect backend"
    );
    assert!(is_custom_run || reached.contains(Reason::ForwardedFinal.name()), "no packet made a round");
    println!("{packets} packets compared, 0 differences, in {:.1?}", started.elapsed());
}
