//! What the guides promise for the faults of an episode. The figures are those of "What faults cost" in `clusters.md`.

use std::time::Duration;

use super::layout::Layout;
use super::site::Shape;
use crate::testbed::{Fault, FaultKind as Kind};

/// Faults that make a link lose some of its frames.
pub(super) const BAD_LINKS: [Kind; 2] = [Kind::Loss, Kind::Corrupt];
/// Time for a node with such a link to give up its traffic. It must count lost frames first.
pub(super) const BAD_LINK_OUTAGE: Duration = Duration::from_secs(5);
const PARTITIONS: [Kind; 4] =
    [Kind::Partition, Kind::PartitionFromOne, Kind::PartitionOneWay, Kind::PartitionHeartbeats];
const STOPPED_AGENTS: [Kind; 2] = [Kind::KillAgent, Kind::Pause];

/// The faults of an episode, in their site.
#[derive(Clone, Copy)]
pub(super) struct Promise<'a> {
    pub(super) shape: Shape,
    pub(super) faults: &'a [Fault],
}

impl Promise<'_> {
    /// Returns for how long new requests may fail after a fault, and after its end.
    pub(super) fn outage(&self) -> Duration {
        self.faults.iter().map(|fault| Duration::from_millis(self.outage_ms(fault.kind))).sum()
    }

    fn outage_ms(&self, kind: Kind) -> u64 {
        let layout = self.shape.layout;
        match kind {
            Kind::Loss | Kind::Corrupt => BAD_LINK_OUTAGE.as_millis() as u64,
            Kind::NewMac | Kind::NewInterface | Kind::Bridge | Kind::ForeignHost | Kind::SmallMtu | Kind::DeadSite => {
                2_000
            }
            // The only host that serves is replaced.
            _ if matches!(layout, Layout::Database | Layout::Floating) && self.fatal_faults().contains(&kind) => 2_000,
            Kind::ClosedPort => 1_500,
            Kind::DeadBackend if self.count(&STOPPED_AGENTS) > 0 => 1_300,
            _ if self.fatal_faults().contains(&kind) => 1_100,
            Kind::ShortCutBackend if self.count(&PARTITIONS) > 0 => 1_600,
            Kind::ShortCutBackend => 700,
            Kind::PartitionFromBackends | Kind::PartitionFromOneBackend => 900,
            Kind::Kill | Kind::Unplug | Kind::Cut | Kind::ShortCut => 800,
            _ if PARTITIONS.contains(&kind) => 800,
            _ => 0,
        }
    }

    /// Returns whether connections must survive that are opened during the faults. Clients may change sides in a partition.
    pub(super) fn covers_new_connections(&self) -> bool {
        self.exception().is_none() && self.count(&PARTITIONS) == 0
    }

    /// Returns whether the faults may end the flows of a backend.
    pub(super) fn has_failed(&self, backend: &str) -> bool {
        self.count(&[Kind::DeadSite]) > 0 || self.affects(backend, self.fatal_faults())
    }

    /// Returns whether a host has one of these faults.
    pub(super) fn affects(&self, host: &str, kinds: &[Kind]) -> bool {
        self.faults.iter().any(|fault| kinds.contains(&fault.kind) && fault.target == host)
    }

    fn count(&self, kinds: &[Kind]) -> usize {
        self.faults.iter().filter(|fault| kinds.contains(&fault.kind)).count()
    }

    /// Returns why requests may fail until the healing. Each reason takes more than one fault.
    pub(super) fn exception(&self) -> Option<&'static str> {
        let gone = self.count(&[Kind::Kill, Kind::Unplug, Kind::Cut, Kind::PartitionFromBackends]);
        let without_agent = self.count(&STOPPED_AGENTS);
        let apart = self.count(&PARTITIONS);
        let bad_links = self.count(&BAD_LINKS);
        let drained = self.count(&[Kind::Drain]);
        let rerouting = self.count(&[Kind::PartitionFromOneBackend]);
        if self.count(&[Kind::DeadSite]) > 0 {
            Some("no backend can serve")
        } else if self.shape.nodes == 2 && gone == 2 {
            Some("no node can serve")
        } else if self.shape.nodes == 2 && without_agent > 0 && gone + apart > 0 {
            Some("a node without an agent has lost its last peer")
        } else if bad_links == 2 {
            Some("two links are bad")
        } else if self.shape.nodes == 2 && bad_links > 0 && gone + apart + without_agent + drained + rerouting > 0 {
            Some("no node can take over from the one with the bad link")
        } else {
            None
        }
    }

    /// Returns the faults of a backend that may end its flows.
    fn fatal_faults(&self) -> &'static [Kind] {
        match self.shape.layout {
            Layout::Tier | Layout::Nat | Layout::Snat | Layout::Tunnels => &[Kind::DeadBackend],
            Layout::Database => &[Kind::DeadBackend, Kind::ShortCutBackend, Kind::ClosedPort, Kind::DrainBackend],
            Layout::TwoServers => {
                &[Kind::Kill, Kind::Unplug, Kind::Cut, Kind::ShortCut, Kind::NewInterface, Kind::NewMac]
            }
            Layout::Floating => &[
                Kind::Kill,
                Kind::Unplug,
                Kind::Cut,
                Kind::ShortCut,
                Kind::NewInterface,
                Kind::NewMac,
                Kind::Drain,
                Kind::KillAgent,
                Kind::Pause,
                Kind::Loss,
                Kind::Corrupt,
                Kind::FrozenDisk,
                Kind::FullDisk,
            ],
        }
    }
}
