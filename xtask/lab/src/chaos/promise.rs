//! Selects the outage and the exemptions of the crate `promises` for the faults of an episode.

use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use promises::{Exemption, outage};

use super::layout::{Layout, gateways};
use super::site::{Holders, Shape};
use crate::testbed::{Fault, FaultKind as Kind, vip4, vip6};
use crate::traffic::Pattern;

/// Faults that make a link lose some of its frames.
pub(super) const BAD_LINKS: [Kind; 2] = [Kind::Loss, Kind::Corrupt];
const PARTITIONS: [Kind; 4] =
    [Kind::Partition, Kind::PartitionFromOne, Kind::PartitionOneWay, Kind::PartitionHeartbeats];
pub(super) const STOPPED_AGENTS: [Kind; 2] = [Kind::KillAgent, Kind::Pause];
/// Faults that take a node off the network until the healing.
const LOST_NODES: [Kind; 3] = [Kind::Kill, Kind::Unplug, Kind::Cut];

/// The faults of an episode, in their site.
#[derive(Clone, Copy)]
pub(super) struct Promise<'a> {
    pub(super) shape: Shape,
    pub(super) faults: &'a [Fault],
    pub(super) holders: &'a Holders,
    /// When each fault was injected.
    pub(super) disturbances: &'a [Range<Instant>],
}

