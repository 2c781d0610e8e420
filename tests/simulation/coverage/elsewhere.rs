//! What the seeds of sites need not reach, and the tests that cover it instead.

use super::Dimension::{self, BackendPhase, Reason};

/// Values, with the file of their test in `tests/`.
pub const COVERED_ELSEWHERE: &[(Dimension, &[&str], &str)] = &[
    // These need a kernel, or two CPUs.
    (Reason, &["NotLinear"], "packets/differential/jumbo.rs"),
    (Reason, &["NatReplyViaKernel", "SnatCheckReply"], "packets/differential/snat.rs"),
    (Reason, &["NatReplyUnresolved"], "packets/differential/sites.rs"),
    (Reason, &["FlowEventLost"], "packets/differential/flow_events.rs"),
    (Reason, &["SnatContention"], "packets/interleavings/main.rs"),
    (Reason, &["TablesMissing"], "e2e/agents/bpf_log.rs"),
    (Reason, &["Drill"], "e2e/history/drills.rs"),
    // These need frames that no simulated host builds.
    (Reason, &["OtherHost", "NdPass", "ArpReplySent", "NdReplySent"], "packets/cases/vips.rs"),
    (Reason, &["NotIp", "NotVip", "TooManyExtHeaders", "RoutingHeader"], "packets/cases/protocols.rs"),
    (Reason, &["NoServicePass", "NoServiceDrop", "IcmpUnreachableSent", "ReplyLimit"], "packets/cases/services.rs"),
    (
        Reason,
        &["IcmpEchoPass", "IcmpEchoReplySent", "IcmpEchoDrop", "IcmpUnsupported", "IcmpBadQuote"],
        "packets/cases/icmp.rs",
    ),
    (Reason, &["IcmpTooBigSent", "IcmpTimeExceededSent", "TtlExceeded", "MtuExceeded"], "packets/cases/transmit.rs"),
    (
        Reason,
        &["MalformedEthernet", "MalformedIpv4", "MalformedIpv6", "MalformedTransport"],
        "packets/cases/malformed.rs",
    ),
    (Reason, &["ForwardUnknownNode", "ForwardMalformed", "ForwardBadAuth", "TunnelNotVip"], "packets/cases/nodes.rs"),
    (
        Reason,
        &["TunnelUnknownSource", "OtherTunnel", "TunnelEcnDrop", "Decapsulated"],
        "packets/cases/decapsulation.rs",
    ),
    (
        Reason,
        &[
            "HeartbeatMalformed",
            "HeartbeatBadVersion",
            "HeartbeatUnknownSender",
            "HeartbeatBadAuth",
            "HeartbeatReplayed",
            "LinkEchoReplied",
        ],
        "packets/cases/heartbeats.rs",
    ),
    (Reason, &["FragmentWithoutFirst", "SnatNoIdentification"], "simulation/shared_resources.rs"),
    // These need settings or tables that no seed draws.
    (Reason, &["NoPath", "NextHopUnresolved", "NoInterface"], "packets/cases/transmit.rs"),
    (Reason, &["ClientNotAllowed"], "packets/differential/sites.rs"),
    (Reason, &["SnatOneWayReply"], "packets/differential/schedulers.rs"),
    (Reason, &["NewFlowLimit", "SourceLimit", "FlowInsertLimit"], "simulation/shared_resources.rs"),
    (Reason, &["BackendsFull"], "e2e/backends/schedulers.rs"),
    (BackendPhase, &["Unwatched"], "e2e/checks/l4_checks.rs"),
    (BackendPhase, &["SlowStart"], "e2e/backends/recovery.rs"),
    (BackendPhase, &["Out"], "e2e/backends/drains.rs"),
    // The few seeds of CI do not reach these.
    (Reason, &["ShedEstablished"], "e2e/alone/shedding.rs"),
    (Reason, &["NoBackend", "ReplyViaKernel"], "packets/cases/owners.rs"),
    (Reason, &["FlowBucketFull", "FlowEvicted"], "packets/properties/flow_table.rs"),
    (Reason, &["SnatUnknownReply", "SnatNoBinding"], "packets/cases/snat/replicas.rs"),
    (Reason, &["SnatNotReady"], "packets/cases/snat/udp.rs"),
    (Reason, &["SnatOutOfState", "SnatBackendReset"], "packets/cases/snat/tcp.rs"),
    (Reason, &["SnatPortsExhausted"], "packets/cases/snat/ports.rs"),
    (Reason, &["SnatSynRetried"], "packets/differential/schedulers.rs"),
];

/// Values that no test is known to reach.
pub(super) const UNTESTED: &[(Dimension, &str)] = &[
    (Reason, "ResizeFailed"),
    (Reason, "SnatSynDeferred"),
    (Reason, "SnatSynRefused"),
    (Reason, "SnatNoFlowEntry"),
    (Reason, "SnatPortReused"),
];
