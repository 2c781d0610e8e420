//! What the drawn faults of an episode mean for the promise: their rows in the table, their nodes and their exemptions.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use promises::{EventKind, Exemption, History, Outage, Packets, outage};

use super::episode::{Episode, Exemptions};
use super::layout::Layout;
use super::site::Shape;
use crate::testbed::{Fault, FaultKind as Kind, Lab};
use crate::traffic::{Failure, Flow, Observation, Pattern, RESPONSE_TIMEOUT};

/// Faults that make a link lose some of its frames.
pub(super) const BAD_LINKS: [Kind; 2] = [Kind::Loss, Kind::Corrupt];
const PARTITIONS: [Kind; 4] =
    [Kind::Partition, Kind::PartitionFromOne, Kind::PartitionOneWay, Kind::PartitionHeartbeats];
pub(super) const STOPPED_AGENTS: [Kind; 2] = [Kind::KillAgent, Kind::Pause];

/// The faults of an episode, in their site.
pub(super) struct Faults {
    pub(super) shape: Shape,
    pub(super) all: Vec<Fault>,
    /// Whether the nodes have a firewall that drops forwarded packets.
    pub(super) drops_forwarded: bool,
    /// Whether known faults of the product count as failures.
    pub(super) is_strict: bool,
}

impl Kind {
    pub(super) fn event(self) -> EventKind {
        match self {
            Self::Drain | Self::DrainAndWait => EventKind::Drain,
            Self::DrainBackend | Self::Weight | Self::AddBackend | Self::MoveService => EventKind::Change,
            Self::NewAddress | Self::ManyRoutes => EventKind::Change,
            _ => EventKind::Fault,
        }
    }
}

impl Faults {
    /// Parses a text such as `kill-agent n1 + loss n2 20`.
    pub(super) fn parse(episode: &str) -> Result<Vec<Fault>> {
        let mut faults = Vec::new();
        for text in episode.split('+') {
            let mut words = text.split_whitespace();
            let kind = Kind::from_str(words.next().unwrap_or_default(), false).map_err(anyhow::Error::msg)?;
            let target = words.next().with_context(|| format!("`{text}` needs a target"))?;
            faults.push(Fault { argument: words.next().map(str::to_owned), ..Fault::new(kind, target) });
        }
        Ok(faults)
    }

    /// Returns the history of the site before the faults.
    pub(super) fn history(&self) -> History {
        History { voters: self.shape.voters(), ..History::new(self.shape.nodes, Packets::Real) }
    }

    /// Returns the nodes that are not good during a fault. The witness has the number after the last node.
    pub(super) fn touched_nodes(&self, fault: &Fault) -> Vec<u8> {
        match fault.kind {
            Kind::DeadSite => (1..=self.shape.nodes).collect(),
            Kind::KillWitness => vec![self.shape.nodes + 1],
            _ => fault.target.split(',').filter_map(|host| host.strip_prefix('n')?.parse().ok()).collect(),
        }
    }