impl Promise<'_> {
    /// Returns for how long new requests may fail after a fault, and after its end.
    pub(super) fn outage(&self, pattern: Pattern) -> Duration {
        self.faults.iter().map(|fault| self.outage_of(fault.kind, pattern)).sum()
    }

    fn outage_of(&self, kind: Kind, pattern: Pattern) -> Duration {
        let layout = self.shape.layout;
        let is_partition = PARTITIONS.contains(&kind);
        let loses_peer = is_partition || LOST_NODES.contains(&kind);
        match kind {
            Kind::Loss | Kind::Corrupt => outage::LOSSY_LINK,
            Kind::NewMac | Kind::NewInterface | Kind::Bridge | Kind::ForeignHost | Kind::SmallMtu | Kind::DeadSite => {
                outage::NEIGHBOUR_CHANGE
            }
            _ if self.switchovers().contains(&kind) => outage::SWITCHOVER,
            _ if matches!(layout, Layout::Database | Layout::Floating) && self.deaths().contains(&kind) => {
                outage::SWITCHOVER
            }
            _ if is_partition && layout == Layout::Floating => outage::SWITCHOVER,
            // Each server loses a backend too.
            _ if is_partition && layout == Layout::TwoServers => outage::BACKEND_FAILURE,
            Kind::ClosedPort if matches!(pattern, Pattern::Dns | Pattern::Sip) => Duration::ZERO,
            Kind::ClosedPort => outage::CLOSED_PORT,
            Kind::DeadBackend if self.has(&STOPPED_AGENTS) => outage::BACKEND_FAILURE_WITHOUT_AGENT,
            _ if self.deaths().contains(&kind) => outage::BACKEND_FAILURE,
            // The partition adds its own part.
            Kind::ShortCutBackend if self.has(&PARTITIONS) => {
                outage::BACKEND_LINK_FLAP_IN_PARTITION - outage::NODE_FAILURE
            }
            Kind::ShortCutBackend => outage::BACKEND_LINK_FLAP,
            Kind::PartitionFromBackends => outage::BACKENDS_UNREACHABLE,
            Kind::PartitionFromOneBackend => outage::PATH_FAILURE,
            _ if loses_peer && self.loses_last_peer_without_agent() => outage::LAST_PEER_WITHOUT_AGENT,
            _ if loses_peer || kind == Kind::ShortCut => outage::NODE_FAILURE,
            _ => Duration::ZERO,
        }
    }

    /// Returns why requests to a VIP may fail until the healing.
    pub(super) fn lasting_outage(&self, vip: IpAddr) -> Option<Exemption> {
        let is_pair = self.shape.nodes == 2;
        let gone = self.count(&LOST_NODES) + self.count(&[Kind::PartitionFromBackends]);
        let is_peer_impaired = gone > 0
            || self.has(&PARTITIONS)
            || self.has(&STOPPED_AGENTS)
            || self.has(&[Kind::Drain, Kind::PartitionFromOneBackend]);
        if self.has(&[Kind::DeadSite]) {
            Some(Exemption::NO_BACKEND)
        } else if is_pair && gone == 2 {
            Some(Exemption::NO_NODE)
        } else if self.loses_last_peer_without_agent() && self.has_lost_holder(vip) {
            Some(Exemption::TAKEOVER_NEEDS_AGENT)
        } else if self.loses_last_peer_without_agent() && self.are_simultaneous() && self.is_stateful(vip) {
            Some(Exemption::PEER_LOST_WITH_AGENT)
        } else if self.count(&BAD_LINKS) == 2 || is_pair && self.has(&BAD_LINKS) && is_peer_impaired {
            Some(Exemption::NO_GOOD_LINK)
        } else {
            None
        }
    }

    /// Returns why open flows may get no replies until the healing. With source NAT, these go to the lost peer's address.
    pub(super) fn lasting_stall(&self) -> Option<Exemption> {
        let has_lost_source = self.shape.layout == Layout::Snat && self.loses_last_peer_without_agent();
        has_lost_source.then_some(Exemption::TAKEOVER_NEEDS_AGENT)
    }

    /// Returns why connections may break that are opened during the faults.
    pub(super) fn new_connection_exemption(&self, vip: IpAddr) -> Option<Exemption> {
        if self.has(&PARTITIONS) { Some(Exemption::CLIENT_CHANGES_SIDES) } else { self.lasting_outage(vip) }
    }

    /// Returns why the faults may end the flows of a backend.
    pub(super) fn backend_exemption(&self, backend: &str) -> Option<Exemption> {
        if self.has(&[Kind::DeadSite]) || self.affects(backend, self.deaths()) {
            Some(Exemption::BACKEND_FAILED)
        } else if self.affects(backend, self.switchovers()) {
            Some(Exemption::SERVER_REPLACED)
        } else if self.are_servers_apart() {
            Some(Exemption::SERVERS_APART)
        } else {
            None
        }
    }

    pub(super) fn are_servers_apart(&self) -> bool {
        self.shape.layout.is_on_nodes() && self.has(&PARTITIONS)
    }

    /// Returns whether a host has one of these faults.
    pub(super) fn affects(&self, host: &str, kinds: &[Kind]) -> bool {
        self.faults.iter().any(|fault| kinds.contains(&fault.kind) && fault.target == host)
    }

    fn count(&self, kinds: &[Kind]) -> usize {
        self.faults.iter().filter(|fault| kinds.contains(&fault.kind)).count()
    }

    fn has(&self, kinds: &[Kind]) -> bool {
        self.count(kinds) > 0
    }

    fn loses_last_peer_without_agent(&self) -> bool {
        let loses_last_peer = self.shape.nodes == 2 && (self.has(&LOST_NODES) || self.has(&PARTITIONS));
        let is_agent_first = STOPPED_AGENTS.contains(&self.faults[0].kind);
        loses_last_peer && self.has(&STOPPED_AGENTS) && (is_agent_first || self.are_simultaneous())
    }

    /// Returns whether the second fault has come before the nodes could get over the first.
    fn are_simultaneous(&self) -> bool {
        self.disturbances[1].start < self.disturbances[0].end + outage::NODE_FAILURE
    }

    fn is_stateful(&self, vip: IpAddr) -> bool {
        self.shape.layout == Layout::Snat || vip == vip4(2) || vip == vip6(2)
    }

    /// Returns whether the faults take away the holder of a VIP, or that of the gateway for its replies.
    fn has_lost_holder(&self, vip: IpAddr) -> bool {
        let gateway = gateways()[usize::from(vip.is_ipv6())];
        [vip, gateway]
            .iter()
            .filter_map(|address| self.holders.get(address))
            .any(|node| self.affects(node, &LOST_NODES))
    }

    /// Returns the faults that take a server off the network.
    fn deaths(&self) -> &'static [Kind] {
        if self.shape.layout.is_on_nodes() {
            &[Kind::Kill, Kind::Unplug, Kind::Cut, Kind::ShortCut, Kind::NewInterface, Kind::NewMac]
        } else {
            &[Kind::DeadBackend]
        }
    }

    /// Returns the further faults after which the only active server may be replaced.
    fn switchovers(&self) -> &'static [Kind] {
        match self.shape.layout {
            Layout::Database => &[Kind::ShortCutBackend, Kind::ClosedPort, Kind::DrainBackend],
            Layout::Floating => &[
                Kind::Drain,
                Kind::KillAgent,
                Kind::Pause,
                Kind::Loss,
                Kind::Corrupt,
                Kind::FrozenDisk,
                Kind::FullDisk,
            ],
            _ => &[],
        }
    }
}
