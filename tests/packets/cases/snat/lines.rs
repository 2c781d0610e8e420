//! What ends the lease of a flow's lines. Unless a test waits, all its packets arrive in one second.

use std::sync::Arc;

use fixtures::packet::ROUTER;
use redirector_ebpf::tables::Route;
use redirector_ebpf::tables::snat::{Claim, Phase, SnatSources};
use redirector_tables::address::{address, mac_word};

use super::*;

impl Node {
    /// Sends a packet, by the fast path if that accepts it. Returns its source and destination after source NAT.
    fn pass(&self, packet: Packet) -> Option<(SocketAddr, SocketAddr)> {
        let (reason, frame) = node::send_fast(&self.0, &packet.bytes());
        matches!(reason, Reason::Served | Reason::NatReply).then(|| decode(&frame).inner().ends())
    }

    fn add_route(&mut self, client: SocketAddr) {
        self.0.routes.insert(address(client.ip()), Route::new(0, 0, mac_word(ROUTER)));
    }

    /// Makes a handshake, and gives both lines a lease. Returns the source that the backend sees.
    fn connect_with_leases(&mut self, client: SocketAddr) -> SocketAddr {
        self.add_route(client);
        let source = self.connect(client).unwrap();
        assert_eq!(self.pass(request(client)), Some((source, BACKEND)));
        assert_eq!(self.pass(reply(source)), Some((VIP, client)));
        source
    }

    fn claim(&self, client: SocketAddr) -> &Claim {
        self.0.flows.port_claims(self.place(&self.flow(client).unwrap())).unwrap().of(1).unwrap()
    }

    /// Returns the client's next sequence number: by its claim alone, and with its line.
    fn client_numbers(&self, client: SocketAddr) -> [u32; 2] {
        let flow = self.flow(client).unwrap();
        [self.claim(client).numbers().client, self.ports().numbers_of(&flow, self.place(&flow)).unwrap().client]
    }
}

#[test]
fn end_after_data_that_only_the_line_has_seen_counts() {
    for (end, phase) in [(Packet::fin as fn(_) -> _, Phase::CLIENT_FIN), (Packet::rst, Phase::CLOSED)] {
        let mut node = Node::new(1);
        let source = node.connect_with_leases(client(1));
        node.pass(request(client(1)).sized(100));
        assert_eq!(node.client_numbers(client(1)), [CLIENT_NEXT, CLIENT_NEXT + 100]);

        let last = end(numbered(request(client(1)), CLIENT_NEXT + 100, BACKEND_NEXT));
        assert_eq!(node.pass(last), Some((source, BACKEND)));
        assert_eq!(node.claim(client(1)).state().phase(), phase);
    }
}

#[test]
fn first_request_of_a_second_brings_the_claim_up_to_date() {
    let mut node = Node::new(1);
    node.connect_with_leases(client(1));
    node.pass(request(client(1)).sized(100));
    node.wait_s(1);
    let before = node.claim(client(1)).state();
    node.pass(numbered(request(client(1)), CLIENT_NEXT + 100, BACKEND_NEXT).sized(100));
    assert_eq!(node.client_numbers(client(1)), [CLIENT_NEXT + 200; 2]);
    assert_ne!(node.claim(client(1)).state(), before, "its deadline has not moved");
}

#[test]
fn next_connection_from_a_port_uses_its_new_binding() {
    let mut node = Node::new(1);
    let old = node.connect_with_leases(client(1));
    node.pass(request(client(1)).rst());
    // After an abandoned handshake, the next one gets another port.
    node.pass(numbered(syn(client(1)), 9, 0));
    let (new, _) = node.pass(syn(client(1))).unwrap();
    assert_ne!(new, old);

    assert_eq!(node.pass(syn_ack(new)), Some((VIP, client(1))));
    for _ in 0..3 {
        assert_eq!(node.pass(request(client(1))), Some((new, BACKEND)));
        assert_eq!(node.pass(reply(old)), None);
    }
}

#[test]
fn changed_address_voids_both_leases() {
    fn change_backend(node: &mut Node) {
        let paths = Arc::make_mut(&mut node.0.desired.paths);
        paths.values_mut().for_each(|path| path.remote = address([10, 0, 0, 12].into()));
    }
    fn change_source(node: &mut Node) {
        let node = &mut node.0.desired.node;
        node.snat_sources = SnatSources::default();
        node.snat_sources.add(node.id, address([10, 0, 0, 111].into()), false);
        node.own_sources = node.snat_sources.all_of(node.id);
    }

    for change in [change_backend, change_source] {
        let mut node = Node::new(1);
        let source = node.connect_with_leases(client(1));
        change(&mut node);
        assert_eq!(node.pass(request(client(1))), None);
        assert_eq!(node.pass(reply(source)), None);
    }
}

#[test]
fn reply_reaches_no_former_holder_of_its_port() {
    let mut node = Node::new(1);
    let source = node.connect_with_leases(client(1));
    let earlier_boot = Node::new(1);
    assert_eq!(earlier_boot.connect(client(2)), Some(source));

    // The agent gives the port to a replica. No packet of that flow has passed, which would end the lease.
    node::store_copy(&node.0, &earlier_boot.flow(client(2)).unwrap());
    let replica = node.flow(client(2)).unwrap();
    let place = node.place(&replica);
    assert!(node.ports().take(&replica, place, &node.0.desired.node, node.ports().state_at(1, place)));

    node.add_route(client(2));
    for _ in 0..2 {
        assert_eq!(node.pass(reply(source)), Some((VIP, client(2))));
    }
}

#[test]
fn answer_to_a_retransmission_reaches_the_claim() {
    let mut node = Node::new(1);
    let source = node.connect_with_leases(client(1));
    for phase in [Phase::OPEN, Phase::OPEN.unanswered()] {
        assert_eq!(node.pass(reply(source).sized(100)), Some((VIP, client(1))));
        assert_eq!(node.claim(client(1)).state().phase(), phase);
    }
    node.pass(numbered(request(client(1)), CLIENT_NEXT, BACKEND_NEXT + 100));
    assert_eq!(node.claim(client(1)).state().phase(), Phase::OPEN);
}
