//! Sites with source NAT whose clients and backends have a real TCP stack.
//!
//! ```text
//! clients, hostile ◄──► network: the pipelines of the site's nodes ◄──► backends
//! ```
//!
//! - Every byte that reaches a client was written for it. Nothing excuses a violation.
//! - Honest clients get what was promised to them, whatever hostile clients do: see `clients::Promise`.
//!
//! The resets that agents send for ended connections are all lost here, since no invariant may depend on them.

mod backends;
mod clients;
mod episodes;
mod hostile;
mod network;
mod packet;
mod stack;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use backends::Backends;
use clients::{Client, Promise};
pub(super) use episodes::run;
pub use episodes::run_flood;
pub use hostile::Attack;
use hostile::Scanner;
use promises::Exemption;

use super::exemptions::OPEN_FLOW_TIMEOUT;
use super::layout::port;
use super::{Flow, STEP, Site};
use crate::{Failure, SECOND, VIP};

/// The services that floods go to. Their only backend also serves the other services, from the same port.
const FLOODED_TCP: usize = 2;
const FLOODED_UDP: usize = 3;

/// A further client makes a random one vanish.
const CLIENTS_MAX: usize = 150;

/// The router changes its hash once in this many steps, on average.
const STEPS_PER_REHASH: usize = 50;

/// The longest time between two retransmissions.
const RETRANSMIT_TIMEOUT_MAX: u64 = 60 * SECOND;

/// A site with its clients and backends.
struct Endpoints {
    site: Site,
    clients: BTreeMap<SocketAddrV4, Client>,
    backends: Backends,
    scanner: Scanner,
    /// Part of the router's hash. A new value moves most clients to another node, whose replicas may be outdated.
    ecmp_seed: usize,
    rehashed_at: u64,
    /// Whether a fault is active. New connections may then get no replica, or have a backend that is about to go.
    has_fault: bool,
    /// When the present partition began.
    partitioned_at: Option<u64>,
    /// Until then, a flood may leave no room for new flows.
    crowded_until: u64,
    /// The source addresses and ports that the client in `SIM_FLOW` has had.
    traced_ports: BTreeSet<SocketAddrV4>,
}

impl Endpoints {
    fn new(mut site: Site) -> Self {
        site.checks_problems = true;
        // A client that connects again from its port may meet its old socket. A third of all SYNs can be repeated then.
        site.world.status_checks.has_restarting_clients = true;
        Self {
            site,
            clients: BTreeMap::new(),
            backends: Backends::default(),
            scanner: Scanner::default(),
            ecmp_seed: 0,
            rehashed_at: 0,
            has_fault: false,
            partitioned_at: None,
            crowded_until: 0,
            traced_ports: BTreeSet::new(),
        }
    }

    fn advance(&mut self, time: u64) -> Result<(), Failure> {
        (0..time / STEP).try_for_each(|_| self.step())
    }

    /// Lets all clocks jump ahead, and runs for a moment.
    fn leap(&mut self, time: u64) -> Result<(), Failure> {
        self.note_disturbance();
        // Flow sync must not leap over the latest packets.
        let world = &mut self.site.world;
        world.advance(STEP)?;
        world.leap(time);
        self.advance(3 * STEP)
    }

    fn step(&mut self) -> Result<(), Failure> {
        if !self.site.world.timeline.has_good_node(self.site.world.now) {
            self.end_promises(Exemption::NO_GOOD_NODE, |_| true);
        }
        let promised = self.clients.values().filter(|client| client.promise != Promise::None);
        self.site.world.checks.open_clients = promised.map(|client| client.address().into()).collect();
        let lasting = self.clients.values().filter(|client| client.promise == Promise::Lasting);
        self.site.world.checks.guaranteed_clients = lasting.map(|client| client.address().into()).collect();
        self.site.advance_cluster(STEP)?;
        self.draw_client();
        if self.site.world.random.once_in(STEPS_PER_REHASH) {
            self.ecmp_seed += 1;
            self.rehashed_at = self.site.world.now;
        }
        self.exempt_forgotten_connections();

        let now = self.site.world.now;
        let mut packets = Vec::new();
        self.backends.run(now, &mut packets);
        for client in self.clients.values_mut() {
            client.run(now, &mut packets);
        }
        for (client, _) in std::mem::take(&mut self.site.world.tickles) {
            let SocketAddr::V4(client) = client else { unreachable!("the clients have IPv4") };
            packets.extend(self.clients.get(&client).and_then(Client::challenge_ack));
        }
        self.exchange(packets);

        self.check_promises();
        self.remove_ended_clients();
        match self.site.world.checks.violation.take() {
            Some(violation) => Err(self.site.world.failure(violation)),
            None => Ok(()),
        }
    }

