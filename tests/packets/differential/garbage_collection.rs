//! Garbage collection after configuration changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use fixtures::node;
use fixtures::packet::tcp;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::MaglevEntry;
use redirector_ebpf::tables::names::kind;
use redirector_types::node::NodeId;

use super::kernel::Kernel;

/// Flows of a migrating entry may still be on a backend that the configuration no longer has.
#[test]
#[ignore = "needs root"]
fn removed_backend_keeps_its_id_while_migrating_entries_use_it() {
    let mut config = node::configuration(1);
    let mut host = node::tables(&config);
    for maglev_entry in host.tables.values_mut().flatten() {
        *maglev_entry = MaglevEntry::new(maglev_entry.backend(), maglev_entry.previous_backend(), true);
    }
    host.pools.values_mut().for_each(|pool| pool.migrating_until = 1);
    let mut kernel = Kernel::load(&config, &host);
    let pool = config.pools.iter_mut().find(|pool| pool.backends.len() > 1).expect("a pool with several backends");
    Arc::make_mut(pool).backends.remove(0);
    let mut remaining = kernel.compile(&config);
    remaining.committed_entries = Some(BTreeMap::new());
    kernel.install(&remaining);
    assert_eq!(kernel.collect_garbage(&mut remaining).released, 0, "an id was released that Maglev entries still use");

    remaining.committed_entries = None;
    kernel.install(&remaining);
    assert!(kernel.collect_garbage(&mut remaining).released > 0, "the id was not released after the migration");
}

/// A process that adopts a data plane does not know what its maps hold, so it must not take them for empty.
#[test]
#[ignore = "needs root"]
fn tables_without_services_remove_the_loaded_ones() {
    const XDP_PASS: u32 = 2;

    let mut config = node::configuration(1);
    let mut kernel = Kernel::load(&config, &node::tables(&config));
    let frame = tcp("192.0.2.7:40000", "198.51.100.1:443").bytes();
    assert_ne!(kernel.run(&frame).0, XDP_PASS);

    config.services.clear();
    config.vips.clear();
    kernel.install(&kernel.compile(&config));
    assert_eq!(kernel.run(&frame).0, XDP_PASS);
}

/// Other nodes forward packets to a removed node until its alive bit is off. That is the last step of a removal.
#[test]
#[ignore = "needs root"]
fn next_hop_of_removed_node_stays_until_its_alive_bit_is_off() {
    let mut config = node::configuration(1);
    let mut host = node::tables(&config);
    node::set_ranks(&mut host, [2, 1, 0, 0]);
    let mut kernel = Kernel::load(&config, &host);
    let frame = tcp("192.0.2.7:40000", "198.51.100.1:443").bytes();
    let goes_to_node_2 = |kernel: &Kernel| kernel.run(&frame).1[..6] == node::mac(2, 0);
    assert!(goes_to_node_2(&kernel));

    config.members.retain(|member| member.id != NodeId(2));
    let hops = kernel.registry().of(kind::NEIGHBOUR).len();
    let mut remaining = kernel.compile(&config);
    // Slots and alive bits do not come from the configuration.
    remaining.slots.clone_from(&host.desired.slots);
    remaining.alive.set(2, true);
    kernel.install(&remaining);
    assert!(goes_to_node_2(&kernel), "{:?}", kernel.counted(Reason::NextHopUnresolved));
    assert_eq!(kernel.registry().of(kind::NEIGHBOUR).len(), hops);

    remaining.alive.set(2, false);
    kernel.install(&remaining);
    kernel.collect_garbage(&mut remaining);
    assert!(!goes_to_node_2(&kernel));
    assert_eq!(kernel.counted(Reason::NextHopUnresolved), 0);
    assert_eq!(kernel.registry().of(kind::NEIGHBOUR).len(), hops - 1, "the id of its next hop was not released");
    assert_eq!(remaining.registry.of(kind::NEIGHBOUR).len(), hops - 1);
}
