//! Computes from the injected faults what clients may expect.
//!
//! **While one good node is left, clients are served: within the table's time after a fault that comes alone, and within
//! 15 s after the last of several. Always, no data goes astray, and the cluster recovers by itself.**
//!
//! A test records a [`History`], and asks its [`Promise`] about each request and connection. All times count from any
//! start that the test chooses. That no data goes astray needs no computing, since it holds at all times.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use crate::Exemption;

/// A fault comes alone if no other fault or repair has happened within this time before it.
pub const QUIET_TIME: Duration = Duration::from_secs(15);

/// New requests may fail for this long after a fault that does not come alone.
pub const OUTAGE_OF_SEVERAL: Duration = Duration::from_secs(15);

/// This long after the last repair, all requests succeed and `status` says `redundant`.
pub const RECOVERY_TIME: Duration = Duration::from_secs(60);

/// A connection of this age survives a fault that comes alone.
pub const AGE_FOR_ONE_FAULT: Duration = Duration::from_millis(100);

/// A connection survives several faults if it had this age at the first.
pub const AGE_FOR_SEVERAL_FAULTS: Duration = Duration::from_secs(1);

/// What a test has done to a cluster, as far as it concerns one service.
#[derive(Clone, Debug)]
pub struct History {
    /// The nodes have the numbers from 1 to this one. A witness has any other.
    pub nodes: u8,
    /// The number of voters including a witness, if the service needs a quorum. `one_active` pools and standby groups do.
    pub voters: Option<u8>,
    /// Whether the times are exact.
    pub packets: Packets,
    /// [`QUIET_TIME`], unless the test demands more than the promise.
    pub quiet_time: Duration,
    /// In the order of their starts.
    pub events: Vec<Event>,
}

/// The kind of test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packets {
    /// The table's times hold exactly.
    Simulated,
    /// A third more is allowed, since a real host has noise.
    Real,
}

/// One step of a test.
#[derive(Clone, Debug)]
pub struct Event {
    /// From the start of the step to its end. It is empty in a simulation.
    pub time: Range<Duration>,
    /// What the test has done or seen.
    pub kind: EventKind,
    /// The nodes that it touches. A partition touches the side that the test names. A backend's fault touches none, but
    /// all if it leaves no healthy backend.
    pub nodes: Vec<u8>,
    /// Its time in the [table](crate::outage). It is zero for most repairs and commands, unless they move a server.
    pub outage: Duration,
}

/// What a test can do or see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// A fault begins. A host's death is one fault, whatever runs on it.
    Fault,
    /// All faults of the nodes end, or a backend's fault does.
    Repair,
    /// The operator changes the configuration. Like all commands, that is no fault.
    Change,
    /// The operator drains the nodes.
    Drain,
    /// The operator ends their drain.
    Undrain,
    /// `status` says `redundant`, so the repaired and undrained nodes are good again.
    Redundant,
}

/// What clients may expect. It holds for the future too, until the next event.
#[derive(Clone, Debug, Default)]
pub struct Promise {
    outages: Vec<Outage>,
    risks: Vec<Risk>,
}

/// A time in which new requests may fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// It ends at [`Duration::MAX`] if it lasts until a repair.
    pub time: Range<Duration>,
    /// [`Exemption::FAILOVER`] or [`Exemption::NO_GOOD_NODE`].
    pub exemption: Exemption,
}

/// From some time on, the connections that were opened within a range may break.
#[derive(Clone, Debug)]
struct Risk {
    from: Duration,
    opened: Range<Duration>,
    exemption: Exemption,
}

impl Event {
    /// Returns an event that takes no time, and costs clients nothing.
    pub fn new(at: Duration, kind: EventKind, nodes: impl IntoIterator<Item = u8>) -> Self {
        Self { time: at..at, kind, nodes: nodes.into_iter().collect(), outage: Duration::ZERO }
    }

