//! Single cases on sites with source NAT. Each also runs all invariants, such as "one reply tuple, one client".

use redirector_config::Protocol;
use redirector_ebpf::reason::Reason;
use simulation::sites::{Flow, Habit, Health, Kind, Outcome, Reply, Segment, Site};

use crate::scenarios::{HOUR, Result, finish, start};

const TCP: usize = 0;
const UDP: usize = 1;
const SERVED: Outcome = Outcome::Reached(1);

/// Starts a site with one backend, so that all flows compete for the same ports.
fn site(nodes: u8) -> Result<Site> {
    start(Kind::Snat, nodes, 1, |layout| _ = layout.add_service(0, Protocol::Udp))
}

/// Opens connections with all lasting habits, and waits until they have their replicas.
fn open_connections(site: &mut Site) -> Result {
    use Habit::{Busy, HalfClosed, Idle, Listens};
    for (service, habits) in [(TCP, &[Busy, Idle, Listens, HalfClosed][..]), (UDP, &[Busy, Listens])] {
        for &habit in habits {
            assert_eq!(site.connect(service, 25, habit).len(), 25, "{habit:?}");
        }
    }
    site.run_for(3)
}

/// Returns a flow whose SYN has got a port of this node.
fn send_syn_bound_by(site: &mut Site, node: u8) -> Flow {
    for _ in 0..100 {
        let flow = site.new_flow(TCP);
        if site.send(flow, Segment::Syn) == SERVED && site.binding_node(flow) == Some(node) {
            return flow;
        }
    }
    panic!("n{node} binds no port");
}

/// Sends a node more SYNs than it has ports, so that it hands out each port that it considers free.
fn try_all_ports(site: &mut Site, node: u8) -> Result {
    for _ in 0..7 {
        for _ in 0..10_000 {
            let flow = site.new_flow(TCP);
            site.send_by(node, flow, Segment::Syn);
        }
        site.run_for(1)?;
    }
    Ok(())
}

#[test]
fn client_is_served_after_a_death_at_each_packet_of_its_handshake() -> Result {
    let mut site = site(3)?;
    let [after_syn, after_syn_ack, after_ack, copied] = [(); 4].map(|()| send_syn_bound_by(&mut site, 2));
    for flow in [after_syn_ack, after_ack, copied] {
        assert_eq!(site.reply(flow, Reply::SynAck), SERVED);
    }
    assert_eq!(site.send(copied, Segment::Ack), SERVED);
    site.run_for(1)?;
    assert_eq!(site.send(after_ack, Segment::Ack), SERVED);
    site.kill_node(2);
    site.settle()?;

    assert_eq!(site.reply(copied, Reply::Data), SERVED);
    assert_eq!(site.exchange(copied, Segment::Ack), SERVED);
    assert_eq!(site.binding_node(copied), Some(2));

    // The other ports have died with the node. A client that is still connecting only repeats its SYN.
    assert_ne!(site.reply(after_syn, Reply::SynAck), SERVED);
    for flow in [after_syn_ack, after_ack] {
        assert_ne!(site.send(flow, Segment::Ack), SERVED);
        site.run_for(3)?;
        assert_eq!(site.send(flow, Segment::Ack), Outcome::Rejected, "without a reset, the client would hang");
    }
    for flow in [after_syn, after_syn_ack, after_ack] {
        assert_eq!(site.open(flow, Habit::Busy), Some(1));
    }
    site.repair_nodes()?;
    finish(site)
}

#[test]
fn connections_survive_the_death_of_each_node_in_turn() -> Result {
    for nodes in [2, 4] {
        let mut site = site(nodes)?;
        open_connections(&mut site)?;
        for node in 1..=nodes {
            site.kill_node(node);
            site.settle()?;
            site.use_all_connections();
            site.repair_nodes()?;
            site.settle()?;
            assert_eq!(site.source_holder(node), Some(node));
        }
        assert_eq!(site.connections.len(), 150);
        finish(site)?;
    }
    Ok(())
}

