//! Records the faults of a run, and asks the crate `promises` what clients may expect.
//!
//! The simulation demands more than the promise in two ways. A backend's fault excuses only its own services. And a fault
//! comes alone after 5 s already, so that short runs check the table's times.

use std::collections::BTreeMap;
use std::time::Duration;

use promises::{Event, EventKind, Exemption, History, Packets, Promise};

use crate::world::World;
use crate::{SECOND, nanos};

const QUIET_TIME: Duration = Duration::from_secs(5);

/// `status` may still say `redundant` for this long after a fault.
const STATUS_LAG: u64 = 3 * SECOND / 2;

pub(crate) struct Timeline {
    /// What has happened to the nodes and their network.
    nodes: Scope,
    /// The same with the faults of backends, by the index of each service that has had some.
    services: BTreeMap<usize, Scope>,
    /// When the last fault of a node began.
    fault_at: u64,
    /// Whether a node has returned since `status` last said `redundant`.
    awaits_redundancy: bool,
}

#[derive(Clone)]
struct Scope {
    history: History,
    promise: Promise,
    /// The last known fault that prolongs an outage, and until when it does.
    delay: Option<(Exemption, u64)>,
}

impl Scope {
    fn record(&mut self, event: Event) {
        self.history.events.push(event);
        self.promise = self.history.promise();
    }
}

impl Timeline {
    /// `voters` is their number if the services need a quorum.
    pub(crate) fn new(nodes: u8, voters: Option<u8>) -> Self {
        let history = History { voters, quiet_time: QUIET_TIME, ..History::new(nodes, Packets::Simulated) };
        let nodes = Scope { history, promise: Promise::default(), delay: None };
        Self { nodes, services: BTreeMap::new(), fault_at: 0, awaits_redundancy: false }
    }

    /// Records an event that concerns all services.
    pub(crate) fn record(&mut self, event: Event) {
        match event.kind {
            EventKind::Fault => self.fault_at = nanos(event.time.start),
            EventKind::Repair | EventKind::Undrain => self.awaits_redundancy = true,
            EventKind::Redundant => self.awaits_redundancy = false,
            EventKind::Change | EventKind::Drain => {}
        }
        self.services.values_mut().for_each(|scope| scope.record(event.clone()));
        self.nodes.record(event);
    }

    /// Records an event of a service's backends.
    pub(crate) fn record_for(&mut self, service: usize, event: Event) {
        self.services.entry(service).or_insert_with(|| self.nodes.clone()).record(event);
    }

    /// Lets a known fault cost packets until some time. Without a service, it concerns all.
    pub(crate) fn tolerate(&mut self, service: Option<usize>, exemption: Exemption, until: u64) {
        let scope = match service {
            Some(service) => self.services.entry(service).or_insert_with(|| self.nodes.clone()),
            None => &mut self.nodes,
        };
        scope.delay = Some((exemption, until));
    }

    /// Returns what the faults of nodes and network leave of the promise.
    pub(crate) fn promise(&self) -> &Promise {
        &self.nodes.promise
    }

    pub(crate) fn has_good_node(&self, now: u64) -> bool {
        let mut outages = self.promise().outages().iter().filter(|outage| outage.time.contains(&time(now)));
        outages.all(|outage| outage.exemption != Exemption::NO_GOOD_NODE)
    }

    /// Returns why a new request to a service may fail. Without a service, it returns why any packet may be lost.
    pub(crate) fn exemption(&self, service: Option<usize>, now: u64) -> Option<Exemption> {
        let scope = self.scope(service);
        let delay = [scope.delay, self.nodes.delay].into_iter().flatten().find(|(_, until)| now < *until);
        scope.promise.request_exemption(time(now)).or(delay.map(|(exemption, _)| exemption))
    }

    /// Returns for how long ago each outage of a service has ended, with and without its delay.
    pub(crate) fn times_since_outages(&self, service: Option<usize>, now: u64) -> impl Iterator<Item = u64> {
        let scope = self.scope(service);
        let ends = scope.promise.outages().iter().map(|outage| outage.time.end);
        let delays = [scope.delay, self.nodes.delay].into_iter().flatten().map(|(_, until)| time(until));
        ends.chain(delays).filter_map(move |end| time(now).checked_sub(end)).map(nanos)
    }

    fn scope(&self, service: Option<usize>) -> &Scope {
        service.and_then(|service| self.services.get(&service)).unwrap_or(&self.nodes)
    }
}

impl World {
    /// Records an event that costs clients nothing.
    pub(crate) fn record(&mut self, kind: EventKind, nodes: impl IntoIterator<Item = u8>) {
        self.timeline.record(Event::new(time(self.now), kind, nodes));
    }

    /// Records a fault with its time in the table, and the nodes that it touches.
    pub(crate) fn record_fault(&mut self, outage: Duration, nodes: impl IntoIterator<Item = u8>) {
        self.timeline.record(Event::fault(time(self.now), outage, nodes));
    }

    /// Records a repair or a command that has a time in the table, since it moves a floating VIP.
    pub(crate) fn record_move(&mut self, kind: EventKind, outage: Duration) {
        self.timeline.record(Event { outage, ..Event::new(time(self.now), kind, []) });
    }

    /// Asks `status` whether the nodes that have returned are good again. It is not content while a VIP lacks a holder.
    pub(crate) fn record_redundancy(&mut self) {
        let is_due = self.timeline.awaits_redundancy && self.now >= self.timeline.fault_at + STATUS_LAG;
        if is_due && self.are_vips_served() && (self.reports_recovery() || self.reports_redundancy()) {
            self.record(EventKind::Redundant, []);
        }
    }
}

/// Converts a time of the world, in ns.
pub(crate) fn time(now: u64) -> Duration {
    Duration::from_nanos(now)
}