    /// Returns a fault that takes no time to inject.
    pub fn fault(at: Duration, outage: Duration, nodes: impl IntoIterator<Item = u8>) -> Self {
        Self { outage, ..Self::new(at, EventKind::Fault, nodes) }
    }
}

impl History {
    /// Returns the history of a redundant cluster whose service needs no quorum.
    pub fn new(nodes: u8, packets: Packets) -> Self {
        Self { nodes, voters: None, packets, quiet_time: QUIET_TIME, events: Vec::new() }
    }

    /// Computes what is promised.
    pub fn promise(&self) -> Promise {
        assert!(self.events.is_sorted_by_key(|event| event.time.start), "events are out of order");
        let mut promise = Promise::default();
        let mut nodes = Nodes::default();
        // The end of the last fault or repair, and the first fault since the last quiet time.
        let mut disturbed_at = None;
        let mut first_fault = None;

        for (index, event) in self.events.iter().enumerate() {
            let Range { start, end } = event.time;
            let is_alone = disturbed_at.is_none_or(|at| start >= at + self.quiet_time);
            if is_alone {
                first_fault = None;
            }
            if matches!(event.kind, EventKind::Fault | EventKind::Repair) {
                disturbed_at = disturbed_at.max(Some(end));
            }

            let mut outage = self.packets.allowance(event.outage);
            if event.kind == EventKind::Fault {
                let first = *first_fault.get_or_insert(start);
                if is_alone {
                    promise.risk_young_connections(event, first, AGE_FOR_ONE_FAULT);
                } else {
                    promise.risk_young_connections(event, first, AGE_FOR_SEVERAL_FAULTS);
                    outage = OUTAGE_OF_SEVERAL;
                }
            }
            if !outage.is_zero() {
                promise.allow_failover(start..end + outage);
            }

            nodes.apply(event);
            if !self.has_good_node(&nodes) {
                let next = self.events.get(index + 1).map_or(Duration::MAX, |next| next.time.start);
                promise.suspend(start..next.min(nodes.recovered_at()));
            }
        }
        promise
    }

    fn has_good_node(&self, nodes: &Nodes) -> bool {
        // A drained node still votes.
        let lost_votes = nodes.faulty.union(&nodes.repaired).count();
        let has_quorum = self.voters.is_none_or(|voters| 2 * lost_votes < voters.into());
        has_quorum && (1..=self.nodes).any(|node| nodes.is_untouched(node))
    }
}

impl Packets {
    /// Returns for how long requests may fail, for a time of the table.
    pub fn allowance(self, outage: Duration) -> Duration {
        match self {
            Self::Simulated => outage,
            Self::Real => outage + outage / 3,
        }
    }
}

impl Promise {
    /// Returns why a new request may fail at a time, or `None` if it must succeed.
    pub fn request_exemption(&self, at: Duration) -> Option<Exemption> {
        self.outages.iter().find(|outage| outage.time.contains(&at)).map(|outage| outage.exemption)
    }

    /// Returns why a connection may have broken by some time. With `None`, it must survive if its server does and stays
    /// the active one.
    pub fn connection_exemption(&self, opened: Duration, by: Duration) -> Option<Exemption> {
        self.risks.iter().find(|risk| risk.from <= by && risk.opened.contains(&opened)).map(|risk| risk.exemption)
    }

    /// Returns the outages in the order of their starts. They may overlap.
    pub fn outages(&self) -> &[Outage] {
        &self.outages
    }

    fn risk_young_connections(&mut self, fault: &Event, first_fault: Duration, age: Duration) {
        // A connection of exactly this age is old enough.
        let oldest = (first_fault + Duration::from_nanos(1)).saturating_sub(age);
        let opened = oldest..fault.time.end + Duration::from_nanos(1);
        self.risks.push(Risk { from: fault.time.start, opened, exemption: Exemption::YOUNG_CONNECTION });
    }

