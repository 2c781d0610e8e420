//! Flow events for replication: the host code and the compiled program emit the same ones.

use std::thread::sleep;
use std::time::Duration;

use fixtures::node;
use fixtures::packet::{Packet, tcp, tcp_between, udp_between};
use redirector_dataplane::flows::DeferredReader;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::MaglevEntry;
use redirector_ebpf::tables::flow::{FlowState, MIDSTREAM_MIN_AGE_MS};
use redirector_ebpf::tables::flow_event::FlowEvent;
use redirector_types::time::Time;

use super::kernel::Kernel;

/// Longer than a tick of the kernel's coarse clock, so that a flow's second packet makes it assured.
const PAUSE: Duration = Duration::from_millis(20);

/// An event without its times, since the clocks differ.
fn timeless(event: &FlowEvent) -> FlowEvent {
    let entry = event.entry.refreshed(event.entry.state(), event.entry.is_assured(), 0);
    FlowEvent { time: 0, entry, ..*event }
}

#[test]
#[ignore = "needs root"]
fn flow_event_is_emitted_when_flow_becomes_assured_or_closes() {
    let config = node::configuration(1);
    let mut host = node::tables(&config);
    assert_eq!(host.desired.node.emit_flow_events, 1, "flow events must be on in a cluster with other members");
    node::set_ranks(&mut host, [1, 0, 0, 0]);
    let backend = node::backend(&host, "l2/a");
    // Flows of a migrating Maglev entry are copied at once.
    node::set_maglev_entries(&mut host, "l2", MaglevEntry::new(backend, backend, true));
    let mut kernel = Kernel::load(&config, &host);

    let client = |port: u16| (std::net::Ipv4Addr::new(10, 9, 0, 1), port).into();
    let tcp = |port| tcp_between(client(port), "198.51.100.1:443".parse().unwrap());
    let udp = |port| udp_between(client(port), "198.51.100.1:5060".parse().unwrap());
    let client6 = "[2001:db8:9::1]:40000".parse().unwrap();
    let tcp6 = || tcp_between(client6, "[2001:db8:100::1]:443".parse().unwrap());
    // Label, packet to send, and states of the expected flow events.
    let steps: Vec<(&str, Packet, &[FlowState])> = vec![
        ("first SYN", tcp(1).syn(), &[]),
        ("first datagram", udp(2), &[]),
        ("retransmitted SYN", tcp(1).syn(), &[]),
        ("ACK assures the flow", tcp(1), &[FlowState::Midstream]),
        ("second datagram assures the flow", udp(2), &[FlowState::UdpStream]),
        ("more data", tcp(1), &[]),
        ("more data", udp(2), &[]),
        ("FIN closes the flow", tcp(1).fin(), &[FlowState::Closing]),
        ("retransmitted FIN", tcp(1).fin(), &[]),
        ("new SYN on the closed flow", tcp(1).syn(), &[]),
        ("ACK assures the flow again", tcp(1), &[FlowState::Midstream]),
        ("data of a midstream flow", tcp(3), &[]),
        ("data of a midstream flow", tcp(3), &[]),
        ("FIN of a midstream flow", tcp(3).fin(), &[]),
        ("data of another midstream flow", tcp(4), &[]),
        ("IPv6: first SYN", tcp6().syn(), &[]),
        ("IPv6: ACK assures the flow", tcp6(), &[FlowState::Midstream]),
        ("IPv6: FIN closes the flow", tcp6().fin(), &[FlowState::Closing]),
        ("midstream flow after its minimum age", tcp(4), &[FlowState::Established]),
    ];
    for (label, packet, states) in steps {
        if label == "midstream flow after its minimum age" {
            sleep(Duration::from_millis(MIDSTREAM_MIN_AGE_MS));
            host.now.set(host.now.get() + MIDSTREAM_MIN_AGE_MS * 1_000_000);
        }
        let frame = packet.bytes();
        let done = node::send(&host, &frame);
        assert_eq!(done.verdict.reason, Reason::Served, "{label}");
        kernel.run(&frame);
        let expected: Vec<FlowEvent> = host.flow_events.take().iter().map(timeless).collect();
        assert_eq!(kernel.flow_events().iter().map(timeless).collect::<Vec<_>>(), expected, "{label}");
        let emitted: Vec<u8> = expected.iter().map(|event| event.entry.state_bits()).collect();
        assert_eq!(emitted, states.iter().map(|state| *state as u8).collect::<Vec<_>>(), "{label}");
        for event in &expected {
            let flow = host.flows.of_event(&host.desired.node.hash_key, event).expect("the flow exists");
            assert!(event.entry.backend() == backend, "{label}: {flow:?}");
        }
        sleep(PAUSE);
        host.now.set(host.now.get() + PAUSE.as_nanos() as u64);
    }
}

