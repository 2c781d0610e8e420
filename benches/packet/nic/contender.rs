//! The rows of the comparison.

/// What runs on the nodes of a lab.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum System {
    /// An XDP program that swaps the MAC addresses.
    Floor,
    Routing,
    Masquerading,
    /// Masquerading, with a flowtable for established connections.
    Flowtable,
    Ipvs,
    Redirector,
    GenericXdp,
    /// Redirector on three nodes. The clients' frames arrive at the first one.
    Cluster,
}

/// How frames get to their backend. The number is the port of the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Stateless = 81,
    Tracked,
    Nat,
    SourceNat,
}

impl Method {
    /// Whether the replies pass the balancer.
    pub(super) fn has_replies(self) -> bool {
        matches!(self, Self::Nat | Self::SourceNat)
    }

    /// Returns the contender that forwards the same frames in the usual way of Linux.
    pub(super) fn peer(self) -> Contender {
        if self.has_replies() { MASQUERADING } else { ROUTING }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Contender {
    pub(super) name: &'static str,
    pub(super) system: System,
    pub(super) method: Method,
}

impl Contender {
    pub(super) const fn new(name: &'static str, system: System, method: Method) -> Self {
        Self { name, system, method }
    }
}

const ROUTING: Contender = Contender::new("Linux, plain routing", System::Routing, Method::Stateless);
const MASQUERADING: Contender = Contender::new("nftables, masquerading", System::Masquerading, Method::SourceNat);

/// In the order of the results.
pub(super) const ALL: &[Contender] = &[
    ROUTING,
    Contender::new("IPVS, DSR", System::Ipvs, Method::Tracked),
    Contender::new("XDP that only swaps MACs", System::Floor, Method::Stateless),
    Contender::new("DSR, stateless", System::Redirector, Method::Stateless),
    Contender::new("DSR, tracked", System::Redirector, Method::Tracked),
    Contender::new("DSR, 3 nodes", System::Cluster, Method::Tracked),
    MASQUERADING,
    Contender::new("nftables, flowtable", System::Flowtable, Method::SourceNat),
    Contender::new("IPVS, NAT", System::Ipvs, Method::Nat),
    Contender::new("NAT", System::Redirector, Method::Nat),
    Contender::new("source NAT", System::Redirector, Method::SourceNat),
    Contender::new("source NAT, 3 nodes", System::Cluster, Method::SourceNat),
    Contender::new("source NAT, generic XDP", System::GenericXdp, Method::SourceNat),
];
