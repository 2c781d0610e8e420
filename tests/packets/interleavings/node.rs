//! A node with two CPUs and an agent, whose flow table has a single bucket.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard};

use fixtures::decode::decode;
use fixtures::node;
use fixtures::packet::{Packet, ROUTER, tcp_between, udp_between};
use redirector_dataplane::flows::scan::{FlowScan, ScanTask};
use redirector_dataplane::flows::{FlowInsert, InsertResult};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord, WAYS};
use redirector_ebpf::tables::liveness::{NodeStatus, link, state};
use redirector_ebpf::tables::snat::{Claim, ClaimState, Phase, Places, PortRange, ReplyKey, SequenceNumbers};
use redirector_ebpf::tables::{Route, Tables as _};
use redirector_tables::address::{address, mac_word};
use redirector_tables::flows::Flow;
use redirector_tables::scan_result::ScanResult;

/// A client of the services in `fixtures/snat.toml`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Client {
    pub(crate) address: SocketAddr,
    protocol: u8,
}

impl Client {
    pub(crate) fn tcp(number: u8) -> Self {
        let address = SocketAddr::new(Ipv4Addr::new(192, 0, 2, number).into(), 40_000 + u16::from(number));
        Self { address, protocol: protocol::TCP }
    }

    pub(crate) fn udp(number: u8) -> Self {
        Self { protocol: protocol::UDP, ..Self::tcp(number) }
    }

    pub(crate) fn is_tcp(self) -> bool {
        self.protocol == protocol::TCP
    }

    /// The same client with IPv6. Both words of its address differ from those of other clients.
    pub(crate) fn v6(self) -> Self {
        let port = self.address.port();
        Self { address: SocketAddr::new(Ipv6Addr::new(0x3fff, 0, 0, port, 0, 0, 0, port).into(), port), ..self }
    }

    /// Returns the VIP, the backend, and the source address of node 1.
    fn ends(self) -> [SocketAddr; 3] {
        let v4 = ["198.51.100.1:80", "10.0.0.11:8080", "10.0.0.101:0"];
        let v6 = ["[2001:db8:100::1]:80", "[2001:db8::11]:8080", "[2001:db8::101]:0"];
        (if self.address.is_ipv6() { v6 } else { v4 }).map(|end| end.parse().expect("an address"))
    }

    /// Builds a packet without data. Both ends of a connection start at the same number, far from other clients'.
    fn packet(self, from: SocketAddr, to: SocketAddr) -> Packet {
        let build = if self.is_tcp() { tcp_between } else { udp_between };
        let next = u32::from(self.address.port()) << 26 | 1;
        build(from, to).sized(0).flags(|tcp| (tcp.sequence_number, tcp.acknowledgment_number) = (next, next))
    }

    /// Its SYN or datagram.
    pub(crate) fn first(self) -> Packet {
        self.next().syn_if_tcp().flags(|tcp| tcp.sequence_number -= 1)
    }

    /// Its ACK or datagram.
    pub(crate) fn next(self) -> Packet {
        self.packet(self.address, self.ends()[0])
    }

    /// The backend's SYN-ACK or datagram for it.
    pub(crate) fn first_reply(self, source: SocketAddr) -> Packet {
        self.next_reply(source).flags(|tcp| {
            tcp.syn = true;
            tcp.sequence_number -= 1;
        })
    }

    /// The backend's ACK or datagram for it.
    pub(crate) fn next_reply(self, source: SocketAddr) -> Packet {
        self.packet(self.ends()[1], source)
    }
}

/// What has become of a client's packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// The backend got it from this source.
    Served(SocketAddr),
    Dropped(Reason),
    /// The node has answered it, or left it to its peer.
    Refused(Reason),
}

impl Request {
    pub(crate) fn source(self) -> Option<SocketAddr> {
        match self {
            Self::Served(source) => Some(source),
            Self::Dropped(_) | Self::Refused(_) => None,
        }
    }
}

