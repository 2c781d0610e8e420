//! What the guides promise for a case. It follows from the kind of piece and the role of its host alone.

use std::fmt;

use super::case::{Case, Piece};
use crate::chaos::Layout;
use crate::testbed::Role;

/// In all cases, `status` must not blame a healthy host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expectation {
    /// Nothing is broken. Clients are served, no VIP moves, and all is well.
    NoEffect,
    /// Another node or backend can serve, so clients recover.
    Recovery,
    /// Clients may keep failing, but then `status` names a problem.
    Report,
    /// "What nodes cannot see" in `troubleshooting.md` lists it.
    Unobservable,
}

impl Expectation {
    pub(super) fn of(case: &Case, layout: Layout) -> Self {
        match (case.host, case.piece) {
            (_, Piece::Extra) => Self::NoEffect,
            // A UDP server need not reply, so a port that drops looks like an open one.
            (_, Piece::UdpService) => Self::Unobservable,
            // Only the passive check sees the way back to the clients, and by default it takes no backend out.
            (Role::Backend(_), Piece::Address | Piece::Route | Piece::Neighbour(Some(Role::Fabric)))
            | (Role::Fabric, Piece::Neighbour(Some(Role::Backend(_))))
                if layout != Layout::Snat =>
            {
                Self::Report
            }
            // With NAT, that way leads by a VIP, while checks come from the nodes' own addresses.
            (Role::Backend(_), Piece::Neighbour(None)) if layout == Layout::Nat => Self::Report,
            // Only pings show this. A firewall rule looks the same, and must not reset all sessions of a database.
            (Role::Backend(_), Piece::LargeFrames) if layout == Layout::Database => Self::Report,
            // A backend that answers ARP for a VIP takes clients away from the nodes.
            (Role::Backend(_), Piece::Sysctl) => Self::Report,
            (Role::Fabric, _) if case.other_end.is_some() => Self::Recovery,
            // The router responds to the nodes, but no packet of a client reaches them.
            (Role::Fabric, Piece::Neighbour(_) | Piece::Sysctl) => Self::Unobservable,
            (Role::Fabric, _) => Self::Report,
            _ => Self::Recovery,
        }
    }
}

impl fmt::Display for Expectation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoEffect => "must have no effect",
            Self::Recovery => "clients must recover",
            Self::Report => "`status` must report failing clients",
            Self::Unobservable => "nodes may not notice it",
        })
    }
}
