//! Finds next hops whose MAC address the kernel cannot resolve, and decides whether this node is at fault.
//!
//! A next hop that does not respond may be down itself, be it an L2 backend or a gateway. All nodes see that, and path
//! health handles it. This node is at fault only if *nothing* responds on an interface. So an unresolved next hop
//! counts only if no next hop of its interface is resolved, peers included. Unresolved peers do not count: liveness
//! handles them, and a killed node must not lower the score of the others.
//!
//! The metric is the share of such next hops, over all interfaces. It lowers the network's quarter of the score: by
//! half if one of two ways to the backends is lost, by all of it if both are. That reduces the node's slot share but
//! never takes all slots away. If the only backend of a segment is down, all nodes reduce their share alike, and no
//! slots move.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use redirector_base::netlink::{Neighbour, NeighbourState};
use redirector_types::time::Time;

/// The kernel sends three requests, a second apart, before it gives up.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A missing entry counts as unresolved after this time. The kernel requests a next hop in use at least this often.
const ABSENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Interface index and address of a neighbour.
type Key = (u32, IpAddr);

/// A next hop to check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hop {
    /// Index of the interface that leads to it.
    pub interface: u32,
    /// Name of that interface.
    pub name: String,
    /// Its IP address.
    pub address: IpAddr,
    /// Whether it is a node of the cluster.
    pub is_peer: bool,
}

/// State of a neighbour entry in the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    Resolved,
    /// The kernel has been sending requests since this time.
    Requested(Time),
    /// The kernel has had no entry since this time.
    Absent(Time),
    /// The kernel gave up, and no response has arrived since.
    Failed,
}

impl Entry {
    fn next(self, state: Option<NeighbourState>, now: Time) -> Self {
        match (self, state) {
            (_, Some(state)) if state.is_usable() => Self::Resolved,
            (_, Some(NeighbourState::Failed)) | (Self::Failed, _) => Self::Failed,
            (Self::Requested(since), Some(_)) => Self::Requested(since),
            (Self::Absent(since), None) => Self::Absent(since),
            (_, Some(_)) => Self::Requested(now),
            (_, None) => Self::Absent(now),
        }
    }

    fn is_unresolved(self, now: Time) -> bool {
        match self {
            Self::Resolved => false,
            Self::Failed => true,
            Self::Requested(since) => now - since >= REQUEST_TIMEOUT,
            Self::Absent(since) => now - since >= ABSENT_TIMEOUT,
        }
    }
}

/// Tracks the neighbour entries of next hops. Times are durations since a fixed moment.
#[derive(Clone, Debug, Default)]
pub struct Neighbours {
    entries: BTreeMap<Key, Entry>,
}

/// The unresolved next hops.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unresolved {
    /// Number of next hops, without peers.
    pub of: usize,
    /// Number of unresolved next hops for which this node is at fault.
    pub own: usize,
    /// Description of all unresolved next hops; empty if there are none.
    pub details: String,
}

impl Neighbours {
    /// Processes a change of an entry; `None` means that it was removed. Ignores neighbours that are no next hops.
    pub fn observe(&mut self, index: u32, address: IpAddr, state: Option<NeighbourState>, now: Time) {
        if let Some(entry) = self.entries.get_mut(&(index, address)) {
            *entry = entry.next(state, now);
        }
    }

    /// Sets the next hops to track. `all` are the neighbour entries of the kernel.
    pub fn read<'a>(&mut self, hops: impl Iterator<Item = Key>, all: impl Iterator<Item = &'a Neighbour>, now: Time) {
        let states: BTreeMap<Key, NeighbourState> = all.map(|one| ((one.index, one.address), one.state)).collect();
        let entry = |key: Key| {
            let before = self.entries.get(&key).copied().unwrap_or(Entry::Absent(now));
            (key, before.next(states.get(&key).copied(), now))
        };
        self.entries = hops.map(entry).collect();
    }

    /// Finds the unresolved next hops.
    pub fn evaluate(&self, hops: &[Hop], now: Time) -> Unresolved {
        let entry = |hop: &Hop| self.entries.get(&(hop.interface, hop.address)).copied();
        let is_resolved = |hop: &&Hop| entry(hop) == Some(Entry::Resolved);
        let works: BTreeSet<u32> = hops.iter().filter(is_resolved).map(|hop| hop.interface).collect();
        let counted = || hops.iter().filter(|hop| !hop.is_peer);
        let failed: Vec<&Hop> =
            counted().filter(|hop| entry(hop).is_some_and(|entry| entry.is_unresolved(now))).collect();
        let own = failed.iter().filter(|hop| !works.contains(&hop.interface)).count();
        Unresolved { of: counted().count(), own, details: describe(&failed, counted().count(), &works) }
    }
}

