//! What the seeds of sites need not reach, and the tests that cover it instead.

use super::Dimension::{self, BackendPhase, Problem, Reason};

/// Values, with the file of their test in `tests/`. That file must name them.
pub const COVERED_ELSEWHERE: &[(Dimension, &[&str], &str)] = &[
    // These need a kernel, or two CPUs.
    (Reason, &["NotLinear"], "packets/differential/jumbo.rs"),
    (Reason, &["NatReplyViaKernel", "SnatCheckReply"], "packets/differential/snat.rs"),
    (Reason, &["NatReplyUnresolved"], "packets/differential/sites.rs"),
    (Reason, &["FlowEventLost"], "packets/differential/flow_events.rs"),
    (Reason, &["SnatContention"], "packets/interleavings/main.rs"),
    (Reason, &["TablesMissing"], "e2e/agents/bpf_log.rs"),
    // Only the real agent collects the facts for these.
    (Problem, &["DataPlaneMissing", "KeyMismatch", "BackendAnswersArp"], "e2e/cli/status.rs"),
    (Problem, &["CertificateExpired", "CertificateExpiring", "CaMismatch"], "e2e/cli/status.rs"),
    (Problem, &["ChecksumsUnfinished"], "e2e/traffic/veth.rs"),
    (Problem, &["DriverDrops"], "e2e/traffic/driver_drops.rs"),
    (Problem, &["HostPolicy"], "e2e/traffic/host_policy.rs"),
    (Problem, &["BackendRepliesBypass"], "e2e/sites/nat.rs"),
    (Problem, &["VipExposed"], "e2e/sites/closed.rs"),
    (Problem, &["VipConflict"], "e2e/vips/other_hosts.rs"),
    (Problem, &["DnsFailed"], "e2e/backends/by_name.rs"),
    (Problem, &["BackendsFull"], "e2e/backends/schedulers.rs"),
    (Problem, &["ControllerMissing"], "e2e/kubernetes/managed.rs"),
    (Problem, &["GroupDown", "GroupDegraded"], "e2e/standby/failures.rs"),
    (Problem, &["ChangeUnconfirmed"], "e2e/config/unconfirmed.rs"),
    (Problem, &["FileNotApplied"], "e2e/config/reload.rs"),
    // Unit tests cover the rules of these, but no test sees them in `status`.
    (Problem, &["FlowTableFull"], "../redirector/crates/health/src/diagnosis/flow_table.rs"),
    (Problem, &["SnatExhausted"], "../redirector/crates/health/src/diagnosis/snat.rs"),
    // These need frames that no simulated host builds.
    (Reason, &["OtherHost", "NdPass", "ArpReplySent", "NdReplySent"], "packets/cases/vips.rs"),
    (Reason, &["NotIp", "NotVip", "TooManyExtHeaders", "RoutingHeader"], "packets/cases/protocols.rs"),
    (Reason, &["NoServicePass", "NoServiceDrop", "IcmpUnreachableSent", "ReplyLimit"], "packets/cases/services.rs"),
    (
        Reason,
        &["IcmpEchoPass", "IcmpEchoReplySent", "IcmpEchoDrop", "IcmpUnsupported", "IcmpBadQuote"],
        "packets/cases/icmp.rs",
    ),
    (
        Reason,
        &["IcmpTooBigSent", "IcmpTimeExceededSent", "TtlExceeded", "MtuExceeded", "ResizeFailed"],
        "packets/cases/transmit.rs",
    ),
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
        &["HeartbeatMalformed", "HeartbeatBadVersion", "HeartbeatUnknownSender", "HeartbeatBadAuth", "LinkEchoReplied"],
        "packets/cases/heartbeats.rs",
    ),
    (Reason, &["FragmentWithoutFirst", "SnatNoIdentification"], "simulation/shared_resources.rs"),
    // These need settings, tables or faults that no seed draws.
    (Reason, &["Drill"], "packets/cases/drills.rs"),
    (
        Problem,
        &["BackendAddressUnused", "BackendBehindRouter", "BackendLacksVip", "BackendWrongSource"],
        "e2e/cli/status.rs",
    ),
    (Problem, &["RouterUnreachable"], "e2e/nodes/faulty_links.rs"),
    (Problem, &["NetworkFaulty"], "simulation/path_health.rs"),
    (Problem, &["UpgradeStopped"], "e2e/upgrades/mod.rs"),
    (Reason, &["NoPath", "NextHopUnresolved", "NoInterface"], "packets/cases/transmit.rs"),
    (Reason, &["ClientNotAllowed"], "packets/differential/sites.rs"),
    (Reason, &["SnatOneWayReply"], "packets/differential/schedulers.rs"),
    (Reason, &["NewFlowLimit", "SourceLimit", "FlowInsertLimit"], "simulation/shared_resources.rs"),
    (Reason, &["BackendsFull", "ConnectionQueued"], "simulation/schedulers.rs"),
    (BackendPhase, &["Unwatched"], "e2e/checks/l4_checks.rs"),
    (BackendPhase, &["SlowStart"], "simulation/schedulers.rs"),
    (BackendPhase, &["Out"], "e2e/backends/drains.rs"),
    // The few seeds of CI do not reach these.
    (Reason, &["ShedEstablished"], "packets/cases/admission.rs"),
    (Reason, &["NoBackend", "ReplyViaKernel", "FlowReset", "TcpResetSent"], "packets/cases/owners.rs"),
    (Reason, &["FlowBucketFull", "FlowEvicted"], "packets/properties/flow_table.rs"),
    (Reason, &["SnatUnknownReply", "SnatNoBinding"], "packets/cases/snat/replicas.rs"),
    (Reason, &["SnatNotReady"], "packets/cases/snat/udp.rs"),
    (Reason, &["SnatOutOfState"], "packets/cases/snat/tcp.rs"),
    (Reason, &["SnatPortsExhausted"], "packets/cases/snat/ports.rs"),
    (Reason, &["SnatSynRetried", "SnatSynRefused"], "simulation/schedulers.rs"),
    (Reason, &["SnatBackendReset", "SnatNoFlowEntry", "SnatPortReused"], "simulation/source_nat.rs"),
    (Problem, &["InterfaceDown"], "e2e/nodes/faulty_links.rs"),
    (Problem, &["ConnectionsFail"], "simulation/passive_check.rs"),
    (Problem, &["LocalCheckFails"], "e2e/sites/floating.rs"),
    (Problem, &["ConfigNotApplied"], "e2e/config/lagging.rs"),
    // Seeds reach these only if `status` happens to run at the right moment.
    (Problem, &["NotAMember"], "e2e/cluster/wrong_files.rs"),
    (Problem, &["NodeRemoved"], "e2e/cluster/removed_member.rs"),
    (Problem, &["NoCluster"], "e2e/cluster/lost_data.rs"),
];
