//! Model checks of the tables that CPUs and the agent share without a lock.
//!
//! Each test runs the real pipeline or the agent's code on two threads, which may switch at each shared word and within
//! a flow record. Any reply that reaches another client fails the test, in [`node::Cpu::reply`].
//!
//! The model is sequentially consistent: it does not reorder the accesses of one thread, as an Arm CPU may.

mod explore;
mod lines;
mod node;

use std::sync::atomic::{AtomicBool, Ordering};

use explore::{explore, race};
use fixtures::packet::tcp;
use node::{Client, Cpu, Node, Request, flow_of_peer};
use redirector_ebpf::pipeline::mark::Mark;
use redirector_ebpf::reason::Reason;

/// The defaults of `flow_timeouts`.
const UDP_S: u64 = 30;
const TCP_ESTABLISHED_S: u64 = 7_500;

#[test]
fn reply_that_races_with_the_eviction_of_its_flow_reaches_no_other_client() {
    for (victim, newcomer) in [(Client::udp(1), Client::udp(2)), (Client::tcp(1).v6(), Client::tcp(2).v6())] {
        let node = Node::crowded();
        let source = node.0.request(&victim.first()).source().expect("the flow opens");
        explore(node, move |Node(a, b)| {
            let reply = victim.first_reply(source);
            let (_, opened) = race(|| a.reply(victim, &reply), || b.request(&newcomer.first()));
            let new_source = opened.source().expect("nothing competes for the way");
            assert_ne!(new_source, source, "the port must outlive the flow entry");
            assert!(!a.reply(victim, &reply));
            assert!(b.reply(newcomer, &newcomer.first_reply(new_source)));
        });
    }
}

/// Checks the outcome of two first packets. A client may lose its packet, but is neither refused nor mixed up.
fn check_new_flows(cpu: &Cpu, flows: [(Client, Request); 2]) {
    for (client, request) in flows {
        assert!(!matches!(request, Request::Refused(_)), "{request:?} although there is room");
        if let Some(source) = request.source() {
            cpu.reply(client, &client.first_reply(source));
        }
    }
    for (client, _) in flows {
        assert!(cpu.open(client).is_some(), "the next try of {client:?} fails");
    }
}

#[test]
fn two_cpus_that_compete_for_a_way_refuse_no_client() {
    let (first, second) = (Client::tcp(1), Client::tcp(2));
    explore(Node::crowded(), move |Node(a, b)| {
        let requests = race(|| a.request(&first.first()), || b.request(&second.first()));
        check_new_flows(a, [(first, requests.0), (second, requests.1)]);
    });
}

#[test]
fn two_cpus_that_compete_for_a_port_do_not_both_get_it() {
    static HAS_CONTENDED: AtomicBool = AtomicBool::new(false);
    let (first, second) = (Client::udp(1), Client::udp(2));
    explore(Node::new(), move |Node(a, b)| {
        let open = |cpu: &Cpu, client: Client| {
            cpu.rewind_ports(client);
            cpu.request(&client.first())
        };
        let requests = race(|| open(a, first), || open(b, second));
        let source = requests.0.source().or(requests.1.source());
        assert!(source.is_some(), "neither client got a port: {requests:?}");
        assert_ne!(requests.0.source(), requests.1.source());
        check_new_flows(a, [(first, requests.0), (second, requests.1)]);
        HAS_CONTENDED.fetch_or(requests.0 == Request::Dropped(Reason::SnatContention), Ordering::Relaxed);
    });
    assert!(HAS_CONTENDED.load(Ordering::Relaxed));
}

#[test]
fn flow_that_two_cpus_bind_at_once_works_afterwards() {
    let client = Client::tcp(1);
    explore(Node::new(), move |Node(a, b)| {
        let requests = race(|| a.request(&client.first()), || b.request(&client.first()));
        check_new_flows(a, [(client, requests.0), (client, requests.1)]);
    });
}

#[test]
fn flow_that_becomes_assured_is_not_evicted() {
    let (victim, newcomer) = (Client::tcp(1), Client::tcp(2));
    let node = Node::crowded();
    let source = node.0.open(victim).expect("the flow opens");
    explore(node, move |Node(a, b)| {
        let (is_assured, request) = race(|| a.assure(victim), || b.request(&newcomer.first()));
        assert_eq!(a.has_flow(victim, source), is_assured);
        assert!(!matches!(request, Request::Refused(_)), "{request:?} although the spare bucket has room");
        assert!(b.open(newcomer).is_some());
    });
}

#[test]
fn flow_that_becomes_assured_keeps_its_port() {
    let (victim, newcomer) = (Client::tcp(1), Client::tcp(2));
    let node = Node::new();
    let source = node.0.open(victim).expect("the flow opens");
    node.0.use_up_ports(victim);
    node.0.rewind_ports(victim);
    // The handshake is now old enough to lose its port.
    node.advance_s(5);
    explore(node, move |Node(a, b)| {
        let (is_assured, request) = race(|| a.assure(victim), || b.request(&newcomer.first()));
        assert_eq!(request.source(), (!is_assured).then_some(source), "exactly one client must have the port");
        assert_eq!(a.has_flow(victim, source), is_assured);
    });
}

#[test]
fn scan_keeps_a_flow_that_a_datagram_has_opened_again() {
    let client = Client::udp(1);
    let node = Node::new();
    let old_source = node.0.open(client).expect("the flow opens");
    node.advance_s(UDP_S + 2);
    explore(node, move |Node(a, agent)| {
        let (request, _) = race(|| a.request(&client.next()), || agent.scan());
        if let Some(source) = request.source() {
            assert!(a.reply(client, &client.next_reply(source)), "the request has passed, and its reply has not");
        }
        a.reply(client, &client.next_reply(old_source));
    });
}