/// Without its agent, a node moves the flows of a failed backend, but their replicas keep that backend and the old port.
/// It then becomes stale, and leaves all UDP flows to its peers.
#[test]
fn udp_flows_with_outdated_replicas_get_replies_at_a_node_without_an_agent() -> Result {
    let mut site = start(Kind::Snat, 3, 2, |layout| _ = layout.add_service(0, Protocol::Udp))?;
    site.wait(120)?;
    site.connect(TCP, 20, Habit::Busy);
    let flows: Vec<Flow> = (0..60).map(|_| site.new_flow(UDP)).collect();
    let exchange_for = |site: &mut Site, seconds| -> Result {
        for _ in 0..seconds {
            for &flow in &flows {
                let outcome = site.exchange(flow, Segment::Ack);
                assert!(matches!(outcome, Outcome::Reached(_)), "{flow:?}: {outcome:?}");
            }
            site.run_for(1)?;
        }
        Ok(())
    };
    exchange_for(&mut site, 3)?;

    site.set_health(2, Health::Dead);
    site.run_for(1)?;
    site.kill_agent(2);
    exchange_for(&mut site, 1)?;
    site.set_health(2, Health::Up);
    site.begin_change(|layout| layout.pools[0].servers.push(3))?;
    exchange_for(&mut site, 10)?;
    site.start_node(2);
    exchange_for(&mut site, 10)?;
    site.repair_nodes()?;
    finish(site)
}

#[test]
fn node_that_returns_without_maps_binds_no_port_in_use() -> Result {
    let mut site = site(2)?;
    open_connections(&mut site)?;
    site.reboot_node(2)?;
    site.kill_node(1);
    site.settle()?;
    send_syn_bound_by(&mut site, 2);
    try_all_ports(&mut site, 2)?;
    assert!(site.has_counted(Reason::SnatPortReused));
    finish(site)
}

/// Without ARP, the node could not tell this from the death of its peers.
#[test]
fn node_that_returns_into_a_partition_binds_no_port_in_use() -> Result {
    let mut site = site(3)?;
    site.connect(TCP, 100, Habit::Idle);
    site.run_for(1)?;
    site.kill_node(2);
    site.isolate_by_firewall(2);
    site.settle()?;
    site.start_node(2);
    site.run_for(15)?;
    try_all_ports(&mut site, 2)?;
    site.repair_nodes()?;
    finish(site)
}

/// Some connections with a port of the isolated node live only on the other side. That node sees them expire.
#[test]
fn long_partition_gives_no_port_to_two_clients() -> Result {
    for nodes in [2, 3] {
        let mut site = site(nodes)?;
        open_connections(&mut site)?;
        site.isolate(2);
        site.settle()?;
        site.wait(3 * HOUR)?;
        try_all_ports(&mut site, 2)?;
        site.repair_nodes()?;
        open_connections(&mut site)?;
        finish(site)?;
    }
    Ok(())
}

#[test]
fn drained_node_can_be_switched_off() -> Result {
    let mut site = site(3)?;
    open_connections(&mut site)?;
    site.drain_node(2)?;
    assert_ne!(site.source_holder(2), Some(2));
    open_connections(&mut site)?;

    site.kill_node(2);
    for connection in site.connections.clone().iter().filter(|connection| connection.flow.service == TCP) {
        assert_eq!(site.exchange(connection.flow, Segment::Ack), SERVED, "no packet waits for a failover");
    }
    site.settle()?;
    site.end_node_faults()?;
    site.wait(15)?;
    site.undrain_node(2)?;
    site.repair_nodes()?;
    assert_eq!(site.source_holder(2), Some(2));
    finish(site)
}

#[test]
fn clients_reuse_their_ports_while_slots_move() -> Result {
    let mut site = site(3)?;
    site.connect(TCP, 100, Habit::ReusesPort);
    site.drain_node(1)?;
    site.undrain_node(1)?;
    site.wait(70)?;
    finish(site)
}

/// Node 1 keeps getting the replies of the flows that it has bound, whichever node owns them now.
#[test]
fn reset_ends_a_flow_through_any_node_after_its_slot_has_moved() -> Result {
    for wait_s in [1, 180] {
        let mut site = site(3)?;
        site.drain_node(2)?;
        site.connect(TCP, 30, Habit::Busy);
        site.undrain_node(2)?;
        site.leap(wait_s)?;
        site.connect(TCP, 30, Habit::Busy);
        site.run_for(2)?;

        for (connection, node) in std::mem::take(&mut site.connections).into_iter().zip([1, 2, 3].repeat(20)) {
            assert_eq!(site.send_by(node, connection.flow, Segment::Rst), SERVED);
        }
        (0..6).try_for_each(|_| site.leap(10))?;
        assert_eq!(site.flows_with_replicas(), 0, "{wait_s} s after the move");
    }
    Ok(())
}

