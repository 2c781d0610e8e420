//! How well the links of a node work. Each heartbeat carries this grade in one byte, so that nodes can compare theirs.

use redirector_policy::backend::findings::CheckResults;

/// A link with this many [gaps](super::meter) is lossy. That is 1 % of the pings in a window, or two seconds at 20 %
/// loss.
pub(super) const LOSSY_GAPS: u16 = 8;

/// A link is worse than another only with this many times its gaps, plus [`LOSSY_GAPS`]. A smaller difference may be
/// chance.
const GAP_FACTOR: u16 = 4;

/// Whether a node reaches its backends, and its *upstreams*: the tracked addresses, or else its default routers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reach {
    /// It has no upstream, or no recent result.
    #[default]
    Unknown = 0,
    /// All upstreams reply.
    All = 1,
    /// Some upstreams do not reply.
    Partial = 2,
    /// No upstream replies.
    Nothing = 3,
    /// An interface that clients need has no carrier, or the host lacks an address or a setting that they need.
    NoCarrier = 4,
    /// No backend responds. A peer that reaches them can still serve what this node reroutes.
    NoBackend = 5,
    /// Neither an upstream nor a backend responds.
    NoHost = 6,
    /// Only small frames pass.
    SmallFrames = 7,
}

impl Reach {
    /// Adds what pings do not show: that no backend responds, or that an interface which clients need has no carrier.
    #[must_use]
    pub fn lowered(self, checks: &CheckResults, lacks_carrier: bool) -> Self {
        if lacks_carrier {
            Self::NoCarrier
        } else if checks.is_isolated {
            self.without_backends()
        } else {
            self
        }
    }

    /// Returns the reach of a node with these upstreams that reaches no backend.
    #[must_use]
    pub(crate) fn without_backends(self) -> Self {
        match self {
            Self::Unknown | Self::All | Self::SmallFrames | Self::Partial | Self::NoBackend => Self::NoBackend,
            Self::Nothing | Self::NoHost => Self::NoHost,
            Self::NoCarrier => Self::NoCarrier,
        }
    }

    /// Returns whether a node that hears no peer has probably lost its own link. Otherwise its peers have failed.
    pub fn shows_isolation(self) -> bool {
        !matches!(self, Self::Unknown | Self::All | Self::SmallFrames)
    }

    /// Returns whether all upstreams or all backends are unreachable, so that the node serves no client without a peer.
    pub(crate) fn misses_one_side(self) -> bool {
        matches!(self, Self::Nothing | Self::NoBackend | Self::NoHost)
    }

    /// Returns whether clients are clearly better served with this reach. It is a partial order: `Unknown` may hide an
    /// unreachable upstream.
    pub(super) fn is_better_than(self, other: Self) -> bool {
        match other {
            Self::Unknown | Self::All => false,
            Self::SmallFrames => matches!(self, Self::Unknown | Self::All),
            Self::Partial => self == Self::All,
            Self::NoBackend => matches!(self, Self::Unknown | Self::All | Self::SmallFrames | Self::Partial),
            Self::Nothing => matches!(self, Self::All | Self::SmallFrames | Self::Partial | Self::NoBackend),
            Self::NoHost => !matches!(self, Self::NoHost | Self::NoCarrier),
            Self::NoCarrier => self != Self::NoCarrier,
        }
    }
}

/// What a node's heartbeats say about its links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkGrade {
    /// Whether it reaches its upstreams.
    pub reach: Reach,
    /// Recent [gaps](super::meter) on its worst interface.
    pub gaps: u16,
    /// Whether it has given its traffic up because of its links.
    pub is_out: bool,
}

impl LinkGrade {
    /// Returns whether it has lost many frames recently.
    fn is_lossy(self) -> bool {
        self.gaps >= LOSSY_GAPS
    }

    /// Returns whether packets that a peer forwards to this node may not reach their backends.
    pub(crate) fn may_lose_packets(self) -> bool {
        self.is_lossy() || matches!(self.reach, Reach::NoBackend | Reach::NoHost | Reach::NoCarrier)
    }

    /// Returns whether to forward no packets to a peer with this grade, which has handed its traffic over. `own` is the
    /// sender's reach.
    ///
    /// A peer that misses an upstream is avoided too, since with source NAT an owner must reach the clients. The
    /// exception is a sender that reaches no backend, and needs the peer to pass packets on.
    pub(crate) fn must_be_avoided(self, own: Reach) -> bool {
        let has_reduced_reach = Reach::All.is_better_than(self.reach);
        self.may_lose_packets() || (has_reduced_reach && own != Reach::NoBackend)
    }

    /// Packs the grade for heartbeats: bit 7 is `is_out`, bits 4 to 6 the reach, and bits 0 to 3 the square root of the
    /// gaps, rounded up so that no link looks too good.
    pub fn byte(self) -> u8 {
        let root = (0..15u8).find(|root| u16::from(*root).pow(2) >= self.gaps).unwrap_or(15);
        root | (self.reach as u8) << 4 | u8::from(self.is_out) << 7
    }

    /// Unpacks the byte of a heartbeat.
    pub fn of(byte: u8) -> Self {
        let reach = match byte >> 4 & 7 {
            1 => Reach::All,
            2 => Reach::Partial,
            3 => Reach::Nothing,
            4 => Reach::NoCarrier,
            5 => Reach::NoBackend,
            6 => Reach::NoHost,
            7 => Reach::SmallFrames,
            _ => Reach::Unknown,
        };
        Self { reach, gaps: u16::from(byte & 0xf).pow(2), is_out: byte >> 7 == 1 }
    }
}

/// Returns whether a link with `gaps` is clearly worse than one with `others`.
pub(super) fn loses_more(gaps: u16, others: u16) -> bool {
    gaps >= others.saturating_mul(GAP_FACTOR).saturating_add(LOSSY_GAPS)
}