    fn allow_failover(&mut self, time: Range<Duration>) {
        let exemption = Exemption::FAILOVER;
        self.risks.push(Risk { from: time.start, opened: time.clone(), exemption });
        self.outages.push(Outage { time, exemption });
    }

    fn suspend(&mut self, time: Range<Duration>) {
        if time.is_empty() {
            return;
        }
        let exemption = Exemption::NO_GOOD_NODE;
        self.risks.push(Risk { from: time.start, opened: Duration::ZERO..time.end, exemption });
        self.outages.push(Outage { time, exemption });
    }
}

/// The nodes that are not good.
#[derive(Default)]
struct Nodes {
    faulty: BTreeSet<u8>,
    drained: BTreeSet<u8>,
    /// These two wait until `status` says `redundant`.
    repaired: BTreeSet<u8>,
    undrained: BTreeSet<u8>,
    /// The end of the last repair or drain.
    restored_at: Duration,
}

impl Nodes {
    fn apply(&mut self, event: &Event) {
        if event.kind == EventKind::Redundant || event.time.start >= self.recovered_at() {
            self.repaired.clear();
            self.undrained.clear();
        }
        let is_named = |node: &u8| event.nodes.contains(node);
        match event.kind {
            EventKind::Fault => self.faulty.extend(&event.nodes),
            EventKind::Drain => self.drained.extend(&event.nodes),
            EventKind::Repair => {
                self.repaired.extend(self.faulty.extract_if(.., is_named));
                self.restored_at = event.time.end;
            }
            EventKind::Undrain => {
                self.undrained.extend(self.drained.extract_if(.., is_named));
                self.restored_at = event.time.end;
            }
            EventKind::Change | EventKind::Redundant => {}
        }
    }

    fn is_untouched(&self, node: u8) -> bool {
        [&self.faulty, &self.drained, &self.repaired, &self.undrained].iter().all(|nodes| !nodes.contains(&node))
    }

