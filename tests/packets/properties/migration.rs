//! Pool changes: every flow keeps its backend, also if the next change starts before the last migration has ended.

use std::collections::BTreeMap;

use fixtures::cluster::{Cluster, ForwardMode};
use fixtures::node;
use fixtures::packet::{Packet, tcp, udp};
use fixtures::random::Random;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::MaglevEntry;
use redirector_policy::maglev::{Member, build, migration, stable_hash};

const NODES: u8 = 3;

/// A cluster and its flows.
struct World {
    cluster: Cluster,
    random: Random,
    /// By client port: a packet of the flow, and the backend that served its first packet.
    flows: BTreeMap<u16, (Packet, u16)>,
    next: u16,
    pool: u16,
}

impl World {
    fn new(seed: u64) -> Self {
        let cluster = Cluster::new(NODES, ForwardMode::Mac);
        let pool = node::pool(&cluster.nodes[0], "pool");
        Self { cluster, random: Random::new(seed), flows: BTreeMap::new(), next: 1_024, pool }
    }

    /// Sends a frame to a random node. Returns the backend that gets it.
    fn send_anywhere(&mut self, frame: &[u8]) -> u16 {
        let entry = 1 + self.random.below(usize::from(NODES)) as u8;
        let route = self.cluster.send(entry, frame);
        assert_eq!(route.done.verdict.reason, Reason::Served, "{route:?}");
        route.done.context.backend
    }

    /// Opens a flow of a random service: TCP or UDP, stateless or stateful.
    fn open_flow(&mut self) {
        let client = format!("192.0.2.1:{}", self.next);
        let port = self.random.pick(&[80, 443, 53, 5060]);
        let vip = format!("198.51.100.1:{port}");
        let (first, flow) = match port {
            80 | 443 => (tcp(&client, &vip).syn(), tcp(&client, &vip)),
            _ => (udp(&client, &vip), udp(&client, &vip)),
        };
        let backend = self.send_anywhere(&first.bytes());
        self.flows.insert(self.next, (flow, backend));
        self.next += 1;
    }

    /// Sends a packet of a known flow, which must reach the flow's backend.
    fn send_packet_of(&mut self, client: u16) {
        let (flow, backend) = self.flows[&client].clone();
        assert_eq!(self.send_anywhere(&flow.bytes()), backend, "{:?} of {} lost its backend", flow.layer, flow.src);
    }

    fn random_traffic(&mut self) {
        for _ in 0..self.random.below(12) {
            if self.flows.is_empty() || self.random.once_in(3) {
                self.open_flow();
            } else {
                let clients: Vec<u16> = self.flows.keys().copied().collect();
                let client = clients[self.random.below(clients.len())];
                self.send_packet_of(client);
            }
            self.advance_ms(1);
        }
    }

    /// Opens flows whose next packets follow at once, at any node. That node may be one step behind the first one.
    fn open_flows_at_once(&mut self) {
        for _ in 0..4 {
            self.open_flow();
            (0..2).for_each(|_| self.send_packet_of(self.next - 1));
        }
    }

    /// Sends a packet of each flow, so that no flow is idle for longer than a migration takes.
    fn refresh_all_flows(&mut self) {
        let clients: Vec<u16> = self.flows.keys().copied().collect();
        clients.into_iter().for_each(|client| self.send_packet_of(client));
    }

    fn advance_ms(&self, milliseconds: u64) {
        self.cluster.nodes.iter().for_each(|tables| node::advance_ms(tables, milliseconds));
    }

    /// Applies one step of a change to one node after the other, in any order, with traffic in between.
    fn on_each_node(&mut self, step: impl Fn(&[MaglevEntry]) -> Vec<MaglevEntry>, until: Option<u64>) {
        let mut order: Vec<usize> = (0..usize::from(NODES)).collect();
        order.rotate_left(self.random.below(usize::from(NODES)));
        for at in order {
            let tables = &mut self.cluster.nodes[at];
            let pool = tables.pools.get_mut(&self.pool).expect("the pool");
            let maglev_entries = step(&tables.tables[&pool.table]);
            pool.maglev_entries = maglev_entries.len() as u32;
            pool.migrating_until = until.unwrap_or(pool.migrating_until);
            let table = pool.table;
            tables.tables.insert(table, maglev_entries);
            self.random_traffic();
            self.open_flows_at_once();
        }
    }

    /// For each Maglev entry: whether any flow of it is still on another backend.
    fn entries_with_old_flows(&self) -> Vec<bool> {
        let tables = &self.cluster.nodes[0];
        let maglev_entries = &tables.tables[&tables.pools[&self.pool].table];
        let mut busy = vec![false; maglev_entries.len()];
        for (client, (flow, backend)) in &self.flows {
            let (port, protocol) = match flow.layer {
                fixtures::packet::Layer::Tcp(ref tcp) => (tcp.destination_port, 6),
                fixtures::packet::Layer::Udp(_, port) => (port, 17),
                _ => unreachable!("flows are TCP or UDP"),
            };
            let tuple = node::tuple((flow.src, *client), (flow.dst, port), protocol);
            let maglev_entry = FlowHash::of(&tables.desired.node.hash_key, &tuple, false)
                .maglev_index(maglev_entries.len() as u32) as usize;
            busy[maglev_entry] |= maglev_entries[maglev_entry].backend() != *backend;
        }
        busy
    }

    /// Changes the pool to random backends, perhaps before the last migration has ended.
    fn change_pool(&mut self, size: usize) {
        let chosen: Vec<&str> = ["a", "b", "c", "d"].into_iter().filter(|_| !self.random.once_in(3)).collect();
        let member = |name: &&str| {
            let id = node::backend(&self.cluster.nodes[0], &format!("pool/{name}"));
            Member { hash: stable_hash(name), weight: 1, id }
        };
        let members: Vec<Member> = chosen.iter().map(member).collect();
        if members.is_empty() {
            return;
        }
        let table = build(&members, size);
        let until = self.cluster.nodes[0].now.get() + 1_000_000_000_000;
        self.on_each_node(|maglev_entries| migration::announce(maglev_entries, &table), Some(until));
        self.random_traffic();
        self.on_each_node(|maglev_entries| migration::switch(maglev_entries, &table), None);
        self.random_traffic();
    }

    /// Ends migrations in two steps, node after node.
    ///
    /// A node that has ended a migration adds no entries for new flows. A node that has not would send later packets of
    /// these flows to the previous backend. So first, all nodes send unknown flows to the current backend.
    fn end_migrations(&mut self) {
        self.refresh_all_flows();
        self.advance_ms(1_000_001);
        self.random_traffic();
        let busy = self.entries_with_old_flows();
        self.on_each_node(|maglev_entries| migration::agree(maglev_entries, |maglev_entry| !busy[maglev_entry]), None);
        self.random_traffic();
        self.on_each_node(|maglev_entries| migration::settle(maglev_entries, |maglev_entry| !busy[maglev_entry]), None);
        self.random_traffic();
    }
}

#[test]
fn flows_keep_their_backends_through_pool_changes() {
    for seed in 0..60 {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..20 {
            world.random_traffic();
        }
        let mut size = 1 << 10;
        for _ in 0..6 {
            if world.random.once_in(4) {
                size = migration::size(size, size * 2);
            }
            world.change_pool(size);
            if world.random.once_in(2) {
                world.end_migrations();
            }
        }
        world.end_migrations();
        world.refresh_all_flows();
    }
}