/// One CPU's view of the tables. The lock only lets it move between threads.
pub(crate) struct Cpu(Mutex<MemoryTables>);

impl Cpu {
    fn new(id: u8) -> Self {
        let mut config = node::snat_configuration(id);
        config.map_sizes.flows4 = WAYS as u32;
        let mut tables = node::tables(&config);
        node::set_ranks(&mut tables, [id, 0, 0, 0]);
        tables.desired.node.emit_flow_events = 1;
        Self(Mutex::new(tables))
    }

    fn tables(&self) -> MutexGuard<'_, MemoryTables> {
        self.0.try_lock().expect("one thread uses each CPU")
    }

    pub(crate) fn advance_s(&self, seconds: u64) {
        self.tables().now.update(|now| now + seconds * 1_000_000_000);
    }

    pub(crate) fn request(&self, packet: &Packet) -> Request {
        let (reason, frame) = node::send_fast(&self.tables(), &packet.bytes());
        match reason {
            Reason::Served => Request::Served(decode(&frame).inner().ends().0),
            reason if reason.action() == XdpAction::Drop => Request::Dropped(reason),
            reason => Request::Refused(reason),
        }
    }

    /// Sends a backend's packet, and returns whether it has reached the client. Panics if it has reached another one.
    #[track_caller]
    pub(crate) fn reply(&self, client: Client, packet: &Packet) -> bool {
        self.add_route(client);
        let Some(receiver) = self.receiver_of(packet) else { return false };
        assert_eq!(receiver, client.address, "a reply has leaked");
        true
    }

    /// Sends a backend's packet, and returns the client that gets it.
    pub(crate) fn receiver_of(&self, packet: &Packet) -> Option<SocketAddr> {
        // The fast path needs a route. Each client has one, so that a leak would not be left to the slow path.
        for client in [Client::tcp(1), Client::tcp(2), Client::tcp(1).v6(), Client::tcp(2).v6()] {
            self.add_route(client);
        }
        let (reason, frame) = node::send_fast(&self.tables(), &packet.bytes());
        let is_translated = matches!(reason, Reason::NatReply | Reason::NatReplyUnresolved | Reason::NatReplyViaKernel);
        is_translated.then(|| decode(&frame).inner().ends().1)
    }

    fn add_route(&self, client: Client) {
        self.tables().routes.insert(address(client.address.ip()), Route::new(0, 0, mac_word(ROUTER)));
    }

    /// Returns another IPv4 client whose requests have the same line.
    pub(crate) fn rival_for_line(&self, client: Client) -> Client {
        let key = self.tables().desired.node.hash_key;
        let vip = client.ends()[0];
        let line_of = |Client { address, protocol }| {
            let tuple = node::tuple((address.ip(), address.port()), (vip.ip(), vip.port()), protocol);
            Places::of_request(protocol, FlowHash::of(&key, &tuple, false).flow_bits())
        };
        let line = line_of(client);
        let hosts = Ipv4Addr::new(100, 64, 0, 0)..=Ipv4Addr::new(100, 127, 255, 255);
        let mut others = hosts.map(|host| Client { address: (host, client.address.port() + 1).into(), ..client });
        others.find(|other| line_of(*other) == line).expect("there are more hosts than lines")
    }

    /// Sends a client's first packet and the reply to it. Returns its source if both have passed.
    pub(crate) fn open(&self, client: Client) -> Option<SocketAddr> {
        let source = self.request(&client.first()).source()?;
        self.reply(client, &client.first_reply(source)).then_some(source)
    }

    /// Ends the deferral of a flow if that is open, as the agent does. Returns the entry that it would copy.
    pub(crate) fn end_deferral(&self, index: u32) -> Option<FlowEntry> {
        let tables = self.tables();
        tables
            .flows
            .end_deferral(&tables.desired.node.hash_key, false, index, FlowEntry::is_open)
            .map(|flow| flow.entry)
    }

    /// Returns the only IPv4 entry, with its index.
    pub(crate) fn only_entry(&self) -> (u32, FlowEntry) {
        let [(index, entry)] = self.tables().entries(false)[..] else { panic!("one flow") };
        (index, FlowEntry(entry))
    }

    /// Sends a client's later packet, and returns whether that has assured its flow.
    pub(crate) fn assure(&self, client: Client) -> bool {
        self.reports(&client.next())
    }

    /// Sends a packet, and returns whether the node has reported a change of an assured flow.
    pub(crate) fn reports(&self, packet: &Packet) -> bool {
        self.tables().flow_events.borrow_mut().clear();
        self.request(packet);
        self.tables().flow_events.borrow().iter().any(|event| event.entry.is_assured())
    }

    /// Returns whether packets pass in both directions of a flow with this source.
    #[track_caller]
    pub(crate) fn has_flow(&self, client: Client, source: SocketAddr) -> bool {
        self.reply(client, &client.next_reply(source)) && self.request(&client.next()) == Request::Served(source)
    }

    /// Scans the flows, as the agent does.
    pub(crate) fn scan(&self) -> ScanResult {
        let tables = self.tables();
        let task = ScanTask::new(&tables.desired, BTreeSet::new());
        FlowScan::run(task, &*tables, &tables.flows).expect("tables in memory can be read")
    }

    /// Stores a peer's flow and claims its port, as the agent does. Returns whether both succeeded.
    pub(crate) fn insert_replica(&self, replica: &Flow) -> bool {
        let tables = self.tables();
        let node = &tables.desired.node;
        let now = tables.now.get();
        let ports = tables.flows.ports(&node.hash_key, &node.idle, now);
        let place = replica.port_place(&node.hash_key, &node.snat_sources, &tables.desired.registry);
        let place = place.expect("the flow has a port");
        let seen = ports.state_at(replica.record.binding.member(), place);

        let insert = FlowInsert {
            record: &replica.record,
            v6: replica.v6,
            idle: &node.idle,
            now,
            backend_by_hash: &|_, _| None,
        };
        if tables.flows.insert(&node.hash_key, &insert, |_| replica.entry, |_| true) == InsertResult::Full {
            return false;
        }
        let stored = tables.flows.find(&node.hash_key, &replica.record.tuple, replica.v6);
        stored.is_some_and(|flow| ports.take(&flow, place, node, seen))
    }

    /// Sets the allocator of a client's ports back to its first port, as after a full circle.
    pub(crate) fn rewind_ports(&self, client: Client) {
        let tables = self.tables();
        let cursor = claim(&tables, places(&tables, client).cursor());
        cursor.replace_numbers(cursor.numbers(), SequenceNumbers::default());
    }

    /// Gives all unused ports of a client's backend to flows that last.
    pub(crate) fn use_up_ports(&self, client: Client) {
        let tables = self.tables();
        let places = places(&tables, client);
        let now_s = tables.timestamp().seconds;
        let busy = ClaimState::new(tables.desired.node.id, now_s).with_phase(Phase::OPEN).held_for(3_600, now_s);
        for port in (PortRange::MAIN.first..).take(PortRange::MAIN.size() as usize) {
            claim(&tables, places.of(port as u16)).replace_state(ClaimState::default(), busy);
        }
    }
}