#[test]
#[ignore = "needs root"]
fn agent_finds_the_deferred_connections_that_are_still_open() {
    let config = node::configuration(1);
    let host = node::with_ranks([2, 1, 0, 0]);
    let mut kernel = Kernel::load(&config, &host);
    for (client, vip) in [("192.0.2.7", "198.51.100.1:443"), ("[2001:db8:7::7]", "[2001:db8:100::1]:443")] {
        let [short, long] = [1, 2].map(|port| tcp(&format!("{client}:{port}"), vip));
        for packet in [short.clone().syn(), long.clone().syn(), short.clone(), long, short.fin()] {
            kernel.run(&packet.bytes());
        }
    }
    let events = kernel.flow_events();
    assert!(!events.is_empty() && events.iter().all(|event| event.entry == FlowEvent::WAKE_UP), "{events:?}");

    let mut reader = DeferredReader::new(Time::ZERO);
    let mut found = Vec::new();
    while let Some(due) = reader.due() {
        found.extend(reader.poll(&kernel.maps.flows, &host.desired.node.hash_key, due));
    }
    found.sort_by_key(|flow| flow.v6);
    assert_eq!(Vec::from_iter(found.iter().map(|flow| (flow.v6, flow.source().port()))), [(false, 2), (true, 2)]);
}

#[test]
fn event_of_a_removed_flow_does_not_name_the_next_flow_in_its_place() {
    let mut config = node::configuration(1);
    config.map_sizes.flows4 = 8;
    let mut host = node::tables(&config);
    node::set_ranks(&mut host, [1, 2, 0, 0]);
    let backend = node::backend(&host, "l2/a");
    node::set_maglev_entries(&mut host, "l2", MaglevEntry::new(backend, backend, true));
    let key = host.desired.node.hash_key;
    let open_alone = |port: u16| {
        host.flows.sweep((0, 1), &key, |_| false, |_, _| true, |_, _, _| ());
        let ack = || tcp_between(([10, 9, 0, 1], port).into(), "198.51.100.1:443".parse().unwrap());
        node::send(&host, &ack().syn().bytes());
        node::send(&host, &ack().bytes());
        host.flow_events.take()[0]
    };

    let old = open_alone(1);
    assert_eq!(host.flows.of_event(&key, &old).map(|flow| flow.source().port()), Some(1));
    let new = (2..1_000).map(open_alone).find(|event| event.index == old.index).expect("a flow in the same place");
    assert!(host.flows.of_event(&key, &old).is_none());
    assert!(host.flows.of_event(&key, &new).is_some());
}

/// If the agent does not read the ring buffer, XDP counts the events that do not fit. So the agent notices the loss.
#[test]
#[ignore = "needs root"]
fn full_ring_buffer_loses_events_but_no_packets() {
    const FLOWS: u16 = 40_000;
    let mut config = node::configuration(1);
    config.map_sizes.flows4 = 1 << 18;
    let mut host = node::tables(&config);
    node::set_ranks(&mut host, [1, 2, 0, 0]);
    let mut kernel = Kernel::load(&config, &host);
    let flow =
        |port| udp_between((std::net::Ipv4Addr::new(10, 9, 0, 1), port).into(), "198.51.100.1:5060".parse().unwrap());
    let frames: Vec<Vec<u8>> = (1..=FLOWS).map(|port| flow(port).bytes()).collect();
    frames.iter().for_each(|frame| drop(kernel.run(frame)));
    sleep(PAUSE);
    frames.iter().for_each(|frame| drop(kernel.run(frame)));
    let emitted = kernel.flow_events().len() as u64;
    let lost = kernel.counted(Reason::FlowEventLost);
    println!("{emitted} flow events read, {lost} lost");
    assert!(lost > 0 && emitted + lost == u64::from(FLOWS));
    assert_eq!(kernel.counted(Reason::Served), 2 * u64::from(FLOWS));
}