    /// Exempts the clients that the router has moved since their last reply, in a partition that has outlasted their timeout.
    /// A node must forget a connection that it has not heard of for so long: the port may have another client now.
    fn exempt_forgotten_connections(&mut self) {
        if self.partitioned_at.is_some_and(|at| self.site.world.now - at > OPEN_FLOW_TIMEOUT) {
            let rehashed_at = self.rehashed_at;
            self.end_promises(Exemption::CUT_OFF, |client| client.served_at < Some(rehashed_at));
        }
    }

    fn draw_client(&mut self) {
        let world = &mut self.site.world;
        if self.clients.len() >= CLIENTS_MAX
            && let Some(&address) = self.clients.keys().nth(world.random.below(CLIENTS_MAX))
        {
            self.clients.remove(&address);
        }

        world.opened += 1;
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(100, 64, 0, 0).to_bits() + world.opened as u32);
        let address = SocketAddrV4::new(address, 40_000);
        let service = world.random.below(self.site.layout.services.len());
        let client = Client::draw(address, service, &self.site.layout, world.now, &mut world.random);
        self.add_client(client);
    }

    fn add_client(&mut self, mut client: Client) {
        let exemption = if client.outwaits_timeout() {
            Some(Exemption::SILENT_FLOW)
        } else if self.site.world.now < self.crowded_until {
            Some(Exemption::CROWDED_TABLE)
        } else if !self.site.world.network.cuts.is_empty() {
            Some(Exemption::CUT_OFF)
        } else {
            self.site.request_exemption(Flow { client: client.address().into(), service: client.service })
        };
        self.site.world.checks.tally.check_connection();
        if let Some(exemption) = exemption {
            client.promise = Promise::None;
            self.site.world.checks.exempt(&mut client.is_checked, exemption);
        }
        self.clients.insert(client.address(), client);
    }

    fn remove_ended_clients(&mut self) {
        let has_ended = |_: &SocketAddrV4, client: &mut Client| client.has_finished() || client.is_reset();
        for (_, client) in self.clients.extract_if(.., has_ended).collect::<Vec<_>>() {
            let world = &mut self.site.world;
            if let Some(successor) = client.successor(world.now, &mut world.random) {
                self.add_client(successor);
            }
        }
    }

    /// Ends the promises that hold only while the site is calm.
    fn note_disturbance(&mut self) {
        self.end_promises(Exemption::REQUEST_IN_FLIGHT, |client| client.promise == Promise::WhileCalm);
    }

    fn end_promises(&mut self, exemption: Exemption, is_affected: impl Fn(&Client) -> bool) {
        for client in self.clients.values_mut().filter(|client| is_affected(client)) {
            self.site.world.checks.exempt(&mut client.is_checked, exemption);
            client.promise = Promise::None;
        }
    }

    fn check_promises(&mut self) {
        let world = &mut self.site.world;
        for client in self.clients.values_mut() {
            match client.promise {
                Promise::WhileCalm if client.is_reset() || client.is_starved(world.now) => {
                    world.checks.fail(format_args!("a calm site does not serve {client}"));
                }
                Promise::Lasting if client.is_reset() => {
                    world.checks.fail(format_args!("a replicated connection was reset: {client}"));
                }
                _ if !self.has_fault => client.note_replication(world.now),
                _ => {}
            }
        }
    }

    /// Each connection with a lasting promise must get a reply. The site must have no fault.
    fn check_connections_work(&mut self) -> Result<(), Failure> {
        let asked_at = self.site.world.now;
        let mut waiting = Vec::new();
        for client in self.clients.values_mut().filter(|client| client.promise == Promise::Lasting) {
            client.wake(asked_at);
            waiting.push(client.address());
        }

        self.site.world.log(format_args!("{} replicated connections must work", waiting.len()));

        // Both ends may have backed off during a fault, and a node may wait before it resets a connection.
        for _ in 0..3 {
            self.advance(3 * STEP)?;
            self.leap(RETRANSMIT_TIMEOUT_MAX)?;
            waiting.retain(|address| self.clients.get(address).is_some_and(|one| one.served_at <= Some(asked_at)));
            if waiting.is_empty() {
                return Ok(());
            }
        }
        Err(self.site.world.failure(format!("a replicated connection hangs: {}", self.clients[&waiting[0]])))
    }
}

/// Returns the address of the service with this index.
fn target(service: usize) -> SocketAddrV4 {
    let IpAddr::V4(vip) = VIP else { unreachable!("the VIP has IPv4") };
    SocketAddrV4::new(vip, port(service))
}
