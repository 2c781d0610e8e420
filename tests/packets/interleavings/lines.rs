//! Races for the lines of established flows. The clocks stand still, so a lease lasts for a whole scenario.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::TCP_ESTABLISHED_S;
use crate::explore::{explore, race};
use crate::node::{Client, Cpu, Node, Request};

/// One CPU has stalled since it read the clock, so its reply fills the line, or finds a lease there.
#[test]
fn line_of_a_reused_port_gives_its_former_holder_no_reply() {
    static HAS_REUSED: AtomicBool = AtomicBool::new(false);
    for (former, newcomer) in [(Client::udp(1), Client::udp(2)), (Client::tcp(1).v6(), Client::tcp(2).v6())] {
        for has_lease in [false, true] {
            let node = Node::new();
            let source = node.establish(former);
            if has_lease {
                assert!(node.0.has_flow(former, source));
            }
            node.1.advance_s(TCP_ESTABLISHED_S + 2);
            node.1.rewind_ports(newcomer);
            explore(node, move |Node(stalled, b)| {
                let late = former.next_reply(source);
                let (receiver, opened) = race(|| stalled.receiver_of(&late), || b.request(&newcomer.first()));
                // A datagram that comes after the timeout may reach the port's next client.
                assert!(!former.is_tcp() || receiver != Some(newcomer.address), "a reply has leaked");
                if opened.source() == Some(source) {
                    HAS_REUSED.store(true, Ordering::Relaxed);
                    stalled.reply(newcomer, &newcomer.next_reply(source));
                }
            });
            assert!(HAS_REUSED.swap(false, Ordering::Relaxed));
        }
    }
}

#[test]
fn flows_that_share_a_request_line_keep_their_own_sources() {
    let node = Node::new();
    let first = Client::tcp(1);
    let second = node.0.rival_for_line(first);
    let sources = [first, second].map(|client| node.connect(client));
    explore(node, move |Node(a, b)| {
        let send_two = |cpu: &Cpu, client: Client| [(); 2].map(|()| cpu.request(&client.next()));
        let expected = sources.map(|source| [Request::Served(source); 2]);
        let requests = race(|| send_two(a, first), || send_two(b, second));
        assert_eq!([requests.0, requests.1], expected);
        assert_eq!([send_two(a, first), send_two(b, second)], expected);
    });
}

#[test]
fn lease_that_races_with_a_reset_does_not_serve_the_next_connection() {
    let client = Client::tcp(1);
    let node = Node::new();
    let old = node.connect(client);
    explore(node, move |Node(a, b)| {
        race(|| a.request(&client.next()), || b.request(&client.next().rst()));
        // After an abandoned handshake, the next one gets another port.
        a.request(&client.first().flags(|tcp| tcp.sequence_number += 7));
        let new = a.open(client).expect("the flow opens");
        assert_ne!(new, old);
        assert_eq!(a.request(&client.next()), Request::Served(new));
        assert!(a.has_flow(client, new) && !a.reply(client, &client.next_reply(old)));
    });
}