    /// Returns when all nodes are good, whatever `status` says.
    fn recovered_at(&self) -> Duration {
        if self.faulty.is_empty() && self.drained.is_empty() { self.restored_at + RECOVERY_TIME } else { Duration::MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::EventKind::{Change, Drain, Redundant, Repair};
    use super::*;
    use crate::outage::{BACKEND_FAILURE, NODE_FAILURE, SWITCHOVER};

    const FOREVER: u64 = u64::MAX;

    fn ms(millis: u64) -> Duration {
        if millis == FOREVER { Duration::MAX } else { Duration::from_millis(millis) }
    }

    fn death(at_ms: u64, node: u8) -> Event {
        Event::fault(ms(at_ms), NODE_FAILURE, [node])
    }

    fn stopped_agent(at_ms: u64, node: u8) -> Event {
        Event::fault(ms(at_ms), Duration::ZERO, [node])
    }

    fn event(at_ms: u64, kind: EventKind, nodes: &[u8]) -> Event {
        Event::new(ms(at_ms), kind, nodes.iter().copied())
    }

    fn history(nodes: u8, events: &[Event]) -> History {
        History { events: events.to_vec(), ..History::new(nodes, Packets::Simulated) }
    }

    /// Asserts that requests may fail in exactly these times, and whether a connection from before them must survive.
    #[track_caller]
    fn assert_promise(history: &History, outages_ms: &[(u64, u64)], keeps_connections: bool) {
        let promise = history.promise();
        for at in (0..120_000).step_by(50) {
            let may_fail = outages_ms.iter().any(|(start, end)| (*start..*end).contains(&at));
            assert_eq!(promise.request_exemption(ms(at)).is_some(), may_fail, "at {at} ms");
        }
        assert_eq!(promise.connection_exemption(ms(0), ms(FOREVER)).is_none(), keeps_connections);
    }

    #[test]
    fn fault_that_comes_alone_gets_the_time_of_the_table() {
        assert_promise(&history(2, &[stopped_agent(5_000, 1)]), &[], true);
        assert_promise(&history(2, &[event(4_000, Change, &[]), death(5_000, 1)]), &[(5_000, 5_800)], true);
        assert_promise(&history(3, &[event(4_000, Drain, &[2]), death(5_000, 1)]), &[(5_000, 5_800)], true);
        assert_promise(&history(3, &[death(5_000, 1), death(20_000, 2)]), &[(5_000, 5_800), (20_000, 20_800)], true);
    }

    #[test]
    fn several_faults_get_15_s_after_the_last() {
        let backend = Event::fault(ms(5_000), BACKEND_FAILURE, []);
        assert_promise(&history(3, &[death(5_000, 1), backend]), &[(5_000, 20_000)], true);
        assert_promise(&history(3, &[stopped_agent(5_000, 1), death(7_000, 2)]), &[(7_000, 22_000)], true);

        let after_repair = [death(5_000, 1), event(30_000, Repair, &[1]), death(40_000, 2)];
        assert_promise(&history(3, &after_repair), &[(5_000, 5_800), (40_000, 55_000)], true);
    }

    #[test]
    fn only_recovery_is_promised_without_a_good_node() {
        let mut events = vec![event(4_000, Drain, &[2]), death(5_000, 1)];
        assert_promise(&history(2, &events), &[(5_000, FOREVER)], false);
        events.push(event(30_000, Repair, &[1]));
        assert_promise(&history(2, &events), &[(5_000, FOREVER)], false);
        events.push(event(35_000, Redundant, &[]));
        assert_promise(&history(2, &events), &[(5_000, 35_000)], false);

        let reboot = [Event::fault(ms(5_000), NODE_FAILURE, 1..=3), event(10_000, Repair, &[1, 2, 3])];
        assert_promise(&history(3, &reboot), &[(5_000, 70_000)], false);
    }

    #[test]
    fn node_without_a_quorum_is_not_good_for_one_active() {
        let with_voters = |nodes, events: &[Event]| History { voters: Some(3), ..history(nodes, events) };
        let deaths = [death(5_000, 1), death(20_000, 2)];
        assert_promise(&with_voters(3, &deaths), &[(5_000, 5_800), (20_000, FOREVER)], false);
        assert_promise(&with_voters(2, &deaths[..1]), &[(5_000, 5_800)], true);
        assert_promise(&with_voters(3, &[event(4_000, Drain, &[2]), death(5_000, 1)]), &[(5_000, 5_800)], true);
    }

    #[test]
    fn real_packets_get_a_third_more_from_the_end_of_the_injection() {
        let fault = Event { time: ms(5_000)..ms(5_200), ..Event::fault(ms(0), ms(900), [1]) };
        assert_promise(&History { packets: Packets::Real, ..history(2, &[fault]) }, &[(5_000, 6_400)], true);
    }

    #[test]
    fn command_that_moves_a_server_is_no_fault() {
        let switchover = Event { outage: SWITCHOVER, ..event(5_000, Change, &[]) };
        assert_promise(&history(3, &[switchover, death(8_000, 1)]), &[(5_000, 7_000), (8_000, 8_800)], true);
    }

    #[test]
    fn connection_must_be_old_enough_at_the_first_fault() {
        let promise = history(5, &[death(5_000, 1), death(10_000, 2), death(40_000, 3)]).promise();
        for (opened, by, must_survive) in [
            (4_950, 4_999, true),
            (4_950, 5_000, false),
            (4_900, 9_999, true),
            (4_900, 10_000, false),
            (4_000, FOREVER, true),
            (5_500, 6_000, false),
            (7_000, 9_999, true),
            (7_000, 10_000, false),
            (39_900, FOREVER, true),
        ] {
            assert_eq!(promise.connection_exemption(ms(opened), ms(by)).is_none(), must_survive, "{opened} {by}");
        }
    }
}
