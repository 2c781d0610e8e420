//! XDP learns the MAC addresses of next hops from ARP replies and neighbour advertisements.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use etherparse::ArpOperation;
use fixtures::neighbour::{advertisement, arp};
use fixtures::node;
use fixtures::node::{mac, mac_of, send};
use fixtures::packet::Mac;
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::path::{PERMANENT, RESOLVED};
use redirector_tables::address::mac_word;

const HOP4: Ipv4Addr = Ipv4Addr::new(10, 0, 9, 9);
const HOP6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 9);
const NEW: Mac = [2, 0xaa, 0, 0, 0, 9];

/// A node with a backend that has two paths: the same next hop address on both interfaces.
fn node_with_two_paths(hop: IpAddr) -> MemoryTables {
    let mut config = node::configuration(1);
    let ranked = config.pools.iter_mut().find(|pool| pool.name == "ranked").expect("the pool");
    for (path, interface) in Arc::make_mut(ranked).backends[0].paths.iter_mut().zip(["eth0", "eth1"]) {
        path.interface = Some(interface.into());
        path.next_hop = Some(hop);
    }
    node::tables(&config)
}

/// The known MAC addresses of a next hop, by interface.
fn known(tables: &MemoryTables, hop: IpAddr) -> [u64; 2] {
    [0, 1].map(|interface: u32| {
        let here = |found: &&u32| {
            let next = &tables.desired.neighbours[*found];
            next.address == hop && next.interface == 2 + interface
        };
        let id = tables.desired.neighbours.keys().find(here).expect("a next hop on this interface");
        tables.neighbours.borrow()[id] & !RESOLVED
    })
}

/// The next hop's reply to node 1 on interface `interface`, and the reason with which it passes.
fn reply_of(hop: IpAddr, interface: u8) -> (Vec<u8>, Reason) {
    let me = mac(1, interface);
    match hop {
        IpAddr::V4(hop) => {
            (arp(ArpOperation::REPLY, me, (NEW, hop), (me, [10, 0, interface, 1].into())), Reason::NotIp)
        }
        IpAddr::V6(hop) => {
            let to = format!("2001:db8:{interface}::1").parse().expect("an address");
            (advertisement(hop, NEW, to).to(me).bytes(), Reason::NotVip)
        }
    }
}

#[test]
fn mac_address_is_learnt_per_interface() {
    for hop in [IpAddr::from(HOP4), IpAddr::from(HOP6)] {
        let old = mac_word(mac_of(hop));
        for (interface, expected) in [(0, [mac_word(NEW), old]), (1, [old, mac_word(NEW)])] {
            let mut tables = node_with_two_paths(hop);
            tables.ingress = interface;
            assert_eq!(known(&tables, hop), [old; 2]);
            let (frame, reason) = reply_of(hop, interface);
            assert_eq!(send(&tables, &frame).verdict.reason, reason);
            assert_eq!(known(&tables, hop), expected, "{hop} on interface {interface}");
        }
    }
}

#[test]
fn reply_does_not_replace_a_permanent_entry() {
    for hop in [IpAddr::from(HOP4), IpAddr::from(HOP6)] {
        let tables = node_with_two_paths(hop);
        tables.neighbours.borrow_mut().values_mut().for_each(|word| *word |= PERMANENT);
        send(&tables, &reply_of(hop, 0).0);
        assert_eq!(known(&tables, hop), [mac_word(mac_of(hop)) | PERMANENT; 2], "{hop}");
    }
}

#[test]
fn reply_of_unconfigured_next_hop_is_ignored() {
    let unconfigured = IpAddr::from([10, 0, 9, 10]);
    let tables = node_with_two_paths(HOP4.into());
    let before = tables.neighbours.borrow().clone();
    send(&tables, &reply_of(unconfigured, 0).0);
    assert_eq!(*tables.neighbours.borrow(), before);
}