/// Maximum number of next hops named in the description.
const MAX_NAMED: usize = 4;

fn describe(failed: &[&Hop], of: usize, works: &BTreeSet<u32>) -> String {
    if failed.is_empty() {
        return String::new();
    }
    let name = |hop: &&Hop| {
        let others = if works.contains(&hop.interface) { " (others on it answer)" } else { "" };
        format!("{} on {}{others}", hop.address, hop.name)
    };
    let mut named: Vec<String> = failed.iter().take(MAX_NAMED).map(name).collect();
    if failed.len() > MAX_NAMED {
        named.push(format!("and {} more", failed.len() - MAX_NAMED));
    }
    format!("unresolved next hops: {} of {of}: {}", failed.len(), named.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: Time = Time::from_secs(100);
    const MS: Duration = Duration::from_millis(1);

    fn hop(interface: u32, last: u8, is_peer: bool) -> Hop {
        Hop {
            interface,
            name: format!("eth{interface}"),
            address: IpAddr::from([10, 0, interface as u8, last]),
            is_peer,
        }
    }

    /// Tracks next hops in these states, and checks them when the kernel's requests have timed out.
    fn evaluated(hops: &[(Hop, NeighbourState)]) -> Unresolved {
        let mut neighbours = Neighbours::default();
        let keys = || hops.iter().map(|(hop, _)| (hop.interface, hop.address));
        neighbours.read(keys(), [].iter(), T0);
        hops.iter().for_each(|(hop, state)| neighbours.observe(hop.interface, hop.address, Some(*state), T0));
        let hops: Vec<Hop> = hops.iter().map(|(hop, _)| hop.clone()).collect();
        neighbours.evaluate(&hops, T0 + REQUEST_TIMEOUT)
    }

    #[test]
    fn only_interfaces_without_any_response_count() {
        use NeighbourState::{Failed, Incomplete, Reachable, Stale};
        // Backends, gateways and peers on interfaces 1 and 2; how many count against the node, and of how many.
        let b1 = hop(1, 1, false);
        let b2 = hop(1, 2, false);
        let c1 = hop(2, 1, false);
        let peer1 = hop(1, 9, true);
        let peer2 = hop(2, 9, true);
        for (hops, own, of) in [
            (vec![], 0, 0),
            (vec![(&b1, Reachable), (&b2, Stale)], 0, 2),
            // A backend is down, another one responds.
            (vec![(&b1, Failed), (&b2, Reachable)], 0, 2),
            // A backend is down, a peer responds.
            (vec![(&b1, Failed), (&peer1, Reachable)], 0, 1),
            // A killed peer, and one that never existed.
            (vec![(&b1, Reachable), (&peer1, Failed)], 0, 1),
            (vec![(&peer1, Failed), (&peer2, Incomplete)], 0, 0),
            // Nothing responds on one of two interfaces, and on both.
            (vec![(&b1, Failed), (&b2, Incomplete), (&peer1, Failed), (&c1, Reachable)], 2, 3),
            (vec![(&b1, Failed), (&c1, Reachable), (&peer2, Failed)], 1, 2),
            (vec![(&b1, Failed), (&c1, Failed)], 2, 2),
            // A response on another interface does not matter.
            (vec![(&b1, Failed), (&peer2, Reachable)], 1, 1),
        ] {
            let hops: Vec<_> = hops.into_iter().map(|(hop, state)| (hop.clone(), state)).collect();
            let found = evaluated(&hops);
            assert_eq!((found.own, found.of), (own, of), "{hops:?}: {found:?}");
        }
    }

    #[test]
    fn unresolved_entry_counts_after_its_timeout() {
        use NeighbourState::{Failed, Incomplete, None as Unasked, Permanent, Probe, Reachable};
        // Changes of an entry, half a second apart; how long after the last one it counts as unresolved.
        for (states, after) in [
            (vec![], Some(ABSENT_TIMEOUT)),
            (vec![Some(Incomplete)], Some(REQUEST_TIMEOUT)),
            (vec![Some(Incomplete), Some(Unasked)], Some(REQUEST_TIMEOUT - 500 * MS)),
            (vec![Some(Failed)], Some(Duration::ZERO)),
            // The kernel repeats its requests for a managed entry.
            (vec![Some(Failed), Some(Incomplete)], Some(Duration::ZERO)),
            (vec![Some(Failed), None], Some(Duration::ZERO)),
            (vec![Some(Failed), Some(Reachable)], None),
            (vec![Some(Failed), Some(Reachable), Some(Incomplete)], Some(REQUEST_TIMEOUT)),
            (vec![Some(Reachable), None], Some(ABSENT_TIMEOUT)),
            (vec![Some(Reachable), None, None], Some(ABSENT_TIMEOUT - 500 * MS)),
            (vec![Some(Reachable), Some(Probe)], None),
            (vec![Some(Permanent)], None),
        ] {
            let one = hop(1, 1, false);
            let mut neighbours = Neighbours::default();
            let mut now = T0;
            neighbours.read([(one.interface, one.address)].into_iter(), [].iter(), now);
            for (number, state) in states.iter().enumerate() {
                now = T0 + 500 * MS * number as u32;
                neighbours.observe(one.interface, one.address, *state, now);
            }
            let hops = [one];
            let is_unresolved = |at: Time| neighbours.evaluate(&hops, at).own == 1;
            match after {
                Some(after) => {
                    assert!(after.is_zero() || !is_unresolved(now + after - MS), "{states:?}: too soon");
                    assert!(is_unresolved(now + after), "{states:?}: never");
                }
                None => assert!(!is_unresolved(now + Duration::from_secs(3600)), "{states:?}: it is resolved"),
            }
        }
    }

    #[test]
    fn read_removes_old_next_hops_and_keeps_timestamps() {
        let one = hop(1, 1, false);
        let other = hop(1, 2, false);
        let key = |hop: &Hop| (hop.interface, hop.address);
        let entry = |hop: &Hop, state| Neighbour {
            index: hop.interface,
            address: hop.address,
            mac: None,
            state,
            managed: true,
            unconfirmed_for: Duration::ZERO,
        };
        let mut neighbours = Neighbours::default();
        let incomplete = [entry(&one, NeighbourState::Incomplete), entry(&other, NeighbourState::Incomplete)];
        neighbours.read([key(&one)].into_iter(), incomplete.iter(), T0);
        neighbours.read([key(&one), key(&other)].into_iter(), incomplete.iter(), T0 + 2 * REQUEST_TIMEOUT / 3);
        let found = neighbours.evaluate(&[one.clone(), other.clone()], T0 + REQUEST_TIMEOUT);
        assert_eq!((found.own, found.of), (1, 2));
        assert_eq!(found.details, "unresolved next hops: 1 of 2: 10.0.1.1 on eth1");
        neighbours.read([key(&other)].into_iter(), [].iter(), T0 + REQUEST_TIMEOUT);
        assert_eq!(neighbours.entries.len(), 1, "removed next hops are forgotten");
        neighbours.observe(1, one.address, Some(NeighbourState::Failed), T0 + REQUEST_TIMEOUT);
        assert_eq!(neighbours.entries.len(), 1, "changes of other neighbours are ignored");
    }

    #[test]
    fn description_names_at_most_four_next_hops() {
        let hops: Vec<_> = (1..=9).map(|last| (hop(1, last, false), NeighbourState::Failed)).collect();
        let found = evaluated(&hops);
        assert_eq!((found.own, found.of), (9, 9));
        assert!(found.details.ends_with("10.0.1.4 on eth1, and 5 more"), "{}", found.details);
        let excused =
            evaluated(&[(hop(1, 1, false), NeighbourState::Failed), (hop(1, 9, true), NeighbourState::Stale)]);
        assert_eq!(excused.details, "unresolved next hops: 1 of 1: 10.0.1.1 on eth1 (others on it answer)");
        assert_eq!(evaluated(&[]).details, "");
    }
}
