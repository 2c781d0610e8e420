//! Names the packets of clients that XDP keeps losing by this node's own fault.
//!
//! [`fault`] decides for every reason whether it is one. No sender can cause such a drop on a healthy node. It must also
//! last, since a failover or a change may cause a few.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_dataplane::maps::{Maps, ReasonCounts};
use redirector_ebpf::reason::Reason;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_types::time::Time;

use super::rejections::Rejections;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// Drops are a problem once they have gone on for this long. A failover is shorter.
pub(super) const LASTING_TIME: Duration = Duration::from_secs(4);

/// Drops that end with a pause of 5 s. That bridges the first retransmissions of a single client, and separates two
/// failovers.
pub(super) type Drops = Rejections<5>;

/// What is wrong with a node that loses packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    UnreadableFrames,
    NoHeadroom,
    MergedPackets,
    MissingTable,
    MissingInterface,
    MissingPath,
    UnresolvedNextHop,
    NoSourceAddress,
}

/// Returns the fault of this node that a reason shows.
fn fault(reason: Reason) -> Option<Fault> {
    use Reason::*;

    match reason {
        NotLinear => Some(Fault::UnreadableFrames),
        ResizeFailed => Some(Fault::NoHeadroom),
        MergedPacket => Some(Fault::MergedPackets),
        TablesMissing => Some(Fault::MissingTable),
        NoInterface => Some(Fault::MissingInterface),
        NoPath => Some(Fault::MissingPath),
        NextHopUnresolved => Some(Fault::UnresolvedNextHop),
        SnatNotReady => Some(Fault::NoSourceAddress),

        // Any sender can cause these. Heartbeats show a peer with a wrong key or version.
        MalformedEthernet
        | MalformedIpv4
        | MalformedIpv6
        | MalformedTransport
        | TooManyExtHeaders
        | RoutingHeader
        | IcmpUnsupported
        | IcmpTooBigSent
        | MtuExceeded
        | IcmpBadQuote
        | FragmentWithoutFirst
        | TtlExceeded
        | IcmpTimeExceededSent
        | SnatUnknownReply
        | SnatNoBinding
        | SnatOutOfState
        | SnatContention
        | SnatNoIdentification
        | ForwardLimit
        | ForwardUnknownNode
        | ForwardMalformed
        | ForwardBadAuth
        | TunnelUnknownSource
        | TunnelNotVip
        | TunnelEcnDrop
        | HeartbeatMalformed
        | HeartbeatBadVersion
        | HeartbeatUnknownSender
        | HeartbeatBadAuth
        | HeartbeatReplayed => None,

        // The operator has asked for these.
        NoServiceDrop | IcmpEchoDrop | ClientNotAllowed | NewFlowLimit | SourceLimit | ReplyLimit | SnatOneWayReply
        | TcpResetSent | IcmpUnreachableSent | Drill => None,

        // These follow from the load or from the backends, which have their own problems.
        ShedNewFlow | ShedEstablished | NoBackend | ConnectionQueued | SnatSynRefused => None,

        // No packet is lost.
        OtherHost | NotIp | NotVip | NoServicePass | NdPass | IcmpEchoPass | Served | Delivered | NatReply
        | NatReplyViaKernel | NatReplyUnresolved | Forwarded | ForwardedFinal | ArpReplySent | NdReplySent
        | IcmpEchoReplySent | SnatCheckReply | ReplyViaKernel | OtherTunnel | HeartbeatReplied | HeartbeatAccepted
        | LinkEchoReplied | Decapsulated => None,

        // Notes: the packet has another reason too.
        FlowInsertLimit | FlowBucketFull | FlowEvicted | FlowInserted | NoPathAlive | FlowEventLost | FlowReset
        | SnatPortsExhausted | SnatNoFlowEntry | SnatPortReused | SnatBackendReset | SnatSynRetried | BackendsFull
        | FlowRedispatched => None,
    }
}