fn places(tables: &MemoryTables, client: Client) -> Places {
    let [_, backend, source] = client.ends();
    let key = ReplyKey {
        source: address(source.ip()),
        backend: address(backend.ip()),
        backend_port: backend.port().to_be(),
        protocol: client.protocol,
    };
    key.places(&tables.desired.node.hash_key)
}

fn claim(tables: &MemoryTables, place: u32) -> &Claim {
    &tables.flows.port_claims(place).expect("a place of the port table").claims[0]
}

/// Two CPUs with the same flow tables. The agent may run on either.
pub(crate) struct Node(pub(crate) Cpu, pub(crate) Cpu);

impl Node {
    pub(crate) fn new() -> Self {
        let node = Self(Cpu::new(1), Cpu::new(1));
        node.1.tables().flows = node.0.tables().flows.clone();
        node
    }

    /// Creates a node whose buckets have flows in all ways but one. So new flows compete for that way.
    pub(crate) fn crowded() -> Self {
        let node = Self::new();
        for client in (200..).take(WAYS - 1).map(Client::tcp) {
            node.connect(client);
            node.connect(client.v6());
        }
        // Beside fewer than two other unassured entries, a flow is not evicted. Those of other services yield last.
        for (v6, way) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
            let tables = node.0.tables();
            let (index, entry) = tables.entries(v6)[way];
            let word = tables.bucket(v6, 0).expect("the main bucket").word(index as usize);
            word.store(FlowEntry(entry).without_assured_bit().0);
            let record = tables.record(v6, index).expect("each entry has a record");
            tables.set_tuple(v6, index, FlowRecord { service: 100 + way as u16, ..record });
        }
        node
    }

    /// Creates a node that serves from this replica of node 2. That drains, so packets of both directions come here.
    pub(crate) fn with_replica(replica: &Flow) -> Self {
        let node = Self::new();
        assert!(node.0.insert_replica(replica));
        for mut tables in [node.0.tables(), node.1.tables()] {
            node::set_ranks(&mut tables, [2, 1, 0, 0]);
            tables.unfit.set(2, true);
            let status = NodeStatus { state: state::DRAINING, ..NodeStatus::default() };
            tables.link_rx[link(2, 0) as usize].node_status.store(status.word());
        }
        node.advance_s(2);
        node
    }

    /// Creates a node of the standard cluster that has opened a connection with direct server return, and deferred it.
    pub(crate) fn with_deferred(connection: &Packet) -> Self {
        let mut config = node::configuration(1);
        config.map_sizes.flows4 = WAYS as u32;
        let [mut first, second] = [(); 2].map(|()| node::tables(&config));
        node::set_ranks(&mut first, [1, 2, 0, 0]);
        node::send(&first, &connection.clone().syn().bytes());
        node::send(&first, &connection.bytes());
        let node = Self(Cpu(Mutex::new(first)), Cpu(Mutex::new(second)));
        node.1.tables().flows = node.0.tables().flows.clone();
        node
    }

    /// Makes node 2 the owner of all slots.
    pub(crate) fn with_peer(self) -> Self {
        [self.0.tables(), self.1.tables()].iter_mut().for_each(|tables| node::set_ranks(tables, [2, 1, 0, 0]));
        self
    }

    /// Opens and assures a TCP connection, and returns its source.
    pub(crate) fn connect(&self, client: Client) -> SocketAddr {
        let source = self.0.open(client).expect("the flow opens");
        assert!(self.0.assure(client));
        source
    }

    /// Opens a flow of either protocol, and lets it last until it is established. Returns its source.
    pub(crate) fn establish(&self, client: Client) -> SocketAddr {
        let source = self.0.open(client).expect("the flow opens");
        self.advance_s(2);
        assert!(self.0.has_flow(client, source));
        source
    }

    pub(crate) fn advance_s(&self, seconds: u64) {
        self.0.advance_s(seconds);
        self.1.advance_s(seconds);
    }
}

/// Returns a connection of node 2, and its source.
pub(crate) fn flow_of_peer(client: Client) -> (Flow, SocketAddr) {
    let peer = Cpu::new(2);
    let send = |packet: Packet| packet.to(node::mac(2, 0));
    let source = peer.request(&send(client.first())).source().expect("the flow opens");
    assert!(peer.reply(client, &send(client.first_reply(source))));
    peer.request(&send(client.next()));
    let tables = peer.tables();
    let flow = tables.flows.iter(&tables.desired.node.hash_key).find(|flow| flow.entry.is_assured());
    (flow.expect("the flow is assured"), source)
}