#[test]
fn connection_of_a_dead_node_closes_cleanly() -> Result {
    let mut site = site(2)?;
    let flow = send_syn_bound_by(&mut site, 2);
    site.open(flow, Habit::Vanishes);
    site.run_for(1)?;
    site.kill_node(2);
    site.settle()?;
    assert_eq!(site.reply(flow, Reply::Data), SERVED, "the node learns the sequence numbers from it");
    assert_eq!(site.send(flow, Segment::Fin), SERVED);
    assert_eq!(site.reply(flow, Reply::Fin), SERVED);
    assert_eq!(site.reply(flow, Reply::Fin), SERVED, "the first FIN may have been lost");
    for reply in [Reply::SynAck, Reply::Data] {
        assert_eq!(site.reply(flow, reply), Outcome::Lost, "it may be for the port's next client");
    }
    site.run_for(1)
}

#[test]
fn half_closed_connections_outlast_a_syn_flood() -> Result {
    let mut site = site(1)?;
    site.connect(TCP, 50, Habit::HalfClosed);
    site.run_for(35)?;
    site.forge_handshakes(TCP, 8000);
    finish(site)
}

#[test]
fn client_is_rejected_if_connections_fill_the_flow_table() -> Result {
    let mut site = start(Kind::Snat, 1, 1, |layout| layout.flows = 1024)?;
    let refusal = (0..3000).find_map(|_| {
        let flow = site.new_flow(TCP);
        let segments = [Segment::Syn, Segment::Ack, Segment::Ack].into_iter();
        segments.map(|segment| site.exchange(flow, segment)).find(|outcome| *outcome != SERVED)
    });
    assert_eq!(refusal, Some(Outcome::Rejected));
    assert!(site.has_counted(Reason::SnatNoFlowEntry));
    site.step()
}

#[test]
fn backend_that_answers_a_syn_from_an_old_socket_is_reset() -> Result {
    let mut site = site(1)?;
    let flow = send_syn_bound_by(&mut site, 1);
    assert_eq!(site.reply(flow, Reply::Data), Outcome::Rejected);
    assert!(site.has_counted(Reason::SnatBackendReset));
    site.step()
}

#[test]
fn only_node_that_returns_from_a_power_failure_serves() -> Result {
    let mut site = site(2)?;
    site.kill_node(1);
    site.kill_node(2);
    site.run_for(2)?;
    site.start_node(2);
    site.settle()?;
    open_connections(&mut site)?;
    site.repair_nodes()?;
    finish(site)
}

#[test]
fn node_that_returns_first_keeps_the_vip_while_peers_with_a_newer_state_boot() -> Result {
    let mut site = site(3)?;
    site.kill_node(1);
    site.run_for(13)?;
    site.kill_node(2);
    site.kill_node(3);
    site.start_node(1);
    site.run_for(10)?;
    site.repair_nodes()
}

#[test]
fn forged_handshakes_do_not_last() -> Result {
    let mut site = site(2)?;
    site.connect(TCP, 50, Habit::Idle);
    site.forge_handshakes(TCP, 1000);
    site.run_for(70)?;
    assert_eq!(site.tracked_flows(), 50);
    finish(site)
}

/// A backend that has closed its socket gives up without a reset.
#[test]
fn download_of_a_vanished_client_ends_but_an_idle_connection_stays() -> Result {
    let mut site = site(2)?;
    let vanished = site.new_flow(TCP);
    let idle = site.new_flow(TCP);
    site.open(vanished, Habit::Vanishes);
    site.open(idle, Habit::Idle);
    for backoff_s in [1, 2, 4] {
        site.run_for(backoff_s)?;
        assert_eq!(site.reply(vanished, Reply::Retransmission), SERVED);
        assert_eq!(site.reply(idle, Reply::Retransmission), SERVED);
    }
    assert_eq!(site.send(idle, Segment::Ack), SERVED);
    assert_eq!(site.flows_with_replicas(), 4);

    // Each leap takes 10.4 s, so these are less than five minutes.
    (0..28).try_for_each(|_| site.leap(10))?;
    assert_eq!(site.flows_with_replicas(), 2);
    site.wait(HOUR)?;
    finish(site)
}

