//! Which port and address a new flow gets, and who is refused when ports run out.

use etherparse::TcpOptionElement::{Noop, Timestamp};
use redirector_config::{HashBy, PoolConfig, VipConfig};

use super::*;

/// Returns flows of one host.
fn hoarder(count: u32) -> impl Iterator<Item = SocketAddr> {
    (1..=count as u16).map(|port| SocketAddr::new(client(0).ip(), port))
}

#[test]
fn forged_handshakes_do_not_use_up_the_ports() {
    let node = Node::new(1);
    let source = node.connect(client(0)).unwrap();
    for forged in (100..PORTS.size() + 1_000).map(client) {
        assert_ne!(node.source_of(syn(forged)).unwrap(), source);
        node.send(request(forged));
    }
    assert!((1..100).all(|number| node.connect(client(number)).is_some()));
    assert_eq!(node.client_of(reply(source)), Some(client(0)));
}

#[test]
fn client_that_hoards_ports_is_refused_first() {
    let tcp = (Node::connect as fn(&Node, _) -> _, Node::new(1), PORTS);
    for (open, node, range) in [tcp, (Node::query, Node::new(1).with_main_range(), PortRange::MAIN)] {
        let hoarded: BTreeSet<SocketAddr> = hoarder(range.size()).filter_map(|client| open(&node, client)).collect();
        let share = range.reserve / 16;
        assert_eq!(hoarded.len() as u32, range.common + share);

        for other in [client(1), client(1_000)] {
            let mut sources = (1..share as u16 / 4).map(|port| open(&node, SocketAddr::new(other.ip(), port)));
            assert!(sources.all(|source| !hoarded.contains(&source.unwrap())));
        }
    }
}

#[test]
fn site_with_many_ipv6_subnets_gets_a_quarter_of_the_reserve() {
    let node = Node::new(1);
    let is_served = |site: u16, subnet: u16| {
        let client = SocketAddr::from(([0x2001, 0xdb8, site, subnet, 0, 0, 0, 1], 40_000));
        node.reason(udp_between(client, "[2001:db8:100::1]:80".parse().unwrap())) == Reason::Served
    };
    let hoarded = (0..2 * PORTS.size() as u16).filter(|subnet| is_served(0xa, *subnet)).count();
    assert_eq!(hoarded as u32, PORTS.common + PORTS.reserve / 4);
    assert!((0..20).all(|subnet| is_served(0xb, subnet)));
}

#[test]
fn rejected_flow_is_counted_and_leaves_other_backends_their_ports() {
    let mut config = node::snat_configuration(1);
    let mut pool = PoolConfig::clone(&config.pools[0]);
    pool.name = "other".to_owned();
    pool.backends[0].port = Some(8088);
    config.pools.push(pool.into());
    config.services[1].pool = "other".to_owned();
    let node = Node::of(&config);
    hoarder(PORTS.size()).for_each(|client| _ = node.connect(client));

    let late = SocketAddr::new(client(0).ip(), 60_000);
    let rejected = node.send(syn(late));
    assert_eq!(rejected.verdict.reason, Reason::TcpResetSent);
    assert!(rejected.notes.contains(&Reason::SnatPortsExhausted) && node.flow(late).is_none());
    assert!(node.query(late).is_some(), "UDP has ports of its own");
    let other = |client| node.source_of(tcp_between(client, (VIP.ip(), 81).into()).syn()).unwrap();
    assert_eq!(hoarder(2_500).map(other).collect::<BTreeSet<_>>().len(), 2_500);
}

#[test]
fn flood_leaves_another_service_of_the_same_backend_its_share() {
    let mut node = Node::new(1);
    node.0.desired.port_shares = node::desired(&node::snat_configuration(1)).port_shares;
    assert!((0..PORTS.size()).filter_map(|number| node.connect(client(number << 8))).count() < PORTS.common as usize);
    let other = |client| node.source_of(tcp_between(client, (VIP.ip(), 81).into()).syn()).unwrap();
    assert_eq!(hoarder(500).map(other).collect::<BTreeSet<_>>().len(), 500);
}

#[test]
fn port_rests_while_others_are_free() {
    let node = Node::new(1);
    let source = node.connect(client(0)).unwrap();
    (1..PORTS.common).for_each(|number| _ = node.send(syn(client(number))));
    node.wait_s(100);
    node.close(client(0), source);
    node.wait_s(40);
    assert!(node.flow(client(0)).is_none());
    assert_ne!(node.connect(client(1)).unwrap(), source);
}

#[test]
fn syn_gets_a_port_whose_time_wait_accepts_it() {
    let stamped = |packet: Packet, time| packet.flags(|tcp| _ = tcp.set_options(&[Noop, Noop, Timestamp(time, 0)]));
    let node = Node::new(1);
    let mut accepting = BTreeSet::new();
    for (number, client) in hoarder(PORTS.common).enumerate() {
        let source = node.connect(client).unwrap();
        node.send(reply(source).fin());
        let time = if number % 2 == 0 { 100 } else { 300 };
        node.send(stamped(numbered(request(client), CLIENT_NEXT, BACKEND_NEXT + 1).fin(), time));
        accepting.extend((time < 200).then_some(source));
    }
    node.wait_s(2);

    let is_in_reserve = |source: SocketAddr| u32::from(source.port()) >= PORTS.first + PORTS.common;
    for number in 1..100 {
        let later = node.source_of(stamped(numbered(syn(client(number)), 5_000, 0), 200)).unwrap();
        let earlier = node.source_of(stamped(numbered(syn(client(1_000 + number)), 500, 0), 200)).unwrap();
        assert!(accepting.contains(&later) && is_in_reserve(earlier));
    }
}

#[test]
fn hash_of_the_client_selects_its_node_and_address() {
    for (hash, addresses) in [(HashBy::Flow, 2), (HashBy::Client, 1)] {
        let mut config = node::snat_configuration(1);
        let address = IpAddr::from([10, 0, 0, 111]);
        config.members[0].sources.push(address);
        let source_vip = config.vips.iter().find(|vip| config.member_with_source(vip.address).is_some()).unwrap();
        config.vips.push(VipConfig { address: address.into(), ..source_vip.clone() });
        config.services.iter_mut().for_each(|service| service.hash = hash);
        let mut node = Node::of(&config);
        let sources: BTreeSet<IpAddr> = hoarder(50).map(|client| node.connect(client).unwrap().ip()).collect();
        assert_eq!(sources.len(), addresses, "{hash:?}");

        node.0.desired.slots.iter_mut().step_by(2).for_each(|slot| slot.ranks = [2, 1, 0, 0]);
        let owner = |client| node.send(udp_between(client, VIP)).context.owner;
        assert_eq!(hoarder(50).map(owner).collect::<BTreeSet<u8>>().len(), addresses, "{hash:?}");
    }
}