#[test]
fn scan_resets_an_idle_connection_or_keeps_it() {
    let client = Client::tcp(1);
    let node = Node::new();
    let source = node.connect(client);
    node.advance_s(TCP_ESTABLISHED_S);
    // The packet is just in time, and the agent has read the clock a moment later.
    node.1.advance_s(1);
    explore(node, move |Node(a, agent)| {
        let (_, scan) = race(|| a.request(&client.next()), || agent.scan());
        assert_eq!(a.has_flow(client, source), scan.resets.is_empty());
    });
}

#[test]
fn scan_spares_the_flow_that_replaces_an_expired_one() {
    let (expired, newcomer) = (Client::udp(1), Client::udp(2));
    let node = Node::crowded();
    node.0.open(expired).expect("the flow opens");
    node.advance_s(UDP_S + 2);
    explore(node, move |Node(a, agent)| {
        let (request, _) = race(|| a.request(&newcomer.first()), || agent.scan());
        assert!(!matches!(request, Request::Refused(_)), "{request:?} although there is room");
        if let Some(source) = request.source() {
            assert!(a.reply(newcomer, &newcomer.first_reply(source)), "the request has passed, and its reply has not");
        }
    });
}

#[test]
fn replica_that_evicts_a_flow_gets_none_of_its_replies() {
    let victim = Client::tcp(1);
    let (replica, _) = flow_of_peer(Client::tcp(2));
    let node = Node::crowded();
    let source = node.0.request(&victim.first()).source().expect("the flow opens");
    node.advance_s(1);
    explore(node, move |Node(a, agent)| {
        let (_, is_stored) = race(|| a.reply(victim, &victim.first_reply(source)), || agent.insert_replica(&replica));
        assert!(is_stored);
        assert!(!a.reply(victim, &victim.first_reply(source)));
    });
}

#[test]
fn replica_evicts_no_flow_that_becomes_assured() {
    let (victim, replicated) = (Client::tcp(1), Client::tcp(2));
    let (replica, replica_source) = flow_of_peer(replicated);
    let node = Node::crowded();
    let source = node.0.open(victim).expect("the flow opens");
    node.advance_s(1);
    explore(node, move |Node(a, agent)| {
        let (is_assured, is_stored) = race(|| a.assure(victim), || agent.insert_replica(&replica));
        assert_eq!(a.has_flow(victim, source), is_assured);
        assert_eq!(a.request(&replicated.next()) == Request::Served(replica_source), is_stored);
    });
}

#[test]
fn replica_survives_the_new_flow_that_it_evicts() {
    let (newcomer, replicated) = (Client::tcp(1), Client::tcp(2));
    let (replica, replica_source) = flow_of_peer(replicated);
    explore(Node::crowded(), move |Node(a, agent)| {
        let (request, is_stored) = race(|| a.request(&newcomer.first()), || agent.insert_replica(&replica));
        if let Some(source) = request.source() {
            a.reply(newcomer, &newcomer.first_reply(source));
        }
        if is_stored {
            assert_eq!(a.request(&replicated.next()), Request::Served(replica_source));
        }
    });
}

#[test]
fn connection_that_closes_while_the_agent_copies_it_reports_its_end() {
    let connection = tcp("192.0.2.7:1", "198.51.100.1:443");
    let node = Node::with_deferred(&connection);
    let (index, entry) = node.0.only_entry();
    assert!(entry.is_deferred() && entry.is_open());
    explore(node, move |Node(a, agent)| {
        let (is_reported, copied) = race(|| a.reports(&connection.clone().fin()), || agent.end_deferral(index));
        assert!(a.only_entry().1.is_closed());
        assert_eq!(is_reported, copied.is_some());
    });
}

#[test]
fn segment_of_a_round_is_served_by_its_own_flow_or_passed_on() {
    let (asked, newcomer) = (Client::tcp(1), Client::tcp(2));
    for mark in [Mark::ask(0), Mark::relay(0)] {
        let node = Node::crowded().with_peer();
        let source = node.0.open(asked).expect("the flow opens");
        explore(node, move |Node(a, b)| {
            let (request, opened) = race(|| a.request(&asked.next().marked(2, mark)), || b.request(&newcomer.first()));
            let is_passed_on = request == Request::Refused(Reason::ForwardedFinal);
            assert!(
                request.source() == Some(source) || is_passed_on || matches!(request, Request::Dropped(_)),
                "{request:?}"
            );
            assert_ne!(opened.source(), Some(source));
            a.reply(asked, &asked.next_reply(source));
        });
    }
}

#[test]
fn outdated_replica_loses_its_port_although_its_client_sends() {
    let (outdated, successor) = (Client::tcp(1), Client::tcp(2));
    let (old, source) = flow_of_peer(outdated);
    let (mut new, _) = flow_of_peer(successor);
    new.record.binding = old.record.binding;
    explore(Node::with_replica(&old), move |Node(a, agent)| {
        let (_, is_stored) = race(|| a.request(&outdated.next()), || agent.insert_replica(&new));
        // The peer sends a missed flow again.
        assert!(is_stored || agent.insert_replica(&new));
        assert_eq!(a.request(&outdated.next()).source(), None);
        assert!(a.has_flow(successor, source));
    });
}