/// Checks that old and new connections work while a fault of one node lasts. The invariants excuse only its outage.
fn serve_during(fault: fn(&mut Site, u8), is_ipv6: bool) -> Result {
    for nodes in [2, 3, 4] {
        let mut site = start(Kind::Snat, nodes, 1, |layout| layout.is_ipv6 = is_ipv6)?;
        site.connect(TCP, 50, Habit::Busy);
        site.run_for(1)?;
        fault(&mut site, 2);
        for _ in 0..150 {
            site.connect(TCP, 5, Habit::Short);
            site.step()?;
        }
        site.repair_nodes()?;
        finish(site)?;
    }
    Ok(())
}

#[test]
fn both_sides_of_a_partition_get_their_replies() -> Result {
    serve_during(Site::isolate, false)
}

#[test]
fn node_that_only_hears_its_peers_draws_none_of_their_ipv6_replies() -> Result {
    serve_during(Site::mute, true)
}

#[test]
fn node_without_a_link_to_the_clients_draws_no_replies() -> Result {
    serve_during(Site::unplug, false)
}

/// After the death, neither end of the broken link hears a quorum. The third node still hears both.
#[test]
fn two_of_four_nodes_keep_their_source_addresses_if_only_the_link_between_them_fails() -> Result {
    for (one, other) in [(1, 3), (1, 4), (3, 4)] {
        let mut site = site(4)?;
        site.wait(120)?;
        site.connect(TCP, 50, Habit::Busy);
        site.run_for(1)?;
        site.kill_node(2);
        site.settle()?;
        site.cut_link(one, other);
        for _ in 0..150 {
            site.connect(TCP, 5, Habit::Short);
            site.step()?;
            assert_eq!([one, other].map(|node| site.source_holder(node)), [Some(one), Some(other)]);
        }
        site.repair_nodes()?;
        finish(site)?;
    }
    Ok(())
}

/// The other side announces all its addresses again after the death, also that of the isolated node.
#[test]
fn isolated_node_gets_its_replies_back_after_a_death_on_the_other_side() -> Result {
    let mut site = site(3)?;
    site.isolate(2);
    site.run_for(13)?;
    site.kill_node(3);
    site.run_for(2)?;
    assert_eq!(site.source_holder(2), Some(2));
    assert_eq!(site.connect(TCP, 30, Habit::Busy).len(), 30);
    finish(site)
}

/// Cuts the power of the only node, and starts it again.
fn reboot(site: &mut Site) -> Result {
    site.kill_node(1);
    site.run_for(2)?;
    site.start_node(1);
    site.run_for(1)
}

/// Sends more queries than a boot range has ports. Returns the flows that have reached the backend.
fn use_all_udp_ports(site: &mut Site) -> Vec<Flow> {
    let mut flows: Vec<Flow> = (0..6_000).map(|_| site.new_flow(UDP)).collect();
    flows.retain(|flow| site.send_by(1, *flow, Segment::Ack) == SERVED);
    flows
}

/// The backend may still reply to the flows of all incarnations. The invariants reject a port that two of them use.
#[test]
fn node_that_reboots_again_and_again_reuses_no_udp_port_too_early() -> Result {
    let mut site = start(Kind::Snat, 1, 1, |layout| {
        layout.add_service(0, Protocol::Udp);
        layout.flows = 16_384;
    })?;
    for _ in 0..4 {
        assert!(use_all_udp_ports(&mut site).len() > 3_000);
        reboot(&mut site)?;
    }
    assert_eq!(use_all_udp_ports(&mut site), []);
    assert_eq!(site.connect(TCP, 10, Habit::Busy).len(), 10);

    site.wait(200)?;
    assert_eq!(site.connect(UDP, 10, Habit::Short).len(), 10);
    finish(site)
}
