//! What the guides promise for a case. It follows from the kind of piece and the role of its host alone.

use std::fmt;
use std::time::Duration;

use promises::{Exemption, Outage};

use super::case::{Case, Piece};
use crate::chaos::Layout;
use crate::chaos::episode::{Episode, Exemptions};
use crate::testbed::Role;
use crate::traffic::{Flow, Observation};

/// A server is out if it has answered no new request in this time.
const SERVER_WINDOW: Duration = Duration::from_millis(1_800);

/// In all cases, `status` must not blame a healthy host. If it has problems, one must name the faulty host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expectation {
    /// Nothing is broken. Clients are served, no VIP moves, and all is well.
    NoEffect,
    /// Another node or backend can serve, so clients recover.
    Recovery,
    /// Clients may keep failing, but then `status` names the faulty host.
    Report(Exemption),
    /// "What nodes cannot see" in `failures.md` lists it.
    Unobservable(Exemption),
}

pub(super) struct Rules<'a> {
    pub(super) case: &'a Case,
    pub(super) expectation: Expectation,
}

impl Expectation {
    pub(super) fn of(case: &Case, layout: Layout) -> Self {
        match (case.host, case.piece) {
            (_, Piece::Extra) => Self::NoEffect,
            (_, Piece::UdpService) => Self::Unobservable(Exemption::SILENT_UDP_PORT),
            (Role::Backend(_), Piece::Address | Piece::Route | Piece::Neighbour(Some(Role::Fabric)))
            | (Role::Fabric, Piece::Neighbour(Some(Role::Backend(_))))
                if layout != Layout::Snat =>
            {
                Self::Report(Exemption::RETURN_PATH)
            }
            // With NAT, the way back leads by a VIP, while checks come from the nodes' own addresses.
            (Role::Backend(_), Piece::Neighbour(None)) if layout == Layout::Nat => Self::Report(Exemption::RETURN_PATH),
            (Role::Backend(_), Piece::LargeFrames) if layout == Layout::Database => {
                Self::Report(Exemption::PINGS_MOVE_NO_DATABASE)
            }
            (Role::Backend(_), Piece::Sysctl) => Self::Report(Exemption::BACKEND_ANSWERS_ARP),
            (Role::Fabric, _) if case.other_end.is_some() => Self::Recovery,
            (Role::Fabric, Piece::Neighbour(_) | Piece::Sysctl) => {
                Self::Unobservable(Exemption::ROUTER_SENDS_NO_CLIENT)
            }
            (Role::Fabric, _) => Self::Report(Exemption::NO_GOOD_NODE),
            _ => Self::Recovery,
        }
    }
}

impl Exemptions for Rules<'_> {
    fn outages(&self, episode: &Episode, _: &Observation) -> Vec<Outage> {
        match self.expectation {
            Expectation::NoEffect | Expectation::Recovery => Vec::new(),
            Expectation::Report(exemption) | Expectation::Unobservable(exemption) => {
                vec![episode.until_repair(exemption)]
            }
        }
    }

    /// A connection may break if the fault involves its server, and new requests miss that too, or it cannot send to the
    /// address by which it knows the connection. No node can change that address.
    fn flow(&self, episode: &Episode, one: &Observation, flow: &Flow) -> Option<Exemption> {
        if self.expectation == Expectation::NoEffect || !self.case.involves(&flow.backend) {
            return None;
        }
        let end = episode.repair().map_or(episode.began.elapsed(), |repair| repair.time.start);
        let window = end.saturating_sub(SERVER_WINDOW)..end;
        let is_in_use = episode.observations.iter().any(|other| {
            let is_answered_by_it = other.target == one.target && other.result.as_ref() == Ok(&flow.backend);
            is_answered_by_it && !other.pattern.is_connection() && window.contains(&episode.at(other.sent))
        });
        let cannot_reply = flow.snat_address.is_some() && flow.snat_address == self.case.lost_address;
        (!is_in_use || cannot_reply).then_some(Exemption::BACKEND_FAILED)
    }
}

impl fmt::Display for Expectation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoEffect => "must have no effect",
            Self::Recovery => "clients must recover",
            Self::Report(_) => "`status` must report failing clients",
            Self::Unobservable(_) => "nodes may not notice it",
        })
    }
}