impl Fault {
    fn cause(self) -> &'static str {
        match self {
            Self::UnreadableFrames => "a driver gives XDP frames whose headers it cannot read",
            Self::NoHeadroom => "a driver does not let XDP resize frames",
            Self::MergedPackets => {
                "they arrive larger than its MTU, probably merged by an offload: if a VM or container of this host is \
                 a client, run `ethtool -K eth0 tso off gso off` in it"
            }
            Self::MissingTable => "a BPF table or program is missing",
            Self::MissingInterface => "the interface of their path is not attached",
            Self::MissingPath => "it has no path to their backend",
            Self::UnresolvedNextHop => "it does not know the MAC address of their next hop",
            Self::NoSourceAddress => "it has no source address that it may use",
        }
    }

    /// Returns whether it lies below XDP. The others may follow from the failure of a link, a peer or a backend.
    fn is_of_driver(self) -> bool {
        matches!(self, Self::UnreadableFrames | Self::NoHeadroom | Self::MergedPackets)
    }
}

/// The recent drops of each fault.
#[derive(Debug, Default)]
pub(super) struct OwnDropWatch {
    drops: BTreeMap<Fault, Drops>,
    sampled_at: Time,
}

impl OwnDropWatch {
    /// Takes a sample if one is due.
    pub(super) fn update(&mut self, maps: &Maps) {
        if self.sampled_at.elapsed() >= INTERVAL {
            let counts = ReasonCounts::read(maps);
            self.observe(|reason| counts.sum([reason]), Time::now());
        }
    }

    fn observe(&mut self, count: impl Fn(Reason) -> u64, now: Time) {
        let mut totals: BTreeMap<Fault, u64> = BTreeMap::new();
        for &reason in Reason::ALL {
            if let Some(fault) = fault(reason) {
                *totals.entry(fault).or_default() += count(reason);
            }
        }
        for (fault, total) in totals {
            self.drops.entry(fault).or_default().update(total, now);
        }
        self.sampled_at = now;
    }

    /// Returns the lasting drops as problems of the node with this name.
    pub(super) fn problems(&self, node: &str) -> Vec<ClusterProblem> {
        let mut problems = Vec::new();
        for (&fault, drops) in self.drops.iter().filter(|(_, drops)| drops.have_lasted(LASTING_TIME)) {
            let cause = format!("it keeps losing packets, {} so far, because {}", drops.recent, fault.cause());
            problems.push(if fault.is_of_driver() {
                ClusterProblem::on_node(ProblemKind::DriverDrops, node, cause, "redirector doctor")
            } else {
                ClusterProblem::on_node(ProblemKind::NodeDrops, node, cause, "redirector get stats")
            });
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes a sample for each character of `drops`, where `x` is a drop. Returns `!` for each sample with a problem.
    fn problems(reason: Reason, drops: &str) -> String {
        let mut watch = OwnDropWatch::default();
        // Drops from before the agent's start.
        let mut total = 1000;
        let sample = |(second, drop): (u64, char)| {
            total += u64::from(drop == 'x');
            watch.observe(|other| if other == reason { total } else { 0 }, Time::from_secs(second));
            if watch.problems("n1").is_empty() { '.' } else { '!' }
        };
        (100..).zip(drops.chars()).map(sample).collect()
    }

    #[test]
    fn only_lasting_drops_are_a_problem() {
        for (label, drops, expected) in [
            ("a failover", ".xxxx.......", "............"),
            ("two failovers", ".xxx.....xxx", "............"),
            ("a fault, and its repair", ".xxxxxx.....", ".....!!!!!!."),
            ("the SYNs of one client", ".xx.x...x...", "........!!!!"),
        ] {
            assert_eq!(problems(Reason::NextHopUnresolved, drops), expected, "{label}");
        }
    }

    #[test]
    fn senders_cannot_raise_a_problem() {
        let raised = Reason::ALL.iter().filter(|reason| problems(**reason, ".xxxxx").ends_with('!'));
        let own = [
            "not-linear",
            "snat-not-ready",
            "no-path",
            "next-hop-unresolved",
            "no-interface",
            "tables-missing",
            "resize-failed",
            "merged-packet",
        ];
        assert_eq!(raised.map(|reason| reason.name()).collect::<Vec<_>>(), own);
    }
}