    /// Returns the time of a fault in the table.
    pub(super) fn outage(&self, &Fault { kind, .. }: &Fault) -> Duration {
        let layout = self.shape.layout;
        let is_partition = PARTITIONS.contains(&kind);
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
            _ if self.deaths().contains(&kind) => outage::BACKEND_FAILURE,
            Kind::ClosedPort => outage::CLOSED_PORT,
            Kind::ShortCutBackend => outage::BACKEND_LINK_FLAP,
            Kind::PartitionFromBackends => outage::BACKENDS_UNREACHABLE,
            Kind::PartitionFromOneBackend => outage::PATH_FAILURE,
            Kind::Cut if self.shape.has_two_nics => outage::SILENT_HOLDER,
            Kind::Kill | Kind::Unplug | Kind::Cut | Kind::ShortCut => outage::NODE_FAILURE,
            _ if is_partition => outage::NODE_FAILURE,
            _ => Duration::ZERO,
        }
    }

    /// Returns whether `status` may blame a host. A fault between two hosts belongs to both.
    pub(super) fn involves(&self, host: &str) -> bool {
        self.all.iter().any(|fault| fault.target == host || self.is_other_end(fault, host))
    }

    pub(super) fn has(&self, kinds: &[Kind]) -> bool {
        self.all.iter().any(|fault| kinds.contains(&fault.kind))
    }

    /// Returns whether a host has one of these faults.
    fn affects(&self, host: &str, kinds: &[Kind]) -> bool {
        self.all.iter().any(|fault| kinds.contains(&fault.kind) && fault.target == host)
    }

    fn is_other_end(&self, fault: &Fault, host: &str) -> bool {
        match fault.kind {
            Kind::DeadSite => host.starts_with('b'),
            Kind::KillWitness => host == Lab::witness_name(),
            Kind::PartitionFromOneBackend => host == "b1",
            Kind::PartitionFromOne => host == first_peer(fault),
            Kind::Partition | Kind::PartitionOneWay | Kind::PartitionHeartbeats => {
                self.shape.nodes == 2 && host == first_peer(fault)
            }
            _ => false,
        }
    }

    fn are_servers_apart(&self) -> bool {
        self.shape.layout.is_on_nodes() && self.has(&PARTITIONS)
    }

    /// Returns the known fault of the product for which clients may fail until the repair.
    fn known_fault(&self) -> Option<Exemption> {
        if self.is_strict || !self.has(&STOPPED_AGENTS) {
            return None;
        }
        for fault in self.all.iter().filter(|_| self.shape.nodes > 2) {
            match fault.kind {
                Kind::PartitionOneWay => return Some(Exemption::ONE_WAY_WITHOUT_AGENT),
                Kind::PartitionFromOne if self.affects(first_peer(fault), &STOPPED_AGENTS) => {
                    return Some(Exemption::NO_LIVENESS_WITHOUT_AGENT);
                }
                _ => {}
            }
        }
        // A node lacks the clients' neighbour entries if it has just become the backends' gateway.
        let may_move_gateway =
            self.all.iter().any(|fault| !STOPPED_AGENTS.contains(&fault.kind) && fault.target.starts_with('n'));
        let is_nat = self.shape.layout == Layout::Nat;
        (is_nat && self.drops_forwarded && may_move_gateway).then_some(Exemption::NAT_WITHOUT_AGENT)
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

/// Returns the first node besides the target of a fault.
fn first_peer(fault: &Fault) -> &'static str {
    if fault.target == "n1" { "n2" } else { "n1" }
}

impl Exemptions for Faults {
    fn outages(&self, episode: &Episode, one: &Observation) -> Vec<Outage> {
        let mut exemptions = Vec::from_iter(self.known_fault());
        // In split brain, each announcement of a VIP draws the client to the other server, which resets a request in flight.
        let is_reset = matches!(&one.result, Err(Failure::Error(text)) if !text.contains("refused"));
        if self.are_servers_apart() && one.pattern == Pattern::Web && is_reset && one.took < RESPONSE_TIMEOUT {
            exemptions.push(Exemption::SERVERS_APART);
        }
        let is_on_bad_link = one.flow.as_ref().is_some_and(|flow| self.affects(&flow.backend, &BAD_LINKS));
        if is_on_bad_link && one.pattern.is_connection() {
            exemptions.push(Exemption::SERVER_ON_BAD_LINK);
        }
        exemptions.into_iter().map(|exemption| episode.until_repair(exemption)).collect()
    }

    fn flow(&self, episode: &Episode, one: &Observation, Flow { backend, opened, .. }: &Flow) -> Option<Exemption> {
        let is_new = episode.history.events.first().is_some_and(|first| episode.at(*opened) >= first.time.start);
        match one.pattern {
            _ if self.affects(backend, self.deaths()) => Some(Exemption::BACKEND_FAILED),
            _ if self.affects(backend, self.switchovers()) => Some(Exemption::SERVER_REPLACED),
            _ if self.are_servers_apart() => Some(Exemption::SERVERS_APART),
            Pattern::Sip if self.affects(backend, &BAD_LINKS) => Some(Exemption::SERVER_ON_BAD_LINK),
            // These flows never end, so a new one has just left another backend.
            Pattern::Sip if is_new || self.affects(backend, &[Kind::ShortCutBackend]) => {
                Some(Exemption::UDP_FOLLOWS_HEALTH)
            }
            _ if is_new && self.has(&PARTITIONS) => Some(Exemption::CLIENT_CHANGES_SIDES),
            _ => None,
        }
    }

    fn spares(&self, one: &Observation) -> bool {
        let is_only_tcp = self.all.iter().all(|fault| fault.kind == Kind::ClosedPort);
        is_only_tcp && self.shape.layout != Layout::Database && matches!(one.pattern, Pattern::Dns | Pattern::Sip)
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.all.iter().map(ToString::to_string).collect::<Vec<_>>().join(" + "))
    }
}
